//! Sizes, times and lists in sentences.

/// A number of bytes in a short form.
pub fn bytes(n: i64) -> String {
    let mut value = n as f64;
    let mut unit = 0;
    const UNITS: [&str; 5] = ["B", "kB", "MB", "GB", "TB"];
    while value >= 1024.0 && unit < UNITS.len() - 1 {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{n} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// A period of seconds to days, rounded down to one unit.
pub fn period(seconds: i64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}

/// A time in milliseconds in a short form.
pub fn time(ms: f64) -> String {
    match ms {
        ms if ms < 1000.0 => format!("{ms:.0} ms"),
        ms if ms < 120_000.0 => format!("{:.1} s", ms / 1000.0),
        ms => format!("{:.0} min", ms / 60_000.0),
    }
}

/// The end of a sentence about a slot that is lost after so many seconds; empty if that is not known.
pub fn lost_in(seconds: Option<i64>) -> String {
    const HOUR: i64 = 3600;
    let (count, unit) = match seconds {
        None => return String::new(),
        Some(seconds) if seconds < 2 * HOUR => (seconds / 60, "min"),
        Some(seconds) if seconds < 48 * HOUR => (seconds / HOUR, "hours"),
        Some(seconds) => (seconds / HOUR / 24, "days"),
    };
    format!(" and is lost in {count} {unit} at this rate")
}

/// Numbers of nodes in a sentence.
pub fn numbers(ids: &[impl ToString], last: &str) -> String {
    let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
    match ids.split_last() {
        Some((end, rest)) if !rest.is_empty() => format!("node {} {last} {end}", rest.join(", ")),
        _ => format!("node {}", ids.join("")),
    }
}

/// A count with its noun, whose plural ends in "s".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A time in ISO 8601 format, to the millisecond.
pub fn utc(at: biha_core::WallTime) -> String {
    let Ok(at) = ::time::UtcDateTime::from_unix_timestamp_nanos(i128::from(at) * 1000) else {
        return "an invalid time".to_owned();
    };
    let (hour, minute, second, millisecond) = at.as_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z", at.date())
}

/// How long a failover would take, from both times in ms and the limit on writers in bytes per second.
pub fn failover_estimate(after_crash: u64, after_timeout: u64, write_limit: Option<u64>) -> String {
    let seconds = |ms| format!("{:.1} s", ms as f64 / 1000.0);
    let other = (after_timeout > after_crash)
        .then(|| format!(" after a crash, or {} after the loss of the host", seconds(after_timeout)));
    let limit =
        write_limit.map(|rate| format!("; max_replay_lag limits writers to {}/s", bytes(rate.cast_signed())));
    format!("about {}{}{}", seconds(after_crash), other.unwrap_or_default(), limit.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_short() {
        assert_eq!((bytes(0), bytes(1023), bytes(5 << 30)), ("0 B".into(), "1023 B".into(), "5.0 GB".into()));
        assert_eq!(
            (time(12.4), time(1500.0), time(600_000.0)),
            ("12 ms".into(), "1.5 s".into(), "10 min".into())
        );
    }
}

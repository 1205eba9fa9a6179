//! Amounts of WAL, as options and queries have them.

/// Parses an amount of WAL: a number, and a unit if it is not bytes. More than 64 bits can hold is the greatest of them.
pub fn wal_amount(text: &str) -> Option<u64> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };
    let number: f64 = number.trim_end().parse().ok()?;
    (number >= 0.0).then(|| (number * (1_u64 << shift) as f64).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_of_wal_are_read_however_they_are_written() {
        for (text, expected) in [
            ("0", Some(0)),
            ("1048576", Some(1 << 20)),
            ("1024kB", Some(1 << 20)),
            ("10MB", Some(10 << 20)),
            ("10mb", Some(10 << 20)),
            ("10M", Some(10 << 20)),
            (" 10 MB ", Some(10 << 20)),
            ("1.5GB", Some(3 << 29)),
            (".5 kB", Some(512)),
            ("1e3", Some(1000)),
            ("2TiB", Some(2 << 40)),
            ("99999999999999999999TB", Some(u64::MAX)),
            ("-1", None),
            ("MB", None),
            ("inf", None),
            ("NaN", None),
            ("10%", None),
            ("10 minutes", None),
        ] {
            assert_eq!(wal_amount(text), expected, "{text}");
        }
    }
}

//! The options `--drain` and `--on-drain-timeout`, and the sessions that are in a switchover's way.

use std::time::Duration;

use anyhow::Result;
use biha_core::{Diagnostic, Drain, OnDrainTimeout, failure};
use clap::Args;
use serde_json::{Value, json};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use crate::outcome::{Advice, failed};
use crate::sql::{Client, SqlError};
use crate::terminal::render;
use crate::{report, ui};

/// What is selected from `biha.open_transactions()` and `biha.switchover()`.
const COLUMNS: &str = "pid, usename, datname, application_name, extract(epoch FROM age)::float8";
/// The text output names at most so many sessions. The JSON object has all of them.
const MAX_NAMED: usize = 20;

/// How a switchover treats open transactions.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(id = "drain_options", conflicts_with = "when")]
pub struct Options {
    /// Seconds that open transactions get to finish; 0 aborts them at once [default: 2].
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, allow_negative_numbers = true, help_heading = "Drain options")]
    pub drain: Option<Duration>,
    /// If a transaction needs longer: "terminate" its session, or "cancel" the switchover [default: terminate].
    #[arg(long, value_name = "ACTION", help_heading = "Drain options")]
    pub on_drain_timeout: Option<OnDrainTimeout>,
}

fn parse_seconds(text: &str) -> Result<Duration, Diagnostic> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=f64::from(Drain::MAX_SECONDS)).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or(failure!("must be a number from 0 to {}", Drain::MAX_SECONDS))
}

impl Options {
    pub(super) fn is_given(&self) -> bool {
        self.drain.is_some() || self.on_drain_timeout.is_some()
    }

    /// Fails if the options contradict each other.
    pub(super) fn check(&self) -> Result<()> {
        if self.drain == Some(Duration::ZERO) && self.on_drain_timeout == Some(OnDrainTimeout::Cancel) {
            return Err(
                failed("--on-drain-timeout cancel needs a drain").hint("Give --drain a value above 0.")
            );
        }
        Ok(())
    }

    /// The value of `--timeout`, extended by the longest time that a chosen drain takes: once for the wait, and once for the hold.
    pub(super) fn extend(&self, timeout: Duration) -> Duration {
        timeout.saturating_add(2 * self.drain.unwrap_or_default())
    }

    /// The drain's timeout. The default is shortened if it would use up more than half of the command's timeout.
    fn timeout(&self, command_timeout: Duration) -> Duration {
        self.drain.unwrap_or(Duration::from_millis(Drain::DEFAULT.timeout.into()).min(command_timeout / 4))
    }

    /// Requests the switchover, and reports the sessions that it terminates or that have canceled it.
    pub(super) fn request(
        &self,
        client: &mut Client,
        target: i32,
        timeout: Duration,
    ) -> Result<(), SqlError> {
        let seconds = self.timeout(timeout).as_secs_f64();
        let action = self.on_drain_timeout.unwrap_or(Drain::DEFAULT.on_timeout);
        let sql = format!("SELECT {COLUMNS} FROM biha.switchover($1, make_interval(secs => $2), $3)");
        match client.query_change(&sql, &[&target, &seconds, &action.name()]) {
            Ok(rows) => {
                report_sessions(&rows, |text| ui::warn(&format!("the switchover terminates {text}"), ""));
                Ok(())
            }
            Err(error) => {
                // The error names the sessions for people, and the JSON object needs them as data.
                if action == OnDrainTimeout::Cancel
                    && error.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE)
                {
                    report_sessions(&open_for(client, seconds).unwrap_or_default(), |_| {});
                }
                Err(error)
            }
        }
    }
}

/// Lists the transactions that a switchover would wait for now. `leader` is a session on the leader.
pub(super) fn show_open(leader: &mut Client) -> Result<(), SqlError> {
    report_sessions(&open_for(leader, 0.0)?, |text| ui::result(&format!("open transaction: {text}")));
    Ok(())
}

fn open_for(client: &mut Client, seconds: f64) -> Result<Vec<Row>, SqlError> {
    let sql =
        format!("SELECT {COLUMNS} FROM biha.open_transactions() WHERE age >= make_interval(secs => $1)");
    client.query(&sql, &[&seconds])
}

/// Puts the sessions into the JSON object, and gives `print` a text for each.
fn report_sessions(rows: &[Row], print: impl Fn(&str)) {
    let mut sessions: Vec<Value> = Vec::new();
    for row in rows {
        let (pid, user, database, application, age): (i32, &str, &str, &str, f64) =
            (row.get(0), row.get(1), row.get(2), row.get(3), row.get(4));
        if sessions.len() < MAX_NAMED {
            let age = render::time(age * 1000.0);
            print(&format!(
                "pid {pid} (user {user:?}, database {database:?}, application {application:?}, open for {age})"
            ));
        }
        sessions.push(
            json!({"pid": pid, "user": user, "database": database, "application": application, "age_seconds": age}),
        );
    }
    if sessions.len() > MAX_NAMED {
        print(&format!("{} more, which --json lists", sessions.len() - MAX_NAMED));
    }
    if !sessions.is_empty() {
        report::set("sessions", sessions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drain_is_a_number_of_seconds_within_the_limit() {
        assert_eq!(parse_seconds("0"), Ok(Duration::ZERO));
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        for text in ["", "-1", "600.1", "2s", "NaN", "inf", "1e99"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_drain_alone_never_exhausts_the_timeout() {
        let seconds = Duration::from_secs;
        let default = Options::default();
        assert_eq!((default.timeout(seconds(30)), default.extend(seconds(30))), (seconds(2), seconds(30)));
        assert_eq!(default.timeout(seconds(4)), seconds(1));
        let long = Options { drain: Some(seconds(60)), ..default };
        assert_eq!((long.timeout(seconds(30)), long.extend(seconds(30))), (seconds(60), seconds(150)));
    }
}

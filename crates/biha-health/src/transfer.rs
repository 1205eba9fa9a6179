//! The progress of a copy or a rewind. The receiving node runs no server meanwhile, so the progress is read on the source, from sessions
//! with a known `application_name`.

use biha_core::NodeId;
use serde::Serialize;

use crate::text::{bytes, period};

/// The programs report once a second, so the rate is unknown at first.
const MIN_SECONDS: i64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Add,
    Reclone,
    Rewind,
}

impl Kind {
    fn prefix(self) -> &'static str {
        match self {
            Kind::Add => "bihactl_add",
            Kind::Reclone => "biha_reclone",
            Kind::Rewind => "biha_rewind",
        }
    }

    /// The `application_name` of a transfer to this node. pg_rewind has no progress view, so its name continues as a row of [`QUERY`] does.
    pub fn session_name(self, node: NodeId) -> String {
        format!("{}:{node}", self.prefix())
    }
}

/// The node to which the pg_basebackup with this `application_name` copies.
pub fn target_of_copy(session_name: &str) -> Option<NodeId> {
    let (prefix, node) = session_name.split_once(':')?;
    [Kind::Add, Kind::Reclone].map(Kind::prefix).contains(&prefix).then_some(NodeId(node.parse().ok()?))
}

/// Rows of the form NAME:NODE:BYTES:TOTAL:SECONDS. Applications can choose any name, so only the members' sessions count.
pub const QUERY: &str = "\
SELECT application_name || coalesce(':' || backup_streamed || ':' || backup_total || ':' || extract(epoch FROM now() - backend_start)::bigint, '')
FROM pg_stat_activity LEFT JOIN pg_stat_progress_basebackup USING (pid) WHERE usename = 'biha_replication_user' AND application_name LIKE '%:%'";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Transfer {
    pub kind: Kind,
    pub done_bytes: i64,
    pub total_bytes: i64,
    /// At the average rate so far.
    pub seconds_left: Option<i64>,
}

impl Transfer {
    /// Reads a row of [`QUERY`], and also returns the receiving node.
    pub fn parse(row: &str) -> Option<(NodeId, Transfer)> {
        let (prefix, numbers) = row.split_once(':')?;
        let kind =
            [Kind::Add, Kind::Reclone, Kind::Rewind].into_iter().find(|kind| kind.prefix() == prefix)?;
        let numbers: Vec<i64> = numbers
            .split(':')
            .map(|number| number.parse().ok().filter(|number| *number >= 0))
            .collect::<Option<_>>()?;
        let [node, done_bytes, total_bytes, seconds] = numbers[..] else { return None };
        let seconds_left = (total_bytes - done_bytes)
            .max(0)
            .saturating_mul(seconds)
            .checked_div(done_bytes)
            .filter(|_| seconds >= MIN_SECONDS);
        Some((NodeId(node.try_into().ok()?), Transfer { kind, done_bytes, total_bytes, seconds_left }))
    }

    pub fn describe(&self) -> String {
        let activity = match self.kind {
            Kind::Add => "copying",
            Kind::Reclone => "re-cloning",
            Kind::Rewind => "rewinding",
        };
        let left =
            self.seconds_left.map(|seconds| format!(" (about {} left)", period(seconds))).unwrap_or_default();
        format!("{activity}: {} of {}{left}", bytes(self.done_bytes), bytes(self.total_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_from_the_rate() {
        let left = |row| Transfer::parse(row).map(|(node, transfer)| (node.0, transfer.seconds_left));
        assert_eq!(left("biha_rewind:2:100:400:10"), Some((2, Some(30))));
        assert_eq!(left("bihactl_add:3:0:400:10"), Some((3, None)));
        for row in ["biha_reclone:2", "psql:2:1:2:3", "biha_rewind:2:-1:2:3"] {
            assert_eq!(left(row), None, "{row}");
        }
    }
}

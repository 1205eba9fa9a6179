//! The fields of pg_controldata that an upgrade needs.

use std::path::Path;
use std::str::FromStr;

use anyhow::{Result, ensure};
use biha_core::Position;
use biha_pgdata::ControlData;
use serde::{Deserialize, Serialize};

use crate::conf::{STANDBY_LIMITS, setting_line};
use crate::host::tools::Tools;

/// An upper bound for a checkpoint record together with the header of a page that it crosses into.
const CHECKPOINT_BYTES: u64 = 160;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub system_identifier: u64,
    pub position: Position,
}

pub struct ControlFile(ControlData);

impl ControlFile {
    pub fn read(tools: &Tools, pgdata: &Path) -> Result<ControlFile> {
        tools.control_data(pgdata).map(ControlFile)
    }

    pub fn field<T: FromStr>(&self, name: &str) -> Result<T> {
        Ok(self.0.value(name)?)
    }

    pub fn checkpoint(&self) -> Result<Checkpoint> {
        let position = Position {
            timeline: self.field("Latest checkpoint's TimeLineID")?,
            lsn: self.field("Latest checkpoint location")?,
        };
        Ok(Checkpoint { system_identifier: self.field("Database system identifier")?, position })
    }

    fn expect_state(&self, wanted: &str) -> Result<()> {
        let state: String = self.field("Database cluster state")?;
        ensure!(state == wanted, "the server's state is \"{state}\" instead of \"{wanted}\"");
        Ok(())
    }

    /// The last checkpoint of a primary that has shut down cleanly.
    pub fn shutdown_checkpoint(&self) -> Result<Checkpoint> {
        self.expect_state("shut down")?;
        self.checkpoint()
    }

    /// Fails unless a standby has shut down cleanly with this checkpoint as its last record. File sizes would not show a difference.
    pub fn expect_stopped_at(&self, wanted: Checkpoint) -> Result<()> {
        self.expect_state("shut down in recovery")?;
        let (own, last) = (self.checkpoint()?, wanted.position);
        ensure!(
            own == wanted,
            "the server has stopped at checkpoint {}, but the leader's last checkpoint is {last}",
            own.position
        );
        let replayed = Position {
            timeline: self.field("Min recovery ending loc's timeline")?,
            lsn: self.field("Minimum recovery ending location")?,
        };
        ensure!(
            replayed.timeline == last.timeline && replayed.lsn.0 <= last.lsn.0 + CHECKPOINT_BYTES,
            "the server has replayed WAL up to {replayed}, beyond the leader's last checkpoint {last}"
        );
        Ok(())
    }

    /// The lines of postgresql.conf with which a server records the same settings in its control file.
    pub fn settings(&self) -> Result<String> {
        let others = ["wal_level", "wal_log_hints", "track_commit_timestamp"].map(|name| (name, name));
        let line =
            |(label, name)| Ok(setting_line(name, &self.field::<String>(&format!("{label} setting"))?));
        STANDBY_LIMITS.into_iter().chain(others).map(line).collect()
    }

    /// The name of this version's directory in each tablespace.
    pub fn tablespace_directory(&self, major: u32) -> Result<String> {
        Ok(format!("PG_{major}_{}", self.field::<u32>("Catalog version number")?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STANDBY: &str = "Database system identifier: 7\nDatabase cluster state: shut down in recovery\n\
        Latest checkpoint location: 0/3000028\nLatest checkpoint's TimeLineID: 4\n\
        Minimum recovery ending location: 0/30000A0\nMin recovery ending loc's timeline: 4\n";

    #[test]
    fn only_a_standby_at_exactly_the_checkpoint_is_accepted() {
        let exact = ControlFile(STANDBY.to_owned().into());
        let wanted = exact.checkpoint().unwrap();
        exact.expect_stopped_at(wanted).unwrap();
        for (from, to) in [
            ("identifier: 7", "identifier: 8"),
            ("shut down in recovery", "in archive recovery"),
            ("0/3000028", "0/2000028"),
            ("TimeLineID: 4", "TimeLineID: 5"),
            ("0/30000A0", "0/3000118"),
            ("timeline: 4", "timeline: 5"),
        ] {
            assert!(ControlFile(STANDBY.replace(from, to).into()).expect_stopped_at(wanted).is_err(), "{to}");
        }
    }
}

//! The file by which a later run knows a copy that a backup's command has restored. A copy may have taken hours, so an
//! interrupted run resumes with it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::{ClusterConfig, Level, Member, Mode, NodeId, Timeline, WhenUnavailable};
use biha_io::record::{self, Class, Record};
use biha_pgdata::paths;
use serde::{Deserialize, Serialize};

use super::inherited::Inherited;
use crate::outcome::{Advice, refused};
use crate::parse;
use crate::sql::mode_name;
use crate::wal::target::{Point, Target};

const RECORD: Record<Mark> = Record::with_format(paths::RESTORE_MARK, Class::Evidence, encode, decode);

/// The request and the progress of a restore whose copy is not a node yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The command that has restored it.
    pub command: String,
    /// Where its recovery shall stop.
    pub target: Option<Target>,
    /// The tablespaces that this command has written to `%d.NAME`, which are deleted with the copy.
    #[serde(default)]
    pub tablespaces: Vec<PathBuf>,
    /// Was its recovery begun? Then it has ended when recovery.signal is gone.
    pub begun: bool,
    /// The timeline of that recovery.
    pub timeline: Option<Timeline>,
    /// Set from the start of the recovery until its result has been checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<UncheckedRecovery>,
    /// Set if the directory is no copy, but a standby that is being promoted. No command replaces such a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
    /// This run has found that the archive has nothing that the standby lacks. A later run must search again.
    #[serde(skip)]
    pub needs_no_archive: bool,
    /// The configuration of the cluster from which it was made.
    pub config: Option<ClusterConfig>,
    /// That configuration is the cluster's last one, and not that of a backup.
    #[serde(default)]
    pub is_config_current: bool,
    /// The settings in biha's files, which are gone once biha is removed from the copy.
    #[serde(flatten)]
    pub inherited: Inherited,
}

/// Why a standby is promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promotion {
    /// The standby has all WAL of its source, which was demoted.
    Planned,
    /// The source is lost.
    Forced,
    /// The source is lost, and the operator has accepted that its archive is of no use.
    WithoutArchive,
}

/// What a later run needs in order to check a recovery that has already ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncheckedRecovery {
    /// The WAL segment with which the backup begins.
    pub first_segment: String,
    /// The recovery was to reach the end of the archive, and not a target.
    pub wants_all_wal: bool,
}

/// The fields that versions up to 0.5.0 wrote in place of `target` and `config`.
#[derive(Deserialize)]
struct EarlierFields {
    target_time: Option<String>,
    members: Vec<EarlierMember>,
    durability: Option<String>,
    #[serde(default)]
    was_synchronous: bool,
    max_loss: Option<String>,
}

#[derive(Deserialize)]
struct EarlierMember {
    id: NodeId,
    host: String,
    port: u16,
    mode: String,
}

impl EarlierFields {
    fn add_to(self, mark: Mark) -> Mark {
        let mut config = ClusterConfig::default();
        for EarlierMember { id, host, port, mode } in self.members {
            let mode =
                [Mode::Referee, Mode::RefereeWithWal].into_iter().find(|known| mode_name(*known) == mode);
            config
                .members
                .insert(id, Member::new(host, port, port.saturating_add(1), mode.unwrap_or(Mode::Regular)));
        }
        let (level, when) = (self.durability.and_then(|text| parse::durability(&text).ok()))
            .unwrap_or((Level::Async, WhenUnavailable::Wait));
        config.settings.choose_durability(level, when);
        config.settings.level_origin = biha_core::LevelOrigin::Unrecorded;
        config.settings.sync_standbys = self.was_synchronous.into();
        config.settings.max_loss = self.max_loss.and_then(|text| text.parse().ok());
        // Those versions gave every restored cluster the default of a new one.
        config.settings.encryption = biha_core::Encryption::Require;
        let target = self.target_time.map(|time| Target { point: Point::Time(time), is_exclusive: false });
        Mark { target, config: Some(config).filter(|config| !config.members.is_empty()), ..mark }
    }
}

impl Mark {
    /// Reads it from a data directory, if it is there.
    pub fn read(pgdata: &Path) -> Result<Option<Mark>> {
        RECORD.within(pgdata).read().map_err(|unreadable| {
            refused(unreadable.to_string()).hint("The directory contains an unfinished restore. Empty the directory, and restore the backup again.")
        })
    }

    pub fn write(&self, pgdata: &Path) -> Result<()> {
        let record = RECORD.within(pgdata);
        record.store(self).with_context(|| format!("could not write \"{}\"", record.path().display()))
    }

    /// Has the next run replace the copy, which no command matches any more.
    pub fn discard_copy(&mut self, pgdata: &Path) -> Result<()> {
        self.command.clear();
        self.write(pgdata)
    }

    /// Removes it: from now on the server is like any other.
    pub fn remove(pgdata: &Path) -> Result<()> {
        Ok(RECORD.within(pgdata).remove()?)
    }
}

fn encode(mark: &Mark) -> io::Result<Vec<u8>> {
    Ok(format!("{}\n", serde_json::to_string(mark)?).into_bytes())
}

fn decode(content: &[u8]) -> io::Result<Mark> {
    let mark = record::decode_json(content)?;
    Ok(match record::decode_json::<EarlierFields>(content) {
        Ok(earlier) => earlier.add_to(mark),
        Err(_) => mark,
    })
}

#[cfg(test)]
mod tests {
    use biha_core::{Lsn, MaxLoss};

    use super::*;

    #[test]
    fn is_read_as_it_was_written() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(Mark::read(dir.path()).expect("read"), None);
        let mut config = ClusterConfig::default();
        config.members.insert(NodeId(2), Member::new("db2".to_owned(), 5432, 6000, Mode::Referee));
        config.settings.max_loss = Some(MaxLoss::Time(1500));
        config.settings.unknown.insert(900, vec![1]);
        let mark = Mark {
            command: "a \"b\"\n%d".into(),
            target: Some(Target { point: Point::Lsn(Lsn(7)), is_exclusive: true }),
            tablespaces: vec!["/data/pg.space".into()],
            begun: true,
            timeline: Some(4),
            unchecked: Some(UncheckedRecovery { first_segment: "0".repeat(24), wants_all_wal: true }),
            promotion: Some(Promotion::Forced),
            needs_no_archive: false,
            config: Some(config),
            is_config_current: true,
            inherited: Inherited {
                parameters: vec!["work_mem".into()],
                dropped: vec!["biha.site".into()],
                listen_addresses: None,
            },
        };
        mark.write(dir.path()).expect("written");
        assert_eq!(Mark::read(dir.path()).expect("read"), Some(mark));
        Mark::remove(dir.path()).expect("removed");
        Mark::remove(dir.path()).expect("nothing to remove");
        assert_eq!(Mark::read(dir.path()).expect("read"), None);
    }

    #[test]
    fn a_damaged_mark_is_not_taken_for_a_finished_restore() {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::write(RECORD.within(dir.path()).path(), r#"{"command":"#).expect("written");
        assert!(Mark::read(dir.path()).is_err());
    }

    #[test]
    fn the_restore_of_an_earlier_version_can_be_resumed() {
        let dir = tempfile::tempdir().expect("directory");
        let text = r#"{"begun":true,"command":"cp %d","durability":"site,continue","max_loss":null,"was_synchronous":true,
            "members":[{"host":"db2","id":2,"mode":"referee_with_wal","port":5432}],"target_time":"2026-12-23 23:06:14+00"}"#;
        std::fs::write(RECORD.within(dir.path()).path(), text).expect("written");
        let mark = Mark::read(dir.path()).expect("read").expect("a mark");
        assert_eq!(
            mark.target.map(|target| target.point),
            Some(Point::Time("2026-12-23 23:06:14+00".into()))
        );
        let ClusterConfig { members, settings, .. } = mark.config.expect("a configuration");
        assert_eq!(members[&NodeId(2)], Member::new("db2".to_owned(), 5432, 5433, Mode::RefereeWithWal));
        assert_eq!(
            (settings.durability.level, settings.when_unavailable()),
            (Level::Site, WhenUnavailable::Continue)
        );
    }
}

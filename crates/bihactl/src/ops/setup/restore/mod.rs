//! Restores a backup, for `bihactl restore` and `--from-backup`.
//!
//! biha has no backup format. The operator names a command that fills a directory, and PostgreSQL recovers that copy from the archive.
//! The [`Purpose`] says what becomes of the server afterward. The stages are:
//!
//! 1. **Copy** (`copy.rs`). The directory must be unused. The backup's command fills it, and a failure empties it again. The recovery
//!    would write through links into the backup or into another server. Such links become copies, but a future member keeps its
//!    symbolic links, and asks about linked directories.
//! 2. **Remove biha** (`former_member.rs`). The copy has the identity of a member, and must never act as that member. Its configuration
//!    of the cluster is read first, so that a new cluster can inherit the settings. `host.rs` then adapts the copy to this host.
//! 3. **Plan** (`planning.rs`). The backup must end before the target, and lie in the history that leads there.
//! 4. **Replay** (`replay.rs`). A server to which only bihactl can connect replays the archive up to the target, or to the end, and is
//!    promoted. A future standby is not promoted.
//! 5. **Judge** (`position.rs`). Without a target, PostgreSQL ends a recovery at the first missing file and reports no error, so the
//!    archive is searched for later WAL. If data may be missing, the operator must confirm (`confirm_risk`). A future
//!    standby gets the rest from the leader.
//!
//! A copy can take hours. After the first stage, the file of [`Mark`] therefore records the command, the target and the progress, and
//! the same command resumes from the copy. The result is a stopped server without biha. The caller starts or converts it, and removes
//! the mark.

mod copy;
mod former_member;
pub mod half_dropped;
mod host;
mod planning;
mod position;
mod replay;
mod server_files;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use biha_core::{Diagnostic, Lsn, Timeline, failure, history_file_name};
use biha_io::database_copies::DatabaseCopies;
use biha_io::secret_text::SecretText;
use biha_pgdata::Procedure;

pub use self::copy::run_backup_command;
pub use self::host::with_own_directory;
pub use self::position::{RecoveredPosition, duration};
use self::server_files::OWNER_ONLY;
pub use self::server_files::{
    make_config_files, remove_settings, set_signal, write_client_rules, write_settings,
};
use crate::conf::RECOVERY_TARGETS;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::ops::setup::options::Recovery;
use crate::ops::setup::{removal, shared};
use crate::outcome::{Advice, refused};
use crate::steps::restore_mark::Mark;
use crate::terminal::prompt;
use crate::{files, report, ui};

/// Where Barman puts the WAL of a restore without --get-wal.
const BARMAN_WAL: &str = "barman_wal";

/// What the restored server is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The server becomes the first node of a cluster that replaces a lost cluster. With `force`, members of that cluster may still run.
    Cluster { force: bool },
    /// The server becomes a further node of the cluster from which the backup was made.
    Standby,
    /// The server becomes a standby without biha at another site.
    OtherSite,
    /// The server runs beside the cluster, for point-in-time recovery.
    Standalone,
    /// The server is compared with the cluster, and deleted.
    Rehearsal,
    /// The database replaces that of a running cluster, which has this system identifier.
    InPlace {
        system_identifier: u64,
        /// The copy must end on this timeline or on a higher one.
        lowest_timeline: Timeline,
        /// The cluster's `track_commit_timestamp`. A start without that setting erases the timestamps.
        tracks_commit_timestamps: bool,
    },
}

impl Purpose {
    /// Whether the server runs beside the members, so that it must share no file with them.
    fn is_beside_members(self) -> bool {
        matches!(self, Purpose::Standalone | Purpose::Rehearsal | Purpose::InPlace { .. })
    }

    /// Whether the new timeline becomes a part of a cluster's history.
    fn continues_as_cluster(self) -> bool {
        matches!(self, Purpose::Cluster { .. } | Purpose::InPlace { .. })
    }

    /// The settings with which the server keeps what the cluster needs: its commit timestamps, and the WAL of its new timeline for the archive.
    pub fn wal_settings(self) -> Vec<String> {
        match self {
            Purpose::InPlace { tracks_commit_timestamps, .. } => {
                let timestamps = format!("track_commit_timestamp={tracks_commit_timestamps}");
                ["archive_mode=on", "archive_command=", "archive_library=", &timestamps]
                    .map(str::to_owned)
                    .into()
            }
            _ => Vec::new(),
        }
    }
}

/// A request to restore a backup into a directory.
pub struct Restoration<'a> {
    pub pgdata: &'a Path,
    pub config_file: Option<&'a Path>,
    pub bindir: Option<&'a Path>,
    /// A superuser of the backup.
    pub user: String,
    pub timeout: Duration,
    pub recovery: &'a Recovery,
    /// The restore_command for a copy that has none.
    pub fallback_restore_command: Option<SecretText>,
    pub purpose: Purpose,
}

impl Restoration<'_> {
    pub fn probe(&self) -> Result<(DataDir, LocalServer)> {
        let dir = DataDir::probe(self.pgdata)?;
        let server = LocalServer::probe(&dir, self.config_file, self.bindir)?;
        Ok((shared::without_private_server(dir, &server)?, server))
    }

    pub fn command(&self) -> SecretText {
        self.recovery.backup.from_backup.clone().unwrap_or_default()
    }

    /// Shows what [`Restoration::restore_and_recover`] would do.
    pub fn show(&self) -> Result<()> {
        self.check_options(&self.probe()?.1.tools)?;
        let dir = std::path::absolute(self.pgdata)?;
        ui::result("would be done:");
        ui::result(&format!("  restoring the backup into \"{}\"", dir.display()));
        ui::result("  recovering it from the archive, if it lies in the history of the target");
        ui::result(match self.purpose {
            Purpose::InPlace { .. } => "  replacing the leader's database by it, after a confirmation",
            Purpose::Standby => "  adding it to the cluster as a standby",
            _ => "  turning it into the first node of a new cluster",
        });
        Ok(())
    }

    /// Prints that a later run need not restore the backup again, if that is so.
    pub fn note_copy(&self) {
        if Mark::read(self.pgdata).is_ok_and(|mark| mark.is_some_and(|mark| mark.promotion.is_none())) {
            ui::note(&format!(
                "the restored copy stays in \"{}\": a command with the same backup and target resumes from it, and another command replaces it",
                self.pgdata.display()
            ));
        }
    }

    /// Restores the backup and recovers it. Leaves a stopped server without biha. The mark describes the cluster from which the
    /// backup was made.
    pub fn restore_and_recover(&self) -> Result<Mark> {
        let mark = self.copy()?;
        // The recovery also changes a copy that an earlier run has restored.
        report::record_change();
        self.check_system()?;
        self.recover(mark).inspect_err(|_| self.note_copy())
    }

    /// Restores the backup and applies the archive's WAL to it. Leaves a stopped standby without biha. Returns the position that
    /// it has reached. `check_copy` runs while the copy still has biha's files.
    pub fn restore_as_standby(&self, check_copy: impl FnOnce() -> Result<()>) -> Result<Lsn> {
        let mut mark = self.copy()?;
        check_copy().inspect_err(|_| self.note_copy())?;
        self.replay_as_standby(&mut mark).inspect_err(|_| self.note_copy())
    }

    /// Restores the backup, and leaves a stopped server without biha that has not replayed any WAL.
    pub fn restore_for_other_site(&self) -> Result<(DataDir, LocalServer)> {
        let mut mark = self.copy()?;
        let (dir, server) = self.remove_biha(&mut mark).inspect_err(|_| self.note_copy())?;
        remove_settings(&dir, &RECOVERY_TARGETS)?;
        Ok((dir, server))
    }

    /// Promotes the stopped standby in the directory, after it has replayed the rest of the archive. The mark must have its [`Mark::promotion`].
    pub fn promote_standby(&self, mark: Mark) -> Result<Mark> {
        self.recover(mark)
    }

    fn check_system(&self) -> Result<()> {
        let Purpose::InPlace { system_identifier, .. } = self.purpose else { return Ok(()) };
        let (_, server) = self.probe()?;
        if server.control_data()?.value::<u64>("Database system identifier")? == system_identifier {
            return Ok(());
        }
        Err(refused("the backup belongs to another cluster, or was taken before a major upgrade")
            .hint("Name a backup of this cluster. Another backup can only become a new cluster."))
    }

    fn recover(&self, mut mark: Mark) -> Result<Mark> {
        let (dir, server) = self.probe()?;
        // PostgreSQL removes recovery.signal when a recovery is complete.
        if mark.begun && !dir.recovery {
            ui::say("it is recovered already");
            if dir.biha {
                ui::say("removing the files of an interrupted conversion");
                removal::include_again(&dir, &server)?;
                removal::out_of_copy(
                    Procedure::Restore,
                    &dir,
                    &server,
                    dir.file(&server.setting("hba_file")?),
                )?;
            }
            if let Some(unchecked) = mark.unchecked.clone() {
                let reached =
                    self.check_earlier_recovery(&dir, &server, &mut mark, &unchecked.first_segment)?;
                self.accept_recovery(&dir, &server, reached, &mut mark)?;
            }
        } else {
            let (dir, server) = self.remove_biha(&mut mark)?;
            let reached = self.replay_archive(&dir, &server, &mut mark)?;
            self.accept_recovery(&dir, &server, reached, &mut mark)?;
        }
        self.check_database_copies()?;
        Ok(mark)
    }

    /// Cleans up after a recovery, asks the operator about a gap in the archive, and notes in the mark that nothing is left to check.
    fn accept_recovery(
        &self,
        dir: &DataDir,
        server: &LocalServer,
        reached: RecoveredPosition,
        mark: &mut Mark,
    ) -> Result<()> {
        self.clean_up(dir, server, reached.timeline)?;
        if let Some(missing) = reached.missing {
            let path = dir.path.display();
            // A standby may have WAL that exists nowhere else.
            let hint = match mark.promotion {
                Some(_) => {
                    "Keep that directory. If more WAL becomes available, restore a backup into another one."
                        .to_owned()
                }
                None => format!("If more WAL becomes available: delete \"{path}\" and repeat the command."),
            };
            self.confirm_risk(&missing, failure!("the restored server stays in \"{path}\"").hint(hint))?;
        }
        mark.unchecked = None;
        mark.write(&dir.path)
    }

    /// Replay may have copied a database from a template that was newer than the copy. The record of that stays until the operator has
    /// accepted the damage, so a later run asks again.
    fn check_database_copies(&self) -> Result<()> {
        if let Some(damage) = DatabaseCopies::load(self.pgdata)?.damage() {
            self.confirm_risk(
                &damage,
                Diagnostic::new("the restore is unfinished").hint("Use another backup. To use the other databases of this one, repeat the command with --yes."),
            )?;
        }
        Ok(DatabaseCopies::remove(self.pgdata)?)
    }

    /// Recovers a new copy to the end of the archive, whatever target the backup's command has set.
    pub fn recover_to_end(&self, mut mark: Mark) -> Result<RecoveredPosition> {
        let (dir, server) = self.remove_biha(&mut mark)?;
        remove_settings(&dir, &RECOVERY_TARGETS)?;
        write_settings(&dir, &[("autovacuum", "off".to_owned())])?;
        let reached = self.replay_archive(&dir, &server, &mut mark)?;
        self.check_database_copies()?;
        Ok(reached)
    }

    /// Warns that data may be missing or damaged, and asks whether to continue. `otherwise` is the error if the operator declines. A rehearsal
    /// never continues. Neither does a restore in place, whose `--yes` confirms only the loss of what follows the target.
    fn confirm_risk(&self, text: &str, otherwise: impl Into<Diagnostic>) -> Result<()> {
        match self.purpose {
            Purpose::Rehearsal => return Err(refused(text)),
            Purpose::InPlace { .. } => {
                return Err(refused(Diagnostic { message: text.to_owned(), ..otherwise.into() }));
            }
            Purpose::Cluster { .. } | Purpose::Standby | Purpose::OtherSite | Purpose::Standalone => {}
        }
        ui::warn(text, "");
        if self.recovery.yes { Ok(()) } else { prompt::confirm(otherwise) }
    }

    /// A tool that sets a recovery_end_command has put WAL beside the data, for this recovery alone. The command itself is not run,
    /// because it could also be a member's, which acts on the cluster.
    fn remove_backup_tools_wal(&self, dir: &DataDir, server: &LocalServer) -> Result<()> {
        if server.setting("recovery_end_command")?.is_empty() {
            return Ok(());
        }
        if dir.file(BARMAN_WAL).is_dir() && self.purpose != Purpose::Standby {
            files::empty(&dir.file(BARMAN_WAL), true)?;
        }
        remove_settings(dir, &["recovery_end_command"])?;
        match self.recovery.backup.restore_command {
            None => remove_settings(dir, &["restore_command"]),
            Some(_) => Ok(()),
        }
    }

    /// Removes the backup tool's leftovers, and prepares a future member for archiving.
    fn clean_up(&self, dir: &DataDir, server: &LocalServer, timeline: Timeline) -> Result<()> {
        self.remove_backup_tools_wal(dir, server)?;
        // A member with such a target would not follow its leader.
        remove_settings(dir, &["recovery_target_timeline"])?;
        if self.purpose.is_beside_members() {
            return Ok(());
        }
        // Nothing was archived during the recovery. Without this file no later restore would find the new timeline. A container
        // turns archiving on with an argument, which the backup does not have.
        let status = dir.file("pg_wal/archive_status");
        files::replace(&status.join(format!("{}.ready", history_file_name(timeline))), b"", OWNER_ONLY)?;
        if server.setting("archive_mode")? != "off" && server.setting("archive_command")? == "false" {
            ui::warn(
                "archive_command is \"false\", as some tools set it in what they restore: WAL is not archived, and piles up",
                "Set it in postgresql.conf as it was before.",
            );
        }
        Ok(())
    }
}

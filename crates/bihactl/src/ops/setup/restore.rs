//! Restores a backup, for `bihactl restore` and `--from-backup`: the backup's command fills the data directory, and
//! PostgreSQL recovers it from the archive while only bihactl can connect.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use biha_core::confinement::NewTablespaces;
use biha_core::wal::{RecoveryStart, SegmentSize, history};
use biha_core::{Diagnostic, Lsn, Position, Timeline, failure, history_file_name};
use biha_io::archive_command::{expand, private_environment};
use biha_io::database_copies::DatabaseCopies;
use biha_io::secret_text::SecretText;
use biha_pgdata::Procedure;

use super::options::Recovery;
use super::receipt::Receipt;
use super::{former_doubt, recovery_timeline, removal, shared};
use crate::checks::Findings;
use crate::conf::{RECOVERY_TARGETS, clean_auto_conf, setting_line};
use crate::datadir::{Content, DataDir};
use crate::directory_state::DirectoryState;
use crate::hint::{self, Placeholder, bihactl};
use crate::local_server::temporary::confinement::{self, ChangeTime, Links};
use crate::local_server::temporary::{PrivateServer, RecoveryEnd};
use crate::local_server::{LocalServer, debian};
use crate::message_texts::server as logged;
use crate::node_files::NodeFiles;
use crate::ops::plain_server::Tls;
use crate::outcome::{Advice, refused};
use crate::sql::{Login, LossyText, describe, os_user, parameters, superuser_session};
use crate::steps;
use crate::steps::inherited::Inherited;
use crate::steps::restore_mark::Mark;
use crate::tools::{self, Show};
use crate::undo::Undo;
use crate::wal::archive::{Archive, private_directory};
use crate::wal::last_record;
use crate::wal::target::{self, Target};
use crate::wal::timeline::later_segments;
use crate::{files, interrupt, pid_file, prompt, report, ui};

const SECRET: u32 = 0o600;
/// How long a member of the lost cluster has to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const NEVER: &str = "9999-12-31 00:00:00+00";
/// Where Barman puts the WAL of a restore without --get-wal.
const BARMAN_WAL: &str = "barman_wal";
const AUTO_CONF: &str = "postgresql.auto.conf";

/// What the restored server is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It becomes the first node of a new cluster in the place of the lost one. `force`: also if that is not lost.
    Cluster { force: bool },
    /// It becomes a further node of the cluster from which it was made.
    Standby,
    /// The server is used for point-in-time recovery.
    Look,
    /// The server is compared with the cluster, and deleted.
    Rehearsal,
}

impl Purpose {
    /// Whether the server never becomes a member.
    fn is_standalone(self) -> bool {
        matches!(self, Purpose::Look | Purpose::Rehearsal)
    }
}

/// Where a backup is restored, and how.
pub struct Place<'a> {
    pub pgdata: &'a Path,
    pub config_file: Option<&'a Path>,
    pub bindir: Option<&'a Path>,
    /// A superuser of the backup.
    pub user: String,
    pub timeout: Duration,
    pub recovery: &'a Recovery,
    pub purpose: Purpose,
}

impl Place<'_> {
    pub fn probe(&self) -> Result<(DataDir, LocalServer)> {
        let dir = DataDir::probe(self.pgdata)?;
        let server = LocalServer::probe(&dir, self.config_file, self.bindir)?;
        Ok((shared::without_private_server(dir, &server)?, server))
    }

    pub fn command(&self) -> SecretText {
        self.recovery.backup.from_backup.clone().unwrap_or_default()
    }

    /// Shows what [`Place::bring_back`] would do.
    pub fn show(&self) -> Result<()> {
        let dir = std::path::absolute(self.pgdata)?;
        ui::result("would be done:");
        ui::result(&format!("  restoring the backup into \"{}\"", dir.display()));
        ui::result("  recovering it from the archive, on a timeline that descends from it");
        ui::result(match self.purpose {
            Purpose::Standby => "  adding it to the cluster as a standby",
            _ => "  turning it into the first node of a new cluster",
        });
        Ok(())
    }

    /// Prints that a later run need not restore the backup again, if that is so.
    pub fn note_copy(&self) {
        if Mark::read(self.pgdata).is_ok_and(|mark| mark.is_some()) {
            ui::note(&format!(
                "the restored copy stays in \"{}\": the same command resumes from it",
                self.pgdata.display()
            ));
        }
    }

    /// Restores the backup and recovers it. Leaves a stopped server without biha. Returns what is known of the cluster that it was made
    /// from.
    pub fn bring_back(&self) -> Result<Mark> {
        let mark = self.copy()?;
        // The recovery also changes a copy that an earlier run has restored.
        report::record_change();
        self.recover(mark).inspect_err(|_| self.note_copy())
    }

    /// Checks the directory before anything is changed. Returns what an earlier run has left of the same restore.
    pub fn check_directory(&self) -> Result<Option<Mark>> {
        let (dir, server) = self.probe()?;
        let path = dir.path.display();
        server.check_start_paths()?;
        let mut findings = Findings::default();
        let mark = DirectoryState::of(&dir.path).into_iter().find_map(|state| match state {
            DirectoryState::UnfinishedRestore(mark) => Some(mark),
            // A directory without the mark must be unused, whatever its state.
            DirectoryState::StoppedByUpgrade
            | DirectoryState::UpgradeInProgress
            | DirectoryState::Off { .. } => None,
        });
        let Some(mark) = mark.transpose()? else {
            if !debian::is_unused(&dir, &server.tools)? {
                shared::new_directory(&mut findings, &dir);
            }
            return findings.report().map(|()| None);
        };
        if dir.running.is_some() {
            return Err(
                refused(format!("a server runs in \"{path}\"")).hint("Stop it, or name another directory.")
            );
        }
        let timelines = mark.timeline.zip(self.recovery.target_timeline);
        if mark.command == self.command().expose()
            && mark.target == self.recovery.target()
            && timelines.is_none_or(|(begun, wanted)| begun == wanted)
        {
            return Ok(Some(*mark));
        }
        if mark.begun && !dir.recovery {
            return Err(refused(format!(
                "\"{path}\" holds a server that was restored by another command, or up to another target"
            ))
            .hint("Delete it, or name another directory."));
        }
        Ok(None)
    }

    /// Has the backup's command fill the directory, unless an earlier run has done so.
    pub fn copy(&self) -> Result<Mark> {
        let path = std::path::absolute(self.pgdata)?;
        if let Some(mark) = self.check_directory()? {
            ui::say(&format!(
                "resuming with the copy that an earlier run has restored in \"{}\"",
                path.display()
            ));
            return Ok(mark);
        }
        let (dir, server) = self.probe()?;
        if !self.command().expose().contains("%d") {
            return Err(refused("the backup's command does not specify where to restore").hint(
                "Write %d in place of the data directory: --from-backup 'barman restore \
                 --get-wal pg latest %d'",
            ));
        }
        let target = self.recovery.target();
        target.iter().try_for_each(|target| target.check(&server.tools))?;
        let mut undo = Undo::default();
        if Mark::read(&path)?.is_some() {
            ui::say(&format!(
                "deleting the copy in \"{}\", which an earlier run has restored for another command or target",
                path.display()
            ));
            report::record_change();
            files::empty(&path, false)?;
        } else if dir.content == Content::Unfinished {
            report::record_change();
            steps::wipe(&path, false)?;
        } else if matches!(dir.content, Content::Cluster(_)) {
            debian::set_aside(&path, &mut undo)?;
        }
        self.fill(&path, undo)?;
        Receipt::remove(&path)?;
        let mark = Mark { command: self.command().expose().to_owned(), target, ..Mark::default() };
        mark.write(&path)?;
        Ok(mark)
    }

    fn fill(&self, path: &Path, mut undo: Undo) -> Result<()> {
        let (missing, filled) = (!path.exists(), path.to_owned());
        // Links may lead to the tablespaces of another server, so what they lead to is left alone.
        undo.push(format!("empty \"{}\"", path.display()), move || files::empty(&filled, missing));
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let began = ChangeTime::now(path)?;
        ui::say(&format!("restoring the backup into \"{}\"", path.display()));
        run_backup_command(&self.command(), path)?;
        let dir = DataDir::probe(path)?;
        if !matches!(dir.content, Content::Cluster(_)) {
            bail!(
                "the backup's command has ended, but \"{}\" is not a PostgreSQL data directory",
                path.display()
            );
        }
        self.detach(path, began)?;
        pid_file::remove_from_copy(path)?;
        if !matches!(dir.mode, 0o700 | 0o750) {
            fs::set_permissions(path, Permissions::from_mode(0o700))?;
        }
        undo.disarm();
        report::record_change();
        Ok(())
    }

    /// What the backup's command has linked, and not written, belongs to the backup or to another server.
    fn detach(&self, path: &Path, began: ChangeTime) -> Result<()> {
        let links = Links::of_copy(path)?;
        links.refuse_shared(None)?;
        for link in links.symbolic.iter().filter(|link| began.finds_older_file(link)) {
            if self.purpose.is_standalone() {
                ui::say(&format!("replacing the link \"{}\" by a copy", link.display()));
                links.replace_by_copy(link)?;
            } else if link.is_dir() {
                self.doubt(
                    &format!(
                        "the recovery will change the files in \"{}\", which the backup's command has not written",
                        fs::canonicalize(link)?.display()
                    ),
                    Diagnostic::new("nothing was changed").hint("Let the backup's command copy that directory too, and correct the link."),
                )?;
            }
        }
        links.hard.iter().try_for_each(|link| links.replace_by_copy(link))
    }

    fn new_tablespaces(&self) -> NewTablespaces {
        if self.purpose.is_standalone() { NewTablespaces::Relocated } else { NewTablespaces::IfUnoccupied }
    }

    /// Restores the backup and applies the archive's WAL to it. Leaves a stopped standby without biha. Gives the position that
    /// it has reached. `check_copy` runs while the copy still has biha's files.
    pub fn standby(&self, check_copy: impl FnOnce() -> Result<()>) -> Result<Lsn> {
        let mut mark = self.copy()?;
        check_copy().inspect_err(|_| self.note_copy())?;
        self.follow(&mut mark).inspect_err(|_| self.note_copy())
    }

    fn follow(&self, mark: &mut Mark) -> Result<Lsn> {
        let (dir, server) = self.take_biha_out(mark)?;
        let begin = begin(&dir, &server)?;
        let archive = self.archive(&dir, &server, &begin)?;
        let timeline = recovery_timeline::search(&begin, &archive)?.newest();
        set_signal(&dir, "recovery.signal")?;
        ui::say(&format!("applying the archive's WAL on timeline {timeline}"));
        remove_settings(&dir, &RECOVERY_TARGETS)?;
        // With a time that never comes PostgreSQL stops at the end of the WAL, and the server can follow another one.
        let mut settings =
            vec![format!("recovery_target_timeline={timeline}"), format!("recovery_target_time={NEVER}")];
        settings.push(archive.setting()?);
        let log = match PrivateServer::recover(&server, self.timeout, self.new_tablespaces(), &settings)? {
            RecoveryEnd::Broken(log) => log,
            RecoveryEnd::Done(private) => {
                private.stop()?;
                bail!("the server has ended its recovery at a target time that cannot be reached");
            }
        };
        if let Some(damage) = DatabaseCopies::load(&dir.path)?.damage() {
            return Err(refused(damage.to_string())
                .hint("Use another backup, or copy the leader without --from-backup."));
        }
        short_of_target(&log, "time")?;
        let reached =
            log.lines().rev().find_map(|line| line.split_once(logged::REDO_DONE_AT)?.1.split(' ').next());
        let reached = reached.context("the server's log does not show how far recovery got")?;
        set_signal(&dir, "standby.signal")?;
        self.drop_removed_wal(&dir, &server)?;
        Ok(reached.parse()?)
    }

    /// Removes what the copy has of the member from which it was made.
    fn take_biha_out(&self, mark: &mut Mark) -> Result<(DataDir, LocalServer)> {
        let (dir, server) = self.probe()?;
        make_config_files(&dir, &server, &self.user)?;
        confinement::require_own_directory(&server)?;
        if dir.biha {
            former_doubt::warn(&dir.path);
            if let Some(node_files) = NodeFiles::read(&dir.path) {
                self.require_lost(&node_files)?;
                mark.config = Some(node_files.config);
            }
            mark.inherited = Inherited::read(&dir)?;
            mark.write(&dir.path)?;
            // A file outside the copy may be that of a member on this host.
            let hba_file = Some(dir.file(&server.setting("hba_file")?))
                .filter(|file| !self.purpose.is_standalone() || file.starts_with(&dir.path));
            // A new member gets a new certificate. A standalone server needs the old one for the same rules in pg_hba.conf.
            let tls = if self.purpose.is_standalone() { Tls::decide(&server) } else { Tls::Unchanged };
            tls.announce(&server);
            let mut undo = Undo::default();
            tls.copy_certificate(&dir.path, &mut undo)?;
            if tls == Tls::Kept {
                let settings = tls.settings().into_iter().map(|(name, value)| (name, value.to_owned()));
                write_settings(&dir, &Vec::from_iter(settings))?;
            }
            undo.disarm();
            removal::out_of_copy(
                Procedure::Restore,
                &dir,
                &server,
                hba_file.unwrap_or_else(|| dir.file("pg_hba.conf")),
            )?;
        }
        // Replay needs this setting, which may have come from the command line or from a file outside of the backup.
        let (name, needed) =
            ("max_prepared_transactions", server.control_data()?.value::<u32>("max_prepared_xacts setting")?);
        if needed > 0 && server.setting(name)?.parse::<u32>()? < needed {
            write_settings(&dir, &[(name, needed.to_string())])?;
        }
        Ok((dir, server))
    }

    fn recover(&self, mut mark: Mark) -> Result<Mark> {
        if mark.begun && !self.probe()?.0.recovery {
            ui::say("it is recovered already");
            self.check_database_copies()?;
            return Ok(mark);
        }
        let (dir, server) = self.take_biha_out(&mut mark)?;
        let reached = self.roll_forward(&dir, &server, &mut mark)?;
        self.clean_up(&dir, &server, reached.timeline)?;
        if let Some(missing) = reached.missing {
            // What is there now is an ordinary server. A later run must not take it without this question.
            Mark::remove(&dir.path)?;
            self.doubt(
                &missing,
                failure!("the restored server stays in \"{}\", as plain PostgreSQL", dir.path.display()).hint(format!(
                    "If more WAL becomes available: delete \"{}\" and repeat the command. To use the data as it is: {}",
                    dir.path.display(),
                    hint::first_node("init --convert", &dir.path)
                )),
            )?;
            mark.write(&dir.path)?;
        }
        self.check_database_copies()?;
        Ok(mark)
    }

    /// The record stays until the operator has accepted the damage, so a later run asks again.
    fn check_database_copies(&self) -> Result<()> {
        if let Some(damage) = DatabaseCopies::load(self.pgdata)?.damage() {
            self.doubt(
                &damage,
                Diagnostic::new("the restore is unfinished").hint("Use another backup. To use the other databases of this one, repeat the command with --yes."),
            )?;
        }
        Ok(DatabaseCopies::remove(self.pgdata)?)
    }

    /// Recovers a new copy to the end of the archive, whatever target the backup's command has set.
    pub fn recover_all(&self, mut mark: Mark) -> Result<Reached> {
        let (dir, server) = self.take_biha_out(&mut mark)?;
        remove_settings(&dir, &RECOVERY_TARGETS)?;
        write_settings(&dir, &[("autovacuum", "off".to_owned())])?;
        let reached = self.roll_forward(&dir, &server, &mut mark)?;
        self.check_database_copies()?;
        Ok(reached)
    }

    /// Asks whether to continue although something is missing.
    fn doubt(&self, text: &str, otherwise: impl Into<Diagnostic>) -> Result<()> {
        if self.purpose == Purpose::Rehearsal {
            return Err(refused(text));
        }
        ui::warn(text, "");
        if self.recovery.yes { Ok(()) } else { prompt::confirm(otherwise) }
    }

    /// No member of the cluster that the copy was made from may run: there would be two clusters with the same data, and applications
    /// that write into both.
    fn require_lost(&self, node_files: &NodeFiles) -> Result<()> {
        for (id, member) in &node_files.config.members {
            let (host, port) = (&member.host, member.port);
            if self.purpose == (Purpose::Cluster { force: false })
                && node_files.login(vec![(host.clone(), port)]).connect_within(QUERY_TIMEOUT).is_ok()
            {
                return Err(refused(format!(
                    "the cluster is not lost: its node {id} answers at {host}:{port}"
                ))
                .hint(format!(
                    "To replace it, \
                     stop all its servers, or repeat this with --force. For point-in-time recovery into a \
                     separate server: {}",
                    bihactl("restore")
                        .elsewhere()
                        .option("-p", Placeholder::Port)
                        .option("--from-backup", Placeholder::Command)
                )));
            }
            interrupt::check()?;
        }
        Ok(())
    }

    /// Has PostgreSQL apply the archive's WAL.
    fn roll_forward(&self, dir: &DataDir, server: &LocalServer, mark: &mut Mark) -> Result<Reached> {
        let begin = begin(dir, server)?;
        let archive = self.archive(dir, server, &begin)?;
        let timeline = recovery_timeline::choose(server, self.recovery, &begin, &archive)?;
        set_signal(dir, "recovery.signal")?;
        (mark.begun, mark.timeline) = (true, Some(timeline));
        mark.write(&dir.path)?;
        let mut target = mark.target.as_ref();
        if target.is_some() {
            remove_settings(dir, &RECOVERY_TARGETS)?;
        }
        let noun = target.map_or("target", |target| target.point.noun());
        let mut wants_all = target.is_none() && !target::is_configured(server)?;
        ui::say(&format!("recovering the server on timeline {timeline}"));
        let private = loop {
            let mut settings = vec![
                format!("recovery_target_timeline={timeline}"),
                "recovery_target_action=promote".to_owned(),
            ];
            settings.extend(target.take().into_iter().flat_map(Target::settings));
            settings.push(archive.setting()?);
            let recovery = PrivateServer::recover(server, self.timeout, self.new_tablespaces(), &settings)?;
            archive.continue_after_recovery()?;
            match recovery {
                RecoveryEnd::Done(private) => break private,
                RecoveryEnd::Broken(log) => {
                    self.doubt(&short_of_target(&log, noun)?, "nothing was changed")?
                }
            }
            remove_settings(dir, &RECOVERY_TARGETS)?;
            // A gap may be the reason why the target was not reached.
            wants_all = true;
        };
        let mut reached = self.recovery_result(dir, &private, self.recovery.target_time.as_deref())?;
        // A node applies the table itself. The backup may also be that of a server without biha.
        let session = Login { dbname: "biha_db".to_owned(), ..private.login(&self.user)? };
        let version = (self.purpose == Purpose::Look).then(|| parameters::current(&mut session.connect()?));
        if matches!(self.purpose, Purpose::Cluster { .. }) {
            warn_of_logical_replication(&private.login(&self.user)?)?;
        }
        private.stop()?;
        if let Some(Ok(version)) = version {
            mark.inherited.update(&server.config_file, &version.parameters)?;
        }
        if wants_all {
            reached.read_up_to =
                last_record::end_in_archive(reached.fork, reached.segment_size, |name| archive.read(name))?;
            reached.missing = missing(&reached, timeline, &archive)?;
        }
        Ok(reached)
    }

    /// The archive, if the copy or the operator says how to reach it, and it has what the backup begins with.
    fn archive(&self, dir: &DataDir, server: &LocalServer, begin: &RecoveryStart) -> Result<Archive> {
        if let Some(command) = &self.recovery.backup.restore_command {
            write_settings(dir, &[("restore_command", command.expose().to_owned())])?;
        }
        let command = server.setting("restore_command")?;
        let archive = Archive::new(&command, &dir.path, &begin.segment)?.with_timeout(self.timeout);
        // If the leader changed within that segment, the next timeline repeats it, and the promotion has archived it as partial.
        let first_segments = [begin.segment.clone(), format!("{}.partial", begin.segment)];
        if self.purpose == Purpose::Standby {
            // The leader may have what is missing, so the request only provides a witness.
            archive.find(&first_segments)?;
            return Ok(archive);
        }
        let has_first_segment = archive.find_first_file(&first_segments)?.is_some();
        let why = if command.is_empty() {
            "no restore_command is known, so only the backup itself is restored, without what was written later".to_owned()
        } else if !has_first_segment {
            format!(
                "the archive does not have {}, with which the backup begins, or does not answer, so what was written later may be missing",
                begin.segment
            )
        } else {
            return Ok(archive);
        };
        let hint = if command.is_empty() {
            "Specify with --restore-command how to fetch a file from the archive."
        } else {
            "Run the restore_command by hand for that file. --restore-command sets another command."
        };
        self.doubt(&why, Diagnostic::new("nothing was changed").hint(hint.to_string()))?;
        Ok(archive)
    }

    /// Prints the time up to which the data was restored.
    fn recovery_result(
        &self,
        dir: &DataDir,
        private: &PrivateServer,
        target: Option<&str>,
    ) -> Result<Reached> {
        let login = private.login(&self.user)?;
        let mut session = superuser_session(&login).with_context(|| {
            format!("could not log in as \"{}\": name a superuser with --username", login.user)
        })?;
        let row = session.query_one(
            "SELECT date_trunc('milliseconds', last)::text, extract(epoch FROM $1::text::timestamptz - last)::float8, \
                    left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), \
                    (SELECT setting::bigint FROM pg_settings WHERE name = 'wal_segment_size'), last \
             FROM pg_last_xact_replay_timestamp() last",
            &[&target],
        );
        let row = row.map_err(|e| anyhow!(describe(&e)))?;
        let (last, before): (Option<String>, Option<f64>) = (row.get(0), row.get(1));
        let timeline = Timeline::from_str_radix(row.get(2), 16)?;
        let history =
            files::read_text(&dir.file("pg_wal").join(history_file_name(timeline)))?.unwrap_or_default();
        let history = history::parse(timeline, &history).unwrap_or_default();
        let fork = history::switch_points(&history)
            .next_back()
            .context("the server has not opened a new timeline")?;
        let last = last.unwrap_or_else(|| "the end of the backup".to_owned());
        let before = before.map(|seconds| format!("; {} before the time that you named", duration(seconds)));
        ui::say(&format!("restored to {last} on timeline {}{}", fork.timeline, before.unwrap_or_default()));
        let segment_size =
            SegmentSize::new(row.get::<_, i64>(3).try_into()?).context("invalid wal_segment_size")?;
        Ok(Reached {
            timeline,
            fork,
            read_up_to: fork.lsn,
            last_commit: row.get(4),
            segment_size,
            missing: None,
        })
    }

    /// A tool that sets a recovery_end_command has put WAL beside the data, for this recovery alone. The command itself is not run,
    /// because it could also be a member's, which acts on the cluster.
    fn drop_removed_wal(&self, dir: &DataDir, server: &LocalServer) -> Result<()> {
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

    /// What a restore leaves behind, and a server in normal operation must not have.
    fn clean_up(&self, dir: &DataDir, server: &LocalServer, timeline: Timeline) -> Result<()> {
        self.drop_removed_wal(dir, server)?;
        if self.purpose.is_standalone() {
            return Ok(());
        }
        // Nothing was archived during the recovery. Without this file no later restore would find the new timeline. A container
        // turns archiving on with an argument, which the backup does not have.
        let status = dir.file("pg_wal/archive_status");
        files::replace(&status.join(format!("{}.ready", history_file_name(timeline))), b"", SECRET)?;
        if server.setting("archive_mode")? != "off" && server.setting("archive_command")? == "false" {
            ui::warn(
                "archive_command is \"false\", as some tools set it in what they restore: WAL is not archived, and piles up",
                "Set it in postgresql.conf as it was before.",
            );
        }
        Ok(())
    }
}

/// Where a recovery has ended.
pub struct Reached {
    /// The new timeline.
    timeline: Timeline,
    /// Where it has left the one before.
    pub fork: Position,
    /// Later than the fork if the archive ends within a record.
    pub read_up_to: Lsn,
    /// The time of the last transaction that was replayed.
    pub last_commit: Option<SystemTime>,
    segment_size: SegmentSize,
    /// What is missing, if all was wanted.
    pub missing: Option<String>,
}

/// Is there WAL in the archive that should have been applied, and was not?
fn missing(reached: &Reached, wanted: Timeline, archive: &Archive) -> Result<Option<String>> {
    let Position { timeline: parent, lsn: at } = reached.fork;
    if parent != wanted {
        return Ok(Some(format!(
            "WAL is missing in the archive: timeline {parent} ends at {at}, before the change to timeline {wanted}"
        )));
    }
    let later = later_segments(parent, reached.read_up_to, reached.segment_size);
    let found = archive.find(&later)?;
    Ok(found.map(|name| {
        format!("WAL is missing in the archive: recovery has ended at {at}, but there is {name}, too")
    }))
}

/// What PostgreSQL says when the WAL ends before the point that was asked for. Anything else is an error.
fn short_of_target(log: &str, noun: &str) -> Result<String> {
    if log.contains(logged::TARGET_BEFORE_CONSISTENCY) {
        return Err(refused(format!("the backup was not complete yet at the {noun} that you named"))
            .hint("Name an older backup in --from-backup."));
    }
    if !log.contains(logged::TARGET_NOT_REACHED) {
        let lines: Vec<&str> = log.lines().filter(|line| !line.contains(logged::LOG)).collect();
        bail!("the recovery failed; the server's log says:\n{}", lines.join("\n"));
    }
    let last = log.lines().rev().find_map(|line| line.split_once(logged::LAST_TRANSACTION_AT));
    let last = last.map_or("the end of the backup", |(_, time)| time);
    Ok(match noun {
        "time" => format!("the WAL ends at {last}, before the time that you named"),
        _ => format!("the WAL from the backup to {last} does not have the {noun} that you named"),
    })
}

/// Has the command of `--from-backup` fill this directory.
pub fn run_backup_command(command: &SecretText, directory: &Path) -> Result<()> {
    let text = expand(command.expose(), &[('d', &hint::quoted(directory))]);
    let (mut shell, private) = (Command::new("sh"), private_directory()?);
    shell.envs(private_environment(private.path()));
    tools::run(shell.args(["-c", &text]).stdin(Stdio::null()), Show::All)
        .context("the backup's command has failed")?;
    Ok(())
}

pub fn duration(seconds: f64) -> String {
    match seconds {
        seconds if seconds < 120.0 => format!("{} s", (seconds * 10.0).round() / 10.0),
        seconds if seconds < 7200.0 => format!("{:.0} min", seconds / 60.0),
        seconds => format!("{:.0} h", seconds / 3600.0),
    }
}

/// Where recovery begins, by the copy's own files.
fn begin(dir: &DataDir, server: &LocalServer) -> Result<RecoveryStart> {
    if let Some(label) = files::read_text(&dir.file("backup_label"))? {
        return RecoveryStart::of_label(&label).context("unexpected content of backup_label");
    }
    server.tools.control_data(&dir.path)?.recovery_start().context("unexpected output of pg_controldata")
}

/// Where the configuration was not in the data directory, the copy has none.
pub fn make_config_files(dir: &DataDir, server: &LocalServer, superuser: &str) -> Result<()> {
    if server.config_file.exists() {
        return Ok(());
    }
    ui::warn(
        &format!(
            "the backup has no postgresql.conf, so \"{}\" is created, with PostgreSQL's defaults",
            server.config_file.display()
        ),
        "Set again what the original had in that file, such as memory settings and archiving, and the clients' rules in \
         pg_hba.conf and pg_ident.conf.",
    );
    files::replace(&server.config_file, b"", SECRET)?;
    write_client_rules(dir, superuser)
}

/// Admits the operating system user as this superuser, unless the directory has its own rules.
pub fn write_client_rules(dir: &DataDir, superuser: &str) -> Result<()> {
    let (mut hba, mut ident) = ("local   all   all   peer\n".to_owned(), String::new());
    if superuser != os_user() {
        hba.insert_str(0, &format!("local   all   \"{superuser}\"   peer map=owner\n"));
        ident = format!("owner   \"{}\"   \"{superuser}\"\n", os_user());
    }
    for (name, text) in [("pg_hba.conf", hba), ("pg_ident.conf", ident)] {
        if !dir.file(name).exists() {
            files::replace(&dir.file(name), text.as_bytes(), SECRET)?;
        }
    }
    Ok(())
}

/// Creates standby.signal or recovery.signal, and removes the other file. If both exist, the recovery never ends.
pub fn set_signal(dir: &DataDir, name: &str) -> Result<()> {
    files::replace(&dir.file(name), b"", SECRET)?;
    for other in ["standby.signal", "recovery.signal"] {
        if other != name && dir.file(other).exists() {
            fs::remove_file(dir.file(other))?;
        }
    }
    Ok(files::sync_directory(&dir.path)?)
}

pub fn remove_settings(dir: &DataDir, names: &[&str]) -> Result<()> {
    let path = dir.file(AUTO_CONF);
    let (kept, removed) = clean_auto_conf(&files::read(&path)?.unwrap_or_default(), names);
    if removed.is_empty() { Ok(()) } else { files::replace(&path, &kept, SECRET) }
}

/// Makes settings in postgresql.auto.conf, where they win over every other file.
pub fn write_settings(dir: &DataDir, settings: &[(&str, String)]) -> Result<()> {
    let path = dir.file(AUTO_CONF);
    let names: Vec<&str> = settings.iter().map(|(name, _)| *name).collect();
    let mut text = clean_auto_conf(&files::read(&path)?.unwrap_or_default(), &names).0;
    for (name, value) in settings {
        text.extend(setting_line(name, value).into_bytes());
    }
    files::replace(&path, &text, SECRET)
}

/// Neither side of a logical replication notices that a restore has returned the other side to an earlier state.
fn warn_of_logical_replication(login: &Login) -> Result<()> {
    let mut session = superuser_session(login)?;
    for row in session.query("SELECT subname::text FROM pg_subscription ORDER BY 1", &[])? {
        ui::warn(
            &format!(
                "subscription \"{}\" MAY LACK ROWS, and continues without an error",
                row.get::<_, LossyText>(0).0
            ),
            "The publisher does not send again what the lost cluster had confirmed. Compare the subscribed tables with the publisher's, or \
             copy them again.",
        );
    }
    if session.query_one("SELECT current_setting('wal_level') = 'logical'", &[])?.get(0) {
        ui::warn(
            "a backup has no replication slots, so no logical consumer can continue",
            "Give each consumer a new slot and a new copy of the tables.",
        );
    }
    Ok(())
}

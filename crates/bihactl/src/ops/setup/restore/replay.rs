//! The fourth stage of a restore: a private server replays the WAL of the archive.

use anyhow::{Context, Result, bail};
use biha_core::confinement::NewTablespaces;
use biha_core::wal::RecoveryStart;
use biha_core::{Diagnostic, Lsn, Position, Timeline};
use biha_io::database_copies::DatabaseCopies;

use super::position::{RecoveredPosition, find_gap, has_grown, read_history};
use super::server_files::{remove_settings, set_signal, write_settings};
use super::{Purpose, Restoration, half_dropped, host};
use crate::conf::RECOVERY_TARGETS;
use crate::host::datadir::DataDir;
use crate::host::message_texts::server as logged;
use crate::local_server::LocalServer;
use crate::local_server::temporary::{PrivateServer, RecoveryEnd};
use crate::outcome::{Advice, refused};
use crate::sql::{Login, LossyText, parameters, superuser_session};
use crate::steps::restore_mark::{Mark, Promotion, UncheckedRecovery};
use crate::wal::archive::Archive;
use crate::wal::last_record;
use crate::wal::records::ArchivedWal;
use crate::wal::target::{self, Target};
use crate::wal::timeline::witnesses;
use crate::{files, hint, ui};

const NEVER: &str = "9999-12-31 00:00:00+00";

impl Restoration<'_> {
    /// Replays the archive's WAL up to the target or to the end, and promotes the server. The server is stopped afterward.
    pub(super) fn replay_archive(
        &self,
        dir: &DataDir,
        server: &LocalServer,
        mark: &mut Mark,
    ) -> Result<RecoveredPosition> {
        let start = recovery_start(dir, server)?;
        let mut archive = self.open_archive(dir, server, mark, &start.segment)?;
        let (plan, mut target) = self.plan(server, &start, &mut archive, mark)?;
        let timeline = plan.timeline;
        set_signal(dir, "recovery.signal")?;
        mark.begun = true;
        mark.timeline = Some(timeline);

        // Without a target on the command line, the backup's command may have configured a target.
        if mark.target.is_some() {
            remove_settings(dir, &RECOVERY_TARGETS)?;
        }
        let noun = mark.target.as_ref().map_or("target", |target| target.point.noun());
        let mut wants_all_wal = target.is_none() && !target::is_configured(server)?;
        ui::say(&format!("recovering the server on timeline {timeline}"));
        let private = loop {
            mark.unchecked = Some(UncheckedRecovery { first_segment: start.segment.clone(), wants_all_wal });
            mark.write(&dir.path)?;
            let log = match self.run_recovery(server, &archive, timeline, target.as_ref())? {
                RecoveryEnd::Promoted(private) => break private,
                RecoveryEnd::Exited(log) => log,
            };
            if host::raise_limits(dir, server)? {
                continue;
            }
            let missed = explain_missed_target(&log, noun)?;
            if let Some(restored) = plan.undated_restore {
                mark.discard_copy(&dir.path)?;
                return Err(refused(missed)
                    .detail(format!("A restore has opened timeline {restored}, but the archive has none of the WAL that follows."))
                    .hint(hint_about_unarchived_wal())
                    .hint("Otherwise name the timeline with --target-timeline."));
            }
            // If the WAL ends before the target, the operator may accept the end of the WAL instead.
            self.confirm_risk(&missed, self.target_not_reached())?;
            target = None;
            remove_settings(dir, &RECOVERY_TARGETS)?;
            // A gap may be the reason why the target was not reached.
            wants_all_wal = true;
        };
        let known_end =
            if mark.promotion.is_some() { "the end of the standby's WAL" } else { "the end of the backup" };
        let reached = self.inspect_and_stop(private, dir, server, mark, known_end)?;
        self.search_for_gap(reached, server, dir, mark, &archive)
    }

    fn target_not_reached(&self) -> Diagnostic {
        let error = Diagnostic::new("the recovery has not reached its target");
        match self.purpose {
            Purpose::InPlace { .. } => {
                error.hint("Correct the target. If it is right, the archive lacks WAL.")
            }
            // No member of that cluster answers.
            Purpose::Cluster { force: false } => {
                error.hint("A confirmation accepts the loss of all later commits.")
            }
            _ => error
                .hint(hint_about_unarchived_wal())
                .hint("A confirmation accepts the loss of all later commits instead."),
        }
    }

    /// Does the rest of [`Restoration::replay_archive`], after an earlier run has failed between the promotion and the checks.
    pub(super) fn check_earlier_recovery(
        &self,
        dir: &DataDir,
        server: &LocalServer,
        mark: &mut Mark,
        first_segment: &str,
    ) -> Result<RecoveredPosition> {
        let archive = self.open_archive(dir, server, mark, first_segment)?;
        // Nothing is left to replay, but the server needs the isolation of a recovery: its archive_command is that of a member.
        let private = match PrivateServer::recover(
            server,
            self.timeout,
            self.new_tablespaces(),
            &self.replay_settings(server)?,
        )? {
            RecoveryEnd::Promoted(private) => private,
            RecoveryEnd::Exited(log) => bail!("the server did not start; its log says:\n{log}"),
        };
        let reached = self.inspect_and_stop(private, dir, server, mark, "the end of the earlier recovery")?;
        self.search_for_gap(reached, server, dir, mark, &archive)
    }

    /// Runs a private server until it is promoted or fails.
    fn run_recovery(
        &self,
        server: &LocalServer,
        archive: &Archive,
        timeline: Timeline,
        target: Option<&Target>,
    ) -> Result<RecoveryEnd> {
        let mut settings =
            vec![format!("recovery_target_timeline={timeline}"), "recovery_target_action=promote".to_owned()];
        if let Some(target) = target {
            settings.extend(target.settings());
        }
        settings.extend(self.replay_settings(server)?);
        settings.push(archive.setting()?);
        let end = PrivateServer::recover(server, self.timeout, self.new_tablespaces(), &settings)?;
        archive.continue_after_recovery()?;
        Ok(end)
    }

    fn replay_settings(&self, server: &LocalServer) -> Result<Vec<String>> {
        let mut settings = self.purpose.wal_settings();
        settings.push(host::ample_origins(server)?);
        Ok(settings)
    }

    /// Reads what only the running server can tell. The server is stopped even if that fails.
    fn inspect_and_stop(
        &self,
        private: PrivateServer,
        dir: &DataDir,
        server: &LocalServer,
        mark: &mut Mark,
        unknown_time: &str,
    ) -> Result<RecoveredPosition> {
        let inspected =
            self.report_position(dir, &private, mark.target.as_ref(), unknown_time).and_then(|reached| {
                self.inspect_databases(&private, dir, server, mark)?;
                Ok(reached)
            });
        let stopped = private.stop();
        let reached = inspected?;
        stopped?;
        Ok(reached)
    }

    fn inspect_databases(
        &self,
        private: &PrivateServer,
        dir: &DataDir,
        server: &LocalServer,
        mark: &mut Mark,
    ) -> Result<()> {
        let login = private.login(&self.user)?;
        let mut session = superuser_session(&login)?;
        host::allow_origins(dir, server, &mut session)?;
        // A restore in place compares the copy with the cluster instead.
        if !matches!(self.purpose, Purpose::InPlace { .. })
            && mark.unchecked.as_ref().is_some_and(|run| !run.wants_all_wal)
        {
            for object in half_dropped::list(&mut session)? {
                self.confirm_risk(
                    &object.describe(),
                    Diagnostic::new("the restore is unfinished").hint(half_dropped::HINT),
                )?;
            }
        }
        match self.purpose {
            // A standalone server needs the cluster parameters of the restored time in its files, whereas a node applies the table itself.
            // The backup of a server without biha has no such table.
            Purpose::Standalone => {
                let login = Login { dbname: "biha_db".to_owned(), ..login };
                if let Ok(version) = login.connect().and_then(|mut session| parameters::current(&mut session))
                {
                    mark.inherited.update(&server.config_file, &version.parameters)?;
                }
                Ok(())
            }
            Purpose::Cluster { .. } => warn_of_logical_replication(&login),
            Purpose::Standby | Purpose::OtherSite | Purpose::Rehearsal | Purpose::InPlace { .. } => Ok(()),
        }
    }

    /// Replays all WAL of the archive without a promotion, and returns the position that replay has reached.
    pub(super) fn replay_as_standby(&self, mark: &mut Mark) -> Result<Lsn> {
        let (dir, server) = self.remove_biha(mark)?;
        let start = recovery_start(&dir, &server)?;
        let mut archive = self.open_archive(&dir, &server, mark, &start.segment)?;
        let timeline = self.newest_descendant(&server, &start, &mut archive)?;
        set_signal(&dir, "recovery.signal")?;
        ui::say(&format!("applying the archive's WAL on timeline {timeline}"));
        remove_settings(&dir, &RECOVERY_TARGETS)?;
        // With an unreachable target PostgreSQL exits at the end of the WAL without a promotion, so the server can still follow the leader.
        let mut settings =
            vec![format!("recovery_target_timeline={timeline}"), format!("recovery_target_time={NEVER}")];
        settings.extend(self.replay_settings(&server)?);
        settings.push(archive.setting()?);
        let log = loop {
            match PrivateServer::recover(&server, self.timeout, self.new_tablespaces(), &settings)? {
                RecoveryEnd::Exited(_) if host::raise_limits(&dir, &server)? => {}
                RecoveryEnd::Exited(log) => break log,
                RecoveryEnd::Promoted(private) => {
                    private.stop()?;
                    bail!("the server has ended its recovery at a target time that cannot be reached");
                }
            }
        };
        if let Some(damage) = DatabaseCopies::load(&dir.path)?.damage() {
            return Err(refused(damage.to_string())
                .hint("Use another backup, or copy the leader without --from-backup."));
        }
        // Any other reason for the exit is an error.
        explain_missed_target(&log, "time")?;
        let reached =
            log.lines().rev().find_map(|line| line.split_once(logged::REDO_DONE_AT)?.1.split(' ').next());
        let reached = reached.context("the server's log does not show how far recovery got")?;
        set_signal(&dir, "standby.signal")?;
        self.remove_backup_tools_wal(&dir, &server)?;
        Ok(reached.parse()?)
    }

    /// Notes in `reached` whether the archive has WAL beyond that position, unless the recovery has stopped at its target.
    fn search_for_gap(
        &self,
        mut reached: RecoveredPosition,
        server: &LocalServer,
        dir: &DataDir,
        mark: &Mark,
        archive: &Archive,
    ) -> Result<RecoveredPosition> {
        let (Some(UncheckedRecovery { wants_all_wal: true, .. }), Some(timeline)) =
            (&mark.unchecked, mark.timeline)
        else {
            return Ok(reached);
        };
        // PostgreSQL has kept the history file of the timeline that it was to follow.
        let wanted = read_history(dir, timeline)?;
        let (end, size) = (reached.fork.lsn, reached.segment_size);
        reached.read_up_to = last_record::end_in_archive(&wanted, end, size, |name| archive.read(name))?;
        reached.missing = find_gap(&reached, &wanted, archive)?;
        let wal = ArchivedWal { tools: &server.tools, archive, size, history: &wanted };
        if reached.missing.is_some() && has_grown(&wal, end)? {
            // That is normal beside a running cluster, whose data the copy does not replace.
            let replaces_cluster =
                matches!(self.purpose, Purpose::Cluster { force: false } | Purpose::InPlace { .. });
            reached.missing = replaces_cluster
                .then(|| format!("the archive has received more WAL since the recovery ended at {end}"));
        }
        Ok(reached)
    }

    fn new_tablespaces(&self) -> NewTablespaces {
        if self.purpose.is_beside_members() {
            NewTablespaces::Relocated
        } else {
            NewTablespaces::IfUnoccupied
        }
    }

    /// Opens the archive with the operator's or the copy's `restore_command`. If the archive lacks the backup's first segment, the operator
    /// must confirm.
    fn open_archive(
        &self,
        dir: &DataDir,
        server: &LocalServer,
        mark: &Mark,
        first_segment: &str,
    ) -> Result<Archive> {
        let mut given = self.recovery.backup.restore_command.as_ref();
        if given.is_none() && server.setting("restore_command")?.is_empty() {
            given = self.fallback_restore_command.as_ref();
        }
        if let Some(command) = given {
            write_settings(dir, &[("restore_command", command.expose().to_owned())])?;
        }
        let mut command = server.setting("restore_command")?;
        if let Some(own) = host::with_own_directory(&command) {
            write_settings(dir, &[("restore_command", own.clone())])?;
            command = own;
        }
        if mark.promotion == Some(Promotion::WithoutArchive) || mark.needs_no_archive {
            return Archive::new("", &dir.path, first_segment);
        }
        let archive = Archive::new(&command, &dir.path, first_segment)?.with_timeout(self.timeout);
        // If the leader changed within that segment, the next timeline repeats it, and the promotion has archived it as partial.
        let mut first_segments = vec![first_segment.to_owned(), format!("{}.partial", first_segment)];
        if mark.promotion.is_some() {
            // A standby may have streamed more than the archive has.
            let size = server.control_data()?.segment_size()?;
            let first = size.parse(first_segment).context("invalid name of a WAL segment")?;
            first_segments
                .extend(witnesses(Position { timeline: first.timeline, lsn: size.end(first.number) }, size));
        }
        if self.purpose == Purpose::Standby || mark.promotion == Some(Promotion::Planned) {
            // The missing WAL comes from elsewhere. The request only gives the archive a known file, with which later failures can be told
            // from missing files.
            archive.find(&first_segments)?;
            return Ok(archive);
        }
        let has_first_segment = archive.find_first_file(&first_segments)?.is_some();
        let why = if command.is_empty() {
            "no restore_command is known, so only the backup itself is restored, without what was written later".to_owned()
        } else if !has_first_segment {
            format!(
                "the archive does not have {}, with which the backup begins, or does not answer, so what was written later may be missing",
                first_segment
            )
        } else {
            return Ok(archive);
        };
        let hint = if command.is_empty() {
            "Specify with --restore-command how to fetch a file from the archive."
        } else {
            "Run the restore_command by hand for that file. --restore-command sets another command."
        };
        self.confirm_risk(&why, Diagnostic::new("the recovery has not begun").hint(hint))?;
        Ok(archive)
    }
}

/// PostgreSQL recognizes a target time by the first commit after that time, so an idle cluster needs a transaction too.
fn hint_about_unarchived_wal() -> String {
    let statements = hint::program("psql")
        .option("-c", "SELECT pg_current_xact_id()")
        .option("-c", "SELECT pg_switch_wal()");
    format!(
        "If the cluster still runs, its last WAL is not archived yet. Run this as a superuser on the leader, and repeat the command \
         when that WAL file is archived: {statements}"
    )
}

/// Where recovery begins, by the copy's own files.
fn recovery_start(dir: &DataDir, server: &LocalServer) -> Result<RecoveryStart> {
    if let Some(label) = files::read_text(&dir.file("backup_label"))? {
        return RecoveryStart::of_label(&label).context("unexpected content of backup_label");
    }
    server.tools.control_data(&dir.path)?.recovery_start().context("unexpected output of pg_controldata")
}

/// Describes a recovery whose WAL has ended before the target, which `noun` names. Any other failure in the log is an error.
fn explain_missed_target(log: &str, noun: &str) -> Result<String> {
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

//! The temporary copy of the database, and its private server.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use biha_core::confinement::NewTablespaces;
use biha_core::wal::{RecoveryStart, history};
use biha_core::{Position, history_file_name};
use biha_io::secret_text::SecretText;
use biha_pgdata::{ControlData, paths, tablespaces};
use tempfile::TempDir;

use super::branch::Branch;
use super::records::{Records, Wal};
use crate::conf::{self, STANDBY_LIMITS, setting_line, without_biha};
use crate::files::BrokenLinks;
use crate::host::datadir;
use crate::local_server::LocalServer;
use crate::local_server::control;
use crate::local_server::progress::ProgressMonitor;
use crate::local_server::temporary::confinement::Links;
use crate::local_server::temporary::{PrivateServer, Purpose, RecoveryEnd};
use crate::ops::setup::restore::run_backup_command;
use crate::outcome::{Advice, failed, refused};
use crate::sql::{Login, NoAnswer, Refusal};
use crate::steps::control_file;
use crate::wal::archive::Archive;
use crate::{files, interrupt, ui};

/// How long the private server may make no progress.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Entries of a data directory that the private server must not have, or that are large and useless.
const OMITTED: [&str; 10] = [
    "log",
    "lost+found",
    paths::DIR,
    "pg_replslot",
    "pg_wal",
    "postgresql.auto.conf",
    "postmaster.opts",
    "postmaster.pid",
    "recovery.signal",
    "standby.signal",
];
/// The server uses none of the node's configuration, which could name the node's own directories, or programs that act on the cluster.
const SETTINGS: &str = "\
allow_in_place_tablespaces = on
autovacuum = off
fsync = off
recovery_target_inclusive = off
restore_command = 'false'
";
/// At the fork, the copy of a diverged node has pages from after the fork, and lacks the files that were dropped since.
const MIXED_PAGES: &str = "ignore_invalid_pages = on\nignore_system_indexes = on\n";

pub struct WorkingCopy<'a> {
    branch: &'a Branch,
    server: LocalServer,
    private: Option<PrivateServer>,
    pub records: Records,
    /// The state at the fork comes from a backup, and not from old row versions.
    pub is_exact: bool,
    pub directory: TempDir,
}

impl Drop for WorkingCopy<'_> {
    fn drop(&mut self) {
        // Before its own configuration exists, a PID file can only be that of the original server.
        if self.server.config_file.exists()
            && let Err(error) = control::stop(&self.server, "immediate")
        {
            ui::warn(&format!("could not stop the temporary server: {error:#}"), "");
        }
    }
}

impl<'a> WorkingCopy<'a> {
    fn new(node: &LocalServer, branch: &'a Branch, output: &Path, is_exact: bool) -> Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix(".copy-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(output)?;
        let [pgdata, config_file] = ["data", "postgresql.conf"].map(|name| directory.path().join(name));
        ["data", "wal", "scan"]
            .into_iter()
            .try_for_each(|name| fs::create_dir(directory.path().join(name)))?;
        let server = LocalServer { tools: node.tools.clone(), pgdata, config_file };
        Ok(WorkingCopy { branch, server, private: None, records: Records::default(), is_exact, directory })
    }

    /// Uses a diverged node as its own base backup. Replay from the last common checkpoint restores the pages that were changed before the
    /// fork. The other pages keep their old row versions, and a snapshot at the fork hides the new versions.
    pub fn of_node(node: &LocalServer, branch: &'a Branch, output: &Path) -> Result<Self> {
        let (mut copy, size) = (WorkingCopy::new(node, branch, output, false)?, branch.segment_size);
        let has_segment = |number: &u64| {
            let Ok(name) = copy.file_of(*number) else { return false };
            let header = biha_io::segment_file::header_at(
                &branch.directory.join(name),
                branch.segment_size.start(*number),
            );
            matches!(header, Ok(Some(_)))
        };
        let fork_segment = size.containing(branch.fork.lsn);
        let first = (0..fork_segment).rev().take_while(has_segment).last().unwrap_or(fork_segment);
        ui::say("copying the diverged node");
        let wal = copy.gather_wal(first, |name, to| Ok(fs::copy(branch.directory.join(name), to).is_ok()))?;
        let checkpoint = wal.last_checkpoint(size.start(first), branch.fork.lsn)?.ok_or_else(|| {
            refused("the node no longer has the WAL since the last checkpoint before the fork")
                .hint("Name a base backup with --from-backup.")
        })?;
        copy.records = Records::read(&wal, size.start(first), checkpoint.redo, branch.fork.lsn)?;
        let is_of_database = |name: &str| {
            ["base", "global", "PG_VERSION"].contains(&name) || name.starts_with("pg_") && !name.contains('.')
        };
        for entry in fs::read_dir(&node.pgdata)? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(|name| is_of_database(name) && !OMITTED.contains(&name))
            {
                files::copy_tree(
                    &entry.path(),
                    &copy.server.pgdata.join(entry.file_name()),
                    BrokenLinks::Fail,
                )?;
            }
        }
        if !Branch::find(node, None).is_ok_and(|now| !now.is_saved) {
            return Err(failed("the node was rewound during the copy").hint("Use --from-backup."));
        }
        let timeline = history::timeline_at(&branch.history, checkpoint.redo).unwrap_or(branch.fork.timeline);
        let redo = Position { timeline, lsn: checkpoint.redo };
        control_file::replay_from(&copy.server, checkpoint.location, redo, branch.fork)?;
        copy.forget_lost_commits()?;
        Ok(copy)
    }

    /// Marks the lost transactions as in progress in pg_xact (clog.c), until their commits are replayed. A standby omits from its snapshots
    /// a running transaction that pg_xact shows as committed, so that transaction's rows would be visible at the fork.
    fn forget_lost_commits(&self) -> Result<()> {
        const PAGES_PER_FILE: u32 = 32;
        const XIDS_PER_BYTE: u32 = 4;
        let file_size = PAGES_PER_FILE * self.server.control_data()?.value::<u32>("Database block size")?;
        let mut xids: Vec<u32> = self.records.committed.keys().copied().collect();
        xids.sort_unstable();
        let file_of = |xid: &u32| xid / XIDS_PER_BYTE / file_size;
        for xids in xids.chunk_by(|a, b| file_of(a) == file_of(b)) {
            let path = self.server.pgdata.join(format!("pg_xact/{:04X}", file_of(&xids[0])));
            // The newest pages may never have been written.
            if !path.exists() {
                continue;
            }
            let mut bytes = fs::read(&path)?;
            for xid in xids {
                if let Some(byte) = bytes.get_mut((xid / XIDS_PER_BYTE % file_size) as usize) {
                    *byte &= !(0b11 << (xid % XIDS_PER_BYTE * 2));
                }
            }
            fs::write(path, bytes)?;
        }
        Ok(())
    }

    pub fn of_backup(
        node: &LocalServer,
        branch: &'a Branch,
        output: &Path,
        command: &SecretText,
        restore_command: Option<&SecretText>,
    ) -> Result<Self> {
        if !command.expose().contains("%d") {
            return Err(refused("the backup's command does not specify where to restore")
                .hint("Write %d in place of the data directory."));
        }
        let (mut copy, size) = (WorkingCopy::new(node, branch, output, true)?, branch.segment_size);
        let pgdata = copy.server.pgdata.clone();
        ui::say("restoring the backup");
        run_backup_command(command, &pgdata, None)?;
        let start = copy.check_backup(node)?;
        copy.replace_links(node)?;

        let own = conf::sources(&node.config_file, &node.pgdata)
            .into_iter()
            .rfind(|line| line.name == "restore_command" && !line.value.is_empty());
        let archive = Archive::new(
            restore_command
                .map(SecretText::expose)
                .or(own.as_ref().map(|line| line.value.as_str()))
                .unwrap_or_default(),
            &pgdata,
            &start.segment,
        )?;
        let first = size.number_of(&start.segment).context("the backup has another WAL segment size")?;
        // The backup's own last segment is incomplete, so it is the last choice.
        let copied =
            |server: &Path, name: &str, to: &Path| fs::copy(server.join("pg_wal").join(name), to).is_ok();
        let wal = copy.gather_wal(first, |name, to| {
            Ok(archive.fetch_to(name, to)? || copied(&node.pgdata, name, to) || copied(&pgdata, name, to))
        })?;
        let redo = wal.redo_of(start.checkpoint)?;
        copy.records = Records::read(&wal, redo, redo, branch.fork.lsn)?;
        Ok(copy)
    }

    fn check_backup(&self, node: &LocalServer) -> Result<RecoveryStart> {
        let control =
            self.server.control_data().context("the backup's command has not restored a data directory")?;
        let start = match files::read_text(&self.server.pgdata.join("backup_label"))? {
            Some(label) => RecoveryStart::of_label(&label),
            None => control.recovery_start(),
        };
        let start = start.context("the backup does not show where its recovery begins")?;
        let system = |control: &ControlData| control.value::<u64>("Database system identifier");
        let Branch { history, fork, .. } = self.branch;
        let fault = if system(&control)? != system(&node.control_data()?)? {
            "belongs to another cluster"
        } else if start.checkpoint >= fork.lsn
            || !history::contains(history, Position { timeline: start.timeline, lsn: start.checkpoint })
        {
            "is not from before the failover"
        } else {
            return Ok(start);
        };
        Err(refused(format!("the backup {fault}")).hint("Name another backup with --from-backup."))
    }

    /// Replaces each link by a copy, so that the server writes nowhere else.
    fn replace_links(&self, node: &LocalServer) -> Result<()> {
        let pgdata = &self.server.pgdata;
        ensure!(!pgdata.is_symlink(), "the backup's command must copy the backup, and not link to it");
        let (mut links, own) = (Links::of_copy(pgdata)?, fs::canonicalize(pgdata)?);
        for found in [&mut links.symbolic, &mut links.hard] {
            found.retain(|link| !OMITTED.iter().any(|name| link.starts_with(own.join(name))));
        }
        links.refuse_shared(Some(&node.pgdata))?;
        links.symbolic.iter().chain(&links.hard).try_for_each(|link| links.replace_by_copy(link))
    }

    fn file_of(&self, number: u64) -> Result<String> {
        history::file_of(&self.branch.history, number, self.branch.segment_size)
            .context("the timeline history is empty")
    }

    /// Collects all segments from `first` on, so that they can be examined before they are replayed. `fetch` copies a common segment.
    fn gather_wal(&self, first: u64, fetch: impl Fn(&str, &Path) -> Result<bool>) -> Result<Wal> {
        let Branch { directory: lost, segment_size: size, fork, history, .. } = self.branch;
        let [wal, scan] = ["wal", "scan"].map(|name| self.directory.path().join(name));
        for name in history
            .iter()
            .map(|entry| history_file_name(entry.timeline))
            .filter(|name| lost.join(name).exists())
        {
            fs::copy(lost.join(&name), wal.join(name))?;
        }
        for number in first.. {
            let name = self.file_of(number)?;
            let (to, is_common) = (wal.join(&name), number < size.containing(fork.lsn));
            if !is_common
                && biha_io::segment_file::header_at(&lost.join(&name), size.start(number))?.is_some()
            {
                fs::copy(lost.join(&name), &to)?;
            } else if number > size.containing(fork.lsn) {
                break;
            } else if !is_common || !fetch(&name, &to)? {
                return Err(refused(format!("WAL file {name} is missing"))
                    .hint("Name the archive with --restore-command, or use a later backup."));
            }
            fs::hard_link(to, scan.join(size.file_name(1, number)))?;
            interrupt::check()?;
        }
        Ok(Wal { tools: self.server.tools.clone(), directory: scan })
    }

    /// Starts a standby, and waits until it has paused at the fork.
    pub fn start_at_fork(&mut self, libraries: &str, user: &str) -> Result<Login> {
        self.configure(libraries)?;
        let target = [format!("recovery_target_lsn={}", self.branch.fork.lsn)];
        let purpose = Purpose::Replay { tablespaces: NewTablespaces::Relocated, settings: &target };
        let private = self.private.insert(PrivateServer::start(&self.server, TIMEOUT, purpose)?);
        let login = Login { dbname: "biha_db".to_owned(), ..private.login(user)? };
        let mut progress = ProgressMonitor::new(&self.server.pgdata, TIMEOUT);
        loop {
            match login.connect().and_then(|mut client| {
                Ok(client.query_one("SELECT pg_get_wal_replay_pause_state() = 'paused'", &[])?.get(0))
            }) {
                Ok(true) => return Ok(login),
                Ok(false) => interrupt::pause(POLL_INTERVAL)?,
                Err(error) if NoAnswer::refusals(&error).iter().any(Refusal::is_denial) => {
                    return Err(failed(format!("{error:#}")).hint("Name a superuser with -U."));
                }
                Err(_) if datadir::running(&self.server.pgdata)?.is_some() && progress.poll()? => {}
                Err(error) => bail!(
                    "the recovery to the fork has failed: {error:#}\nThe server's log says:\n{}",
                    private.log_tail()
                ),
            }
        }
    }

    fn configure(&self, libraries: &str) -> Result<()> {
        let pgdata = &self.server.pgdata;
        for path in OMITTED.map(|name| pgdata.join(name)) {
            files::remove_tree(&path)?;
        }
        fs::set_permissions(pgdata, Permissions::from_mode(0o700))?;
        fs::rename(self.directory.path().join("wal"), pgdata.join("pg_wal"))?;
        fs::create_dir(pgdata.join("pg_replslot"))?;
        fs::write(pgdata.join("recovery.signal"), "")?;
        let mut text = format!(
            "{SETTINGS}{}recovery_target_timeline = {}\n",
            if self.is_exact { "" } else { MIXED_PAGES },
            self.branch.timeline
        );
        text += &setting_line("shared_preload_libraries", &without_biha(libraries));
        let control = self.server.control_data()?;
        for ((name, setting), in_wal) in STANDBY_LIMITS.into_iter().zip(self.records.limits) {
            text += &format!("{setting} = {}\n", in_wal.max(control.value(&format!("{name} setting"))?));
        }
        Ok(fs::write(&self.server.config_file, text)?)
    }

    /// Replays the lost WAL, and promotes the server.
    pub fn start_at_end(&mut self, user: &str) -> Result<Login> {
        self.private.take().map_or(Ok(()), PrivateServer::stop)?;
        // With a target, PostgreSQL fails unless it reaches the last record.
        let (target, is_included) = self.records.stop.map_or((self.records.last, true), |stop| (stop, false));
        let settings = [
            format!("recovery_target_lsn={target}"),
            format!("recovery_target_inclusive={is_included}"),
            "recovery_target_action=promote".to_owned(),
            "ignore_system_indexes=off".to_owned(),
        ];
        match PrivateServer::recover(&self.server, TIMEOUT, NewTablespaces::Relocated, &settings)? {
            RecoveryEnd::Promoted(private) => {
                Ok(Login { dbname: "biha_db".to_owned(), ..self.private.insert(private).login(user)? })
            }
            RecoveryEnd::Exited(log) => {
                bail!("the replay of the lost WAL has failed; the server's log says:\n{log}")
            }
        }
    }
}

/// The directories of the tablespaces outside of a data directory.
pub fn tablespaces(pgdata: &Path) -> Vec<PathBuf> {
    tablespaces::readable(pgdata).filter(|path| path.is_symlink()).flat_map(fs::canonicalize).collect()
}

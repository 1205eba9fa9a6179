//! The first stage of a restore: the backup's command fills the data directory.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use biha_core::Diagnostic;
use biha_io::archive_command::{expand, private_environment};
use biha_io::secret_text::SecretText;

use super::Restoration;
use crate::checks::Findings;
use crate::directory_state::DirectoryState;
use crate::hint::{self};
use crate::host::datadir::{Content, DataDir};
use crate::host::pid_file;
use crate::host::tools::{self, Show, Tools};
use crate::local_server::temporary::confinement::{ChangeTime, Links};
use crate::local_server::{LocalServer, debian};
use crate::ops::setup::receipt::Receipt;
use crate::ops::setup::shared;
use crate::outcome::{Advice, refused};
use crate::steps;
use crate::steps::restore_mark::Mark;
use crate::undo::Undo;
use crate::wal::archive::private_directory;
use crate::wal::target::Target;
use crate::wal::target_time::TimeSettings;
use crate::{files, report, ui};

impl Restoration<'_> {
    /// Checks the directory. This changes no file, but stops a private server that an interrupted run has left.
    ///
    /// Returns the mark if an earlier run of the same restore can be resumed.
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
            if !crate::local_server::is_unused_debian_cluster(&dir, &server.tools)? {
                shared::new_directory(&mut findings, &dir);
            }
            return findings.report().map(|()| None);
        };
        if mark.promotion.is_some() {
            return Err(refused(format!("\"{path}\" holds a standby whose promotion is unfinished"))
                .hint("Repeat the promotion, or name another directory."));
        }
        if dir.running.is_some() {
            return Err(
                refused(format!("a server runs in \"{path}\"")).hint("Stop it, or name another directory.")
            );
        }
        if self.is_same_restore(&mark, &server) {
            return Ok(Some(*mark));
        }
        // An unfinished copy of another restore is replaced, but a recovered server may already be in use.
        if mark.begun && !dir.recovery {
            return Err(refused(format!(
                "\"{path}\" holds a server that was restored by another command, or up to another target"
            ))
            .hint("Delete it, or name another directory."));
        }
        Ok(None)
    }

    fn is_same_restore(&self, mark: &Mark, copy: &LocalServer) -> bool {
        let is_same_timeline = match (mark.timeline, self.recovery.target_timeline) {
            (Some(begun), Some(wanted)) => begun == wanted,
            _ => true,
        };
        // The mark has the moment that a time has meant for the earlier run. "today" may mean another one now.
        let resolve =
            |target: Target| target.resolved(&copy.tools, TimeSettings::of_copy(copy).ok()?.as_ref()).ok();
        let is_same_target = || {
            let given = self.recovery.target();
            mark.target == given || mark.target.is_some() && mark.target == given.and_then(resolve)
        };
        mark.command == self.command().expose() && is_same_timeline && is_same_target()
    }

    pub(super) fn check_options(&self, tools: &Tools) -> Result<()> {
        if !self.command().expose().contains("%d") {
            return Err(refused("the backup's command does not specify where to restore").hint(
                "Write %d in place of the data directory: --from-backup 'barman restore \
                 --get-wal pg latest %d'",
            ));
        }
        self.recovery.target().map_or(Ok(()), |target| target.check(tools))
    }

    /// Runs the backup's command, unless an earlier run has already filled the directory.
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
        self.check_options(&server.tools)?;
        let mut target = self.recovery.target();
        // Otherwise the time is resolved later, when the backup's settings are known.
        if self.command().expose().contains("%t") {
            target = target.map(|target| target.resolved(&server.tools, None)).transpose()?;
        }
        let mut undo = Undo::default();
        clear_directory(&dir, &path, &mut undo)?;
        let tablespaces = self.fill(&path, target.as_ref(), undo)?;
        Receipt::remove(&path)?;
        let mark =
            Mark { command: self.command().expose().to_owned(), target, tablespaces, ..Mark::default() };
        mark.write(&path)?;
        Ok(mark)
    }

    /// Runs the backup's command, and makes the result a directory that PostgreSQL accepts. `undo` runs after a failure. Returns the
    /// [`Mark::tablespaces`].
    fn fill(&self, path: &Path, target: Option<&Target>, mut undo: Undo) -> Result<Vec<PathBuf>> {
        let was_missing = !path.exists();
        let filled = path.to_owned();
        // Links may lead to the tablespaces of another server, so what they lead to is left alone.
        undo.push(format!("empty \"{}\"", path.display()), move || files::empty(&filled, was_missing));
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let began = ChangeTime::now(path)?;
        ui::say(&format!("restoring the backup into \"{}\"", path.display()));
        run_backup_command(&self.command(), path, target)?;
        let dir = DataDir::probe(path)?;
        if !matches!(dir.content, Content::Cluster(_)) {
            bail!(
                "the backup's command has ended, but \"{}\" is not a PostgreSQL data directory",
                path.display()
            );
        }
        self.replace_foreign_links(path, began)?;
        pid_file::remove_from_copy(path)?;
        if !matches!(dir.mode, 0o700 | 0o750) {
            fs::set_permissions(path, Permissions::from_mode(0o700))?;
        }
        undo.disarm();
        report::record_change();
        let links = biha_io::files::entries(&path.join("pg_tblspc"))?;
        let locations = links.iter().flat_map(|link| fs::read_link(path.join("pg_tblspc").join(link)));
        let prefix = format!("{}.", path.display());
        Ok(locations
            .filter(|location| location.to_str().is_some_and(|text| text.starts_with(&prefix)))
            .filter(|location| !began.finds_older_file(location))
            .collect())
    }

    /// What the backup's command has linked, and not written, belongs to the backup or to another server.
    fn replace_foreign_links(&self, path: &Path, began: ChangeTime) -> Result<()> {
        let links = Links::of_copy(path)?;
        links.refuse_shared(None)?;
        for link in links.symbolic.iter().filter(|link| began.finds_older_file(link)) {
            if self.purpose.is_beside_members() {
                ui::say(&format!("replacing the link \"{}\" by a copy", link.display()));
                links.replace_by_copy(link)?;
            } else if link.is_dir() {
                self.confirm_risk(
                    &format!(
                        "the recovery will change the files in \"{}\", which the backup's command has not written",
                        fs::canonicalize(link)?.display()
                    ),
                    Diagnostic::new("nothing was changed").hint("Let the backup's command copy that directory too, and correct the link."),
                )?;
            }
        }
        for link in &links.hard {
            links.replace_by_copy(link)?;
        }
        Ok(())
    }
}

/// Removes what [`Restoration::check_directory`] has accepted: the leftovers of an earlier run, or an unused server of Debian's packages.
fn clear_directory(dir: &DataDir, path: &Path, undo: &mut Undo) -> Result<()> {
    if let Some(mark) = Mark::read(path)? {
        ui::say(&format!(
            "deleting the copy in \"{}\", which an earlier run has restored for another command or target",
            path.display()
        ));
        report::record_change();
        mark.tablespaces.iter().try_for_each(|location| files::remove_tree(location))?;
        files::empty(path, false)?;
    } else if dir.content == Content::Unfinished {
        report::record_change();
        steps::wipe(path, false)?;
    } else if matches!(dir.content, Content::Cluster(_)) {
        debian::set_aside(path, undo)?;
    }
    Ok(())
}

/// Runs the command of `--from-backup`, which fills this directory. With the target, the tool can choose a backup that precedes it.
pub fn run_backup_command(command: &SecretText, directory: &Path, target: Option<&Target>) -> Result<()> {
    let directory = hint::quoted(directory);
    let target = target.map(|target| hint::quoted(target.point.text()));
    let mut values = vec![('d', directory.as_str())];
    values.extend(target.as_deref().map(|target| ('t', target)));
    let text = expand(command.expose(), &values);
    let private = private_directory()?;
    let mut shell = Command::new("sh");
    shell.envs(private_environment(private.path()));
    tools::run(shell.args(["-c", &text]).stdin(Stdio::null()), Show::All)
        .context("the backup's command has failed")?;
    Ok(())
}

//! Steps that write files.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use biha_core::{HardState, Incarnation, Mode, image};
use biha_pgdata::{Action, Procedure, paths, tablespaces};

use super::restore_mark::Mark;
use super::{Work, staging};
use crate::checks::Findings;
use crate::checks::configuration::hba;
use crate::conf::{
    BIHA_CONF_FILE, CLUSTER_CONF_FILE, HBA_COPY_FILE, MANAGED, clean_auto_conf, hba_block, insert_hba,
    insert_include, is_per_node, setting_line,
};
use crate::host::datadir::{self, UNFINISHED};
use crate::host::tools::{Show, run};
use crate::outcome::{Advice, failed, refused};
use crate::sql::superuser_session;
use crate::{certs, files, report, ui};

pub(super) const SECRET: u32 = 0o600;

/// Settings that a restore, or a life as a standby, leaves in postgresql.auto.conf, where they would win over biha's.
const ONLY_BEFORE_BIHA: [&str; 10] = [
    "restore_command",
    "wal_retrieve_retry_interval",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_inclusive",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
];

impl Work {
    pub(super) fn clear_unfinished(&mut self) -> Result<()> {
        crate::local_server::control::stop(&self.server, "immediate")?;
        wipe(&self.server.pgdata, false)
    }

    pub(super) fn initdb(&mut self, args: &[String]) -> Result<()> {
        self.will_fill_directory();
        self.fill_directory(self.server.tools.command_in_locale("initdb").args(args), Show::Failure)?;
        if self.server.has_external_config() {
            // The server reads its configuration elsewhere.
            for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
                fs::remove_file(self.file(name))?;
            }
        }
        mark_unfinished(&self.server.pgdata)
    }

    /// Runs initdb or pg_basebackup. Both obey their last -D.
    pub(super) fn fill_directory(&self, program: &mut Command, show: Show) -> Result<()> {
        if !self.by_run {
            return run(program, show).map(drop);
        }
        run(program.arg("-D").arg(staging::begin(&self.server.pgdata)?), show)?;
        staging::move_in(&self.server.pgdata)
    }

    /// Everything that comes into the data directory from now on is removed if a later step fails.
    pub(super) fn will_fill_directory(&mut self) {
        let pgdata = self.server.pgdata.clone();
        let missing = !pgdata.exists();
        self.undo.push(format!("empty \"{}\"", pgdata.display()), move || wipe(&pgdata, missing));
    }

    /// Removes the mark of an unfinished directory before the node is started. If bihactl were killed during the
    /// start and left the mark, a later run would empty the directory of a running node. If the start fails the mark
    /// is put back, in case that the removal of the files is interrupted.
    pub(super) fn unmark(&mut self) -> Result<()> {
        if remove_mark(&self.server.pgdata)? {
            let pgdata = self.server.pgdata.clone();
            let what = format!("mark \"{}\" as unfinished", pgdata.display());
            self.undo.push(what, move || mark_unfinished(&pgdata));
        }
        if let Some(mark) = Mark::read(&self.server.pgdata)? {
            Mark::remove(&self.server.pgdata)?;
            let pgdata = self.server.pgdata.clone();
            self.undo.push("mark the restored copy", move || mark.write(&pgdata));
        }
        Ok(())
    }

    pub(super) fn remove_copied(&mut self) -> Result<()> {
        let pgdata = self.server.pgdata.clone();
        remove_biha_of_source(&pgdata)?;
        for name in Procedure::Add.present(Action::Remove, &pgdata)? {
            let path = pgdata.join(name);
            files::remove_tree(&path)?;
        }
        if !self.server.config_file.exists() {
            self.make_config_files()?;
        }
        // The copied postgresql.conf includes the file that was just removed.
        files::replace(&pgdata.join(BIHA_CONF_FILE), self.conf.text().as_bytes(), SECRET)?;
        // An error in the configuration is left to `check_config`, which keeps the copy.
        if let Some(logs) = self.setting("log_directory").ok().and_then(|name| own_directory(&pgdata, &name))
        {
            files::empty(&logs, false)?;
        }
        Ok(())
    }

    /// The copied server keeps its configuration outside of its data directory: this node gets its own, inside.
    fn make_config_files(&self) -> Result<()> {
        files::replace(&self.server.config_file, b"", SECRET)?;
        let hba = self.file("pg_hba.conf");
        if !hba.exists() {
            files::replace(&hba, b"local   all   all   peer\n", SECRET)?;
        }
        let ident = self.file("pg_ident.conf");
        if !ident.exists() {
            files::replace(&ident, b"", SECRET)?;
        }
        Ok(())
    }

    pub(super) fn write_identity(&mut self) -> Result<()> {
        let directory = self.file(paths::DIR);
        if !directory.exists() {
            make_private_directory(&directory)?;
            let path = directory.clone();
            self.undo.push(format!("remove \"{}\"", path.display()), move || files::empty(&path, true));
        }
        if !self.file(paths::SECRET_FILES).exists() {
            let parent = self.file(paths::SECRETS_PARENT);
            make_private_directory(&parent)?;
            make_private_directory(&self.file(paths::SECRET_FILES))?;
            self.undo.push(format!("remove \"{}\"", parent.display()), move || files::empty(&parent, true));
        }
        // The server would move such a file over the new one.
        for secret in paths::ALL_SECRETS {
            files::remove_file(&self.server.pgdata.join(paths::former_place(secret)))?;
        }
        let node = self.node.id;
        let secrets = self.secrets.clone();
        let control = datadir::control(&self.server.tools, &self.server.pgdata)?;
        let mut state = HardState::new(secrets.cluster, control.system_identifier, node);
        state.incarnation = first_incarnation();
        let certificate = certs::node(&secrets.authority, secrets.cluster, node)?;
        let pgpass = biha_io::passfile::for_member(&secrets.password);
        let config = self.config_image()?;
        self.mark_referee()?;
        for (name, content) in [
            (paths::CA, secrets.authority.certificate.as_bytes()),
            (paths::CA_KEY, secrets.authority.key.as_bytes()),
            (paths::CERTIFICATE, certificate.certificate.as_bytes()),
            (paths::KEY, certificate.key.as_bytes()),
            (paths::PASSFILE, pgpass.as_bytes()),
            (paths::STATE, &image::encode_state(&state)?),
            // This file comes last, because with it the directory counts as a node's.
            (paths::CONF, &config),
        ] {
            files::edit(&self.file(name), content, SECRET, &mut self.undo)?;
        }
        Ok(())
    }

    /// Marks a referee's directory, and notes where its WAL begins if it receives any: where the leader is now. The
    /// leader keeps the WAL from there on by the node's slot.
    fn mark_referee(&mut self) -> Result<()> {
        let mark = match self.node.mode {
            Mode::Regular => return Ok(()),
            Mode::Referee => "",
            Mode::RefereeWithWal => "with WAL\n",
        };
        files::edit(&self.file(paths::REFEREE), mark.as_bytes(), SECRET, &mut self.undo)?;
        if self.node.mode == Mode::Referee {
            return Ok(());
        }
        let leader = self.leader.clone().context("no connection to the leader")?;
        let now = leader.run(|client| {
            client.query_one(
                "SELECT ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::bigint || ' ' || lsn
                 FROM pg_current_wal_flush_lsn() AS lsn",
                &[],
            )
        })?;
        let wal = self.file(paths::RECEIVED_WAL);
        make_private_directory(&wal)?;
        let text = format!("{}\n", now.get::<_, &str>(0));
        files::edit(&wal.join("start"), text.as_bytes(), SECRET, &mut self.undo)
    }

    fn config_image(&mut self) -> Result<Vec<u8>> {
        match &self.config {
            Some(config) => Ok(image::encode_config(config)?),
            None => self.fetch_config(),
        }
    }

    pub(super) fn write_biha_conf(&mut self) -> Result<()> {
        files::edit(&self.file(BIHA_CONF_FILE), self.conf.text().as_bytes(), SECRET, &mut self.undo)
    }

    pub(super) fn clean_auto_conf(&mut self) -> Result<()> {
        let path = self.file("postgresql.auto.conf");
        let Some(text) = files::read(&path)? else { return Ok(()) };
        let mut names = self.conf.names();
        names.extend(MANAGED);
        names.extend(ONLY_BEFORE_BIHA);
        // "bihactl settings" sets a node's site in this file, and a copy may be at another site.
        names.extend(self.is_copy().then_some("biha.site"));
        // With an empty value "bihactl clone" hides the original's command in other files.
        if clean_auto_conf(&text, &["restore_command"]).1.iter().all(|(_, value)| value.is_empty()) {
            names.retain(|name| *name != "restore_command");
        }
        let (kept, removed) = clean_auto_conf(&text, &names);
        if removed.is_empty() {
            return Ok(());
        }
        for (name, value) in &removed {
            let moves = match name.as_str() {
                // biha has to overrule this setting at times.
                "restore_command" => !value.is_empty(),
                // Logical decoding must remain possible when this node leads.
                "wal_level" => value.eq_ignore_ascii_case("logical"),
                // A copy runs with the values that are in effect on its source.
                _ => self.is_copy() && self.conf.get(name).is_some() && !is_per_node(name),
            };
            if moves {
                self.conf.set(name, &self.conf.reconcile(name, value));
                self.write_biha_conf()?;
            }
            // A primary that runs until its restart would otherwise stop waiting for its standbys at a reload.
            let keeps_running = self.leader.is_none() && self.private.borrow().is_none();
            if name == "synchronous_standby_names" && !value.is_empty() && keeps_running {
                self.append_to_config_file(&setting_line(name, value))?;
            }
        }
        if self.keep_copies {
            let copy = files::free_name(&self.file("postgresql.auto.conf.before-biha"));
            files::edit(&copy, &text, SECRET, &mut self.undo)?;
            let names: Vec<_> = removed.into_iter().map(|(name, _)| name).collect();
            ui::say(&format!(
                "removed settings: {}; a copy of the file as it was is in \"{}\"",
                names.join(", "),
                copy.display()
            ));
        }
        files::edit(&path, &kept, SECRET, &mut self.undo)
    }

    fn append_to_config_file(&mut self, line: &str) -> Result<()> {
        let path = self.server.config_file.clone();
        let text = files::read(&path)?.with_context(|| format!("\"{}\" does not exist", path.display()))?;
        // The last line may lack its end.
        files::edit(&path, &[&text, b"\n".as_slice(), line.as_bytes()].concat(), SECRET, &mut self.undo)
    }

    /// Checks pg_hba.conf for mistakes with which the node would not start. A running server was asked before. A
    /// server that was started for bihactl alone has another pg_hba.conf, and is made to read the real one here.
    pub(super) fn check_hba(&mut self) -> Result<()> {
        let private = self.private.borrow();
        let (Some(server), Some(file)) =
            (private.as_ref(), self.hba_file.as_ref().filter(|file| file.exists()))
        else {
            return Ok(());
        };
        let login = server.login(&self.superuser.user)?;
        let mut session = superuser_session(&login).with_context(|| {
            format!("could not log in as \"{}\": name a superuser with --username", login.user)
        })?;
        let mut findings = Findings::default();
        hba(&mut findings, file, &server.hba_mistakes(&mut session)?);
        findings.report()
    }

    pub(super) fn insert_hba(&mut self) -> Result<()> {
        // "bihactl run" combines any other file with the members' rules at each start.
        let path = if self.by_run { self.file("pg_hba.conf") } else { self.hba_file()? };
        let text = files::read(&path)?.unwrap_or_default();
        files::edit(&path, &insert_hba(&text), SECRET, &mut self.undo)?;
        files::edit(&self.file(HBA_COPY_FILE), hba_block().as_bytes(), SECRET, &mut self.undo)
    }

    pub(super) fn hba_file(&mut self) -> Result<PathBuf> {
        if self.hba_file.is_none() {
            self.hba_file = Some(self.rule_file("hba_file", "pg_hba.conf")?);
        }
        self.hba_file.clone().context("pg_hba.conf is not known")
    }

    /// The file that a setting names. A copy is completed even if PostgreSQL refuses its configuration, as it does if this host lacks a
    /// locale, so that the operator has only that error to correct.
    pub(super) fn rule_file(&self, setting: &str, default: &str) -> Result<PathBuf> {
        match self.setting(setting) {
            Err(_) if self.is_copy() => {
                let line = self.server.sources().into_iter().rfind(|line| line.name == setting);
                Ok(self.file(line.as_ref().map_or(default, |line| &line.value)))
            }
            name => Ok(self.file(&name?)),
        }
    }

    pub(super) fn insert_include(&mut self) -> Result<()> {
        let path = self.server.config_file.clone();
        let text = files::read(&path)?.with_context(|| format!("\"{}\" does not exist", path.display()))?;
        let text = insert_include(&text, &self.server.include_path(BIHA_CONF_FILE));
        files::edit(&path, &text, SECRET, &mut self.undo)
    }

    pub(super) fn standby_signal(&mut self) -> Result<()> {
        files::edit(&self.file("standby.signal"), b"", SECRET, &mut self.undo)
    }

    /// Checks the settings that the server would read, because a file that is included elsewhere may overrule them.
    pub(super) fn check_config(&mut self) -> Result<()> {
        let pgdata = fs::canonicalize(&self.server.pgdata)?;
        let hba = self.hba_file()?;
        let is_path = |text: &str, path: &Path| {
            fs::canonicalize(self.server.pgdata.join(text)).ok() == fs::canonicalize(path).ok()
        };
        if !is_path(&self.setting("data_directory")?, &pgdata) || !is_path(&self.setting("hba_file")?, &hba) {
            let file = self.server.config_file.display();
            return Err(refused(format!(
                "\"{file}\" names a data_directory or hba_file that is not this server's"
            ))
            .hint(
                "Remove it from the configuration that was copied from the leader, or give this node \
                 its own with --config-file.",
            ));
        }
        let parameters = files::read_text(&self.file(CLUSTER_CONF_FILE))?.unwrap_or_default();
        let conf = self.conf.with_cluster_parameters(&parameters);
        for name in ["port", "shared_preload_libraries", "biha.id", "biha.port"] {
            let (found, wanted) = (self.setting(name)?, conf.get(name).unwrap_or_default());
            if found != wanted {
                let line = setting_line(name, &found);
                bail!(
                    "with the configuration files the server would have {}, but it must be '{wanted}'",
                    line.trim_end()
                );
            }
        }
        Ok(())
    }

    pub(super) fn commit(&mut self) -> Result<()> {
        if !self.by_run {
            remove_mark(&self.server.pgdata)?;
        }
        Mark::remove(&self.server.pgdata)?;
        self.undo.disarm();
        report::record_change();
        Ok(())
    }
}

fn mark_unfinished(pgdata: &Path) -> Result<()> {
    if staging::is_unfinished(pgdata) && pgdata.join(UNFINISHED).exists() {
        return Ok(());
    }
    make_private_directory(&pgdata.join(paths::DIR))?;
    files::replace(&pgdata.join(UNFINISHED), b"", SECRET)
}

/// Removes biha's files from a copy, because they belong to another node. The mark is written first, so that the
/// directory never looks like a server that is in use.
fn remove_biha_of_source(pgdata: &Path) -> Result<()> {
    mark_unfinished(pgdata)?;
    empty_but_mark(pgdata)
}

fn empty_but_mark(pgdata: &Path) -> Result<()> {
    files::empty_but(
        &pgdata.join(paths::DIR),
        Path::new(UNFINISHED).file_name().and_then(|name| name.to_str()),
    )
}

/// Removes the mark of an unfinished directory. Gives whether it was there.
fn remove_mark(pgdata: &Path) -> Result<bool> {
    let mark = pgdata.join(UNFINISHED);
    if !mark.exists() {
        return Ok(false);
    }
    fs::remove_file(&mark)?;
    files::sync_directory(&pgdata.join(paths::DIR))?;
    Ok(true)
}

fn make_private_directory(path: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o700))?;
    Ok(files::sync_parent(path)?)
}

/// A directory that a setting names, if it is there and inside the data directory: ".." and links may lead to another
/// server's.
fn own_directory(pgdata: &Path, name: &str) -> Option<PathBuf> {
    let directory = fs::canonicalize(pgdata.join(name)).ok()?;
    let pgdata = fs::canonicalize(pgdata).ok()?;
    (directory != pgdata && directory.starts_with(&pgdata)).then_some(directory)
}

/// Empties a data directory that this or an unfinished bihactl filled, with the tablespaces and the WAL
/// directory that it links to.
pub fn wipe(pgdata: &Path, itself: bool) -> Result<()> {
    if datadir::running(pgdata)?.is_some() {
        return Err(failed("its server still runs")
            .hint("When it has ended, repeat the command: it empties the directory first."));
    }
    let mut links = Vec::new();
    for directory in [pgdata, &pgdata.join(staging::STAGE)] {
        links.push(directory.join("pg_wal"));
        links.extend(tablespaces::readable(directory));
    }
    for link in links.iter().filter(|link| link.is_symlink() && link.exists()) {
        files::empty(&fs::canonicalize(link)?, false)?;
    }
    // The mark is removed last, so that a later run can finish this if it is interrupted.
    files::empty_but(pgdata, Some(paths::DIR))?;
    empty_but_mark(pgdata)?;
    files::empty(pgdata, itself)
}

/// An incarnation that is higher than any of a former node with this number, which other nodes may remember.
fn first_incarnation() -> Incarnation {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Incarnation::first(since.map_or(0, |time| time.as_secs()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::host::datadir::Content;

    #[test]
    fn wiping_reaches_tablespaces() {
        let dir = tempfile::tempdir().expect("directory");
        let (pgdata, space) = (dir.path().join("d"), dir.path().join("t"));
        fs::create_dir_all(pgdata.join("pg_tblspc")).expect("made");
        fs::create_dir_all(space.join("PG_15")).expect("made");
        symlink(&space, pgdata.join("pg_tblspc/1")).expect("link");
        wipe(&pgdata, true).expect("wiped");
        assert!(!pgdata.exists());
        assert_eq!(fs::read_dir(&space).expect("kept").count(), 0);
    }

    #[test]
    fn of_the_source_the_copy_keeps_nothing_but_is_marked() {
        let dir = tempfile::tempdir().expect("directory");
        let own = dir.path().join("pg_biha");
        fs::create_dir_all(own.join("lost")).expect("made");
        fs::write(own.join("biha.conf"), "the leader's").expect("written");
        remove_biha_of_source(dir.path()).expect("forgotten");
        assert!(dir.path().join(UNFINISHED).exists());
        assert_eq!(fs::read_dir(&own).expect("there").count(), 1);
    }

    #[test]
    fn what_is_left_of_a_wipe_is_known_as_unfinished() {
        let dir = tempfile::tempdir().expect("directory");
        let pgdata = dir.path().join("d");
        fs::create_dir_all(pgdata.join("base/1")).expect("made");
        mark_unfinished(&pgdata).expect("marked");
        let marked = || datadir::DataDir::probe(&pgdata).expect("probe").content == Content::Unfinished;

        let _server = crate::host::pid_file::tests::Occupant::start(&pgdata, "postgres");
        assert!(wipe(&pgdata, true).is_err() && marked() && pgdata.join("base/1").exists(), "it runs");
        fs::remove_file(pgdata.join("postmaster.pid")).expect("removed");

        files::empty_but(&pgdata, Some("pg_biha")).expect("emptied");
        assert!(marked() && !pgdata.join("base").exists(), "all else goes before");
        wipe(&pgdata, true).expect("wiped");
        assert!(!pgdata.exists());
    }

    #[test]
    fn what_leads_out_of_the_data_directory_is_not_its_own() {
        let dir = tempfile::tempdir().expect("directory");
        let base = fs::canonicalize(dir.path()).expect("there");
        let pgdata = base.join("d");
        for name in ["d/log", "d2", "pg_log"] {
            fs::create_dir_all(base.join(name)).expect("made");
        }
        symlink(base.join("pg_log"), pgdata.join("out")).expect("link");
        symlink(&pgdata, base.join("link")).expect("link");
        let own = |name: &str| own_directory(&pgdata, name);
        assert_eq!(own("log"), Some(pgdata.join("log")));
        assert_eq!(own("../d/log"), Some(pgdata.join("log")));
        assert_eq!(own_directory(&base.join("link"), "log"), Some(pgdata.join("log")));
        let other = base.join("pg_log").display().to_string();
        for name in ["../pg_log", "log/../../pg_log", &other, "out", "../d2", ".", "log/..", "missing"] {
            assert_eq!(own(name), None, "{name}");
        }
    }
}

//! Removes biha from the files of a stopped server, or of a copy of a member.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::NodeId;
use biha_pgdata::{Action, Procedure, paths};

use crate::conf::{
    BIHA_CONF_FILE, BihaConf, CLUSTER_CONF_FILE, insert_include, items, keep_setting, remove_hba,
    remove_include,
};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::undo::Undo;
use crate::{files, interrupt, ui};

/// Where the files of a server that left biha are kept.
pub const KEPT_DIRECTORY: &str = paths::REMOVED_NODE;

/// The directory into which the last removal has moved biha's files, which have the same names there.
pub fn kept_files(dir: &DataDir) -> Option<PathBuf> {
    let later = (1..).map(|number| dir.file(&format!("{KEPT_DIRECTORY}.{number}")));
    std::iter::once(dir.file(KEPT_DIRECTORY)).chain(later).take_while(|path| path.exists()).last()
}

/// A server that biha is taken out of.
pub struct Leaving {
    pub dir: DataDir,
    pub server: LocalServer,
    pub hba_file: PathBuf,
    /// Will the server start as a primary?
    pub writable: bool,
}

/// A setting that the server keeps without biha.
struct Kept {
    name: String,
    /// Its value, as it is written in the file.
    value: String,
    /// Its value, as PostgreSQL shows it.
    effect: String,
}

/// Removes biha from a copy of a member. The copy is not in use yet, so the member's state in it is deleted.
pub fn out_of_copy(
    procedure: Procedure,
    dir: &DataDir,
    server: &LocalServer,
    hba_file: PathBuf,
) -> Result<()> {
    files::empty(&keeping_files(procedure, dir, server, hba_file)?, true)
}

/// After an interrupted conversion or removal, postgresql.conf may lack the settings that only biha's file has. The next removal keeps those
/// settings only if that file is in force.
pub fn include_again(dir: &DataDir, server: &LocalServer) -> Result<()> {
    let text = files::read(&server.config_file)?.unwrap_or_default();
    if remove_include(&text) != text || !dir.file(BIHA_CONF_FILE).exists() {
        return Ok(());
    }
    let mut undo = Undo::default();
    files::edit(
        &server.config_file,
        &insert_include(&text, &server.include_path(BIHA_CONF_FILE)),
        0o600,
        &mut undo,
    )?;
    undo.disarm();
    Ok(())
}

/// Removes biha from a stopped server, and returns the directory that has biha's files.
pub fn keeping_files(
    procedure: Procedure,
    dir: &DataDir,
    server: &LocalServer,
    hba_file: PathBuf,
) -> Result<PathBuf> {
    let aside = files::free_name(&dir.file(KEPT_DIRECTORY));
    let leaving = Leaving { dir: dir.clone(), server: server.clone(), hba_file, writable: true };
    let mut undo = Undo::default();
    leaving.keep_unread_parameters(&mut undo)?;
    leaving.edit(procedure, &aside, &mut undo)?;
    undo.disarm();
    Ok(aside)
}

impl Leaving {
    /// Removes biha from the configuration files, and moves its own files into the directory `aside`.
    pub fn edit(&self, procedure: Procedure, aside: &Path, undo: &mut Undo) -> Result<()> {
        self.edit_config(undo)?;
        if let Some(text) = files::read(&self.hba_file)? {
            files::edit(&self.hba_file, &remove_hba(&text), 0o600, undo)?;
        }
        put_aside(procedure, &self.dir, aside, undo)
    }

    /// A postgresql.conf that was not part of the backup does not include the cluster parameters. The recovery needs their limits,
    /// and the first start their `archive_mode`.
    fn keep_unread_parameters(&self, undo: &mut Undo) -> Result<()> {
        let file = &self.server.config_file;
        let text = files::read(file)?.unwrap_or_default();
        if remove_include(&text) != text {
            return Ok(());
        }
        let parameters =
            BihaConf::parse(&files::read_text(&self.dir.file(CLUSTER_CONF_FILE))?.unwrap_or_default());
        let text = parameters
            .without_biha()
            .iter()
            .fold(text, |text, (name, value)| keep_setting(&text, name, value));
        files::edit(file, &text, 0o600, undo)
    }

    /// Removes the include of biha's settings. Settings that the server needs to start as before are written to
    /// postgresql.conf, unless another file makes them.
    fn edit_config(&self, undo: &mut Undo) -> Result<()> {
        let before = self.kept()?;
        let file = &self.server.config_file;
        let mut text = remove_include(&files::read(file)?.unwrap_or_default());
        files::edit(file, &text, 0o600, undo)?;
        let differs = |kept: &&Kept| {
            interrupt::check().is_ok()
                && items(&self.setting(&kept.name).unwrap_or_default()) != items(&kept.effect)
        };
        let missing: Vec<_> = before.iter().filter(differs).collect();
        for kept in &missing {
            text = keep_setting(&text, &kept.name, &kept.value);
        }
        files::edit(file, &text, 0o600, undo)?;
        // A backup tool writes its own restore_command into the copy that it restores.
        let is_backup = self.dir.file("backup_label").exists();
        let is_expected = |kept: &&Kept| is_backup && kept.name == "restore_command";
        for Kept { name, value, .. } in missing.into_iter().filter(|kept| differs(kept) && !is_expected(kept))
        {
            let now = self.setting(name).unwrap_or_default();
            ui::warn(
                &format!("{name} was \"{value}\" with biha, and is \"{now}\" now, as set in another file"),
                "Change it there if the server needs it.",
            );
        }
        Ok(())
    }

    /// The settings that are in force through postgresql.biha.conf, or through lines that are read after it.
    fn kept(&self) -> Result<Vec<Kept>> {
        let conf = BihaConf::parse(&files::read_text(&self.dir.file(BIHA_CONF_FILE))?.unwrap_or_default());
        let conf = conf.with_cluster_parameters(
            &files::read_text(&self.dir.file(CLUSTER_CONF_FILE))?.unwrap_or_default(),
        );
        let sources = self.server.sources();
        let kept = conf.without_biha().into_iter().map(|(name, value)| {
            // These two are taken as they are written. At times biha empties restore_command in another file, and
            // biha itself was one of the libraries.
            if matches!(name.as_str(), "restore_command" | "shared_preload_libraries") {
                return Kept { name, effect: value.clone(), value };
            }
            let last = sources.iter().rfind(|source| source.name == name);
            let value = last.map_or(value, |source| source.value.clone());
            Kept { effect: self.setting(&name).unwrap_or_else(|| value.clone()), name, value }
        });
        Ok(kept.collect())
    }

    /// The value with which the server would start now. The settings of a library are known only from the files.
    fn setting(&self, name: &str) -> Option<String> {
        self.server.setting(name).ok().or_else(|| {
            self.server.sources().into_iter().rfind(|source| source.name == name).map(|source| source.value)
        })
    }
}

/// Moves biha's files into the directory `aside`, together with the replication slots for the other members, which
/// would keep WAL without end.
fn put_aside(procedure: Procedure, dir: &DataDir, aside: &Path, undo: &mut Undo) -> Result<()> {
    let slots = fs::read_dir(dir.file("pg_replslot")).into_iter().flatten().flatten();
    let slots = slots.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut moves: Vec<(PathBuf, PathBuf)> = slots
        .filter(|name| name.starts_with(NodeId::SERVER_NAME_PREFIX))
        .map(|name| (dir.file("pg_replslot").join(&name), aside.join("pg_replslot").join(name)))
        .collect();
    for name in procedure.present(Action::Remove, &dir.path)? {
        moves.push((dir.file(&name), aside.join(name)));
    }
    for directory in [aside.to_owned(), aside.join("pg_replslot")] {
        fs::create_dir(&directory)
            .with_context(|| format!("could not create \"{}\"", directory.display()))?;
        undo.push(format!("remove \"{}\"", directory.display()), move || Ok(fs::remove_dir(&directory)?));
    }
    for (from, to) in moves {
        if from.symlink_metadata().is_ok() {
            fs::rename(&from, &to).with_context(|| format!("could not move \"{}\"", from.display()))?;
            undo.push(format!("move \"{}\" back", to.display()), move || Ok(fs::rename(&to, &from)?));
        }
    }
    Ok(files::sync_directory(&dir.file("pg_replslot"))?)
}

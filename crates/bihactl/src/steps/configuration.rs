//! Gives a new node the leader's settings and client rules where its copy does not: the copy is that of a follower or a backup, or one of
//! the two servers has its configuration files outside of its data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::Mode;
use biha_pgdata::paths::SERVER_CONF;

use super::Work;
use super::filesteps::SECRET;
use crate::conf::{
    BIHA_CONF_FILE, CLUSTER_CONF_FILE, Source, bytes_line, clean_auto_conf, copy_setting, is_per_node,
    remove_hba, sources,
};
use crate::sql::ServerFiles;
use crate::{files, interrupt, ui};

/// The files whose settings a new node gets in any case.
const COPIED: [&str; 3] = [AUTO_CONF, BIHA_CONF_FILE, CLUSTER_CONF_FILE];
const AUTO_CONF: &str = "postgresql.auto.conf";

fn is_copied(file: &Path) -> bool {
    COPIED.iter().any(|name| file.ends_with(name))
}

/// Whether a new node takes this setting from the leader. The `restore_command` of a restored copy may be the operator's choice for this node.
fn is_common(name: &str) -> bool {
    !is_per_node(name) && name != "restore_command"
}

/// The leader's values from the operator's own files, unless postgresql.biha.conf overrides them.
fn operators_settings(leaders: &ServerFiles) -> BTreeMap<&str, &[u8]> {
    let mut wanted = BTreeMap::new();
    for line in leaders.settings.iter().filter(|line| !is_per_node(&line.name)) {
        if line.file.ends_with(BIHA_CONF_FILE) {
            wanted.remove(line.name.as_str());
        } else if !is_copied(&line.file) {
            wanted.insert(line.name.as_str(), &line.value[..]);
        }
    }
    wanted
}

impl Work {
    fn leaders_files(&self) -> Result<ServerFiles> {
        self.leader.clone().context("no connection to the leader")?.run(ServerFiles::read)
    }

    /// A new data node would otherwise need a restart for the cluster parameters that have changed since its files were copied.
    pub(super) fn copy_cluster_parameters(&mut self) -> Result<()> {
        let Some(leader) = self.leader.clone().filter(|_| self.node.mode == Mode::Regular) else {
            return Ok(());
        };
        let parameters = leader.run(|client| ServerFiles::content(client, CLUSTER_CONF_FILE))?;
        if parameters.is_empty() {
            return Ok(());
        }
        files::edit(&self.file(CLUSTER_CONF_FILE), &parameters, SECRET, &mut self.undo)
    }

    /// Replaces the settings that have come with the copy of a follower or with a backup.
    pub(super) fn replace_sources_settings(&mut self) -> Result<()> {
        let leaders = self.leaders_files()?;
        self.remove_sources_lines(&leaders)?;
        let path = self.file(AUTO_CONF);
        let mut text = files::read(&path)?.unwrap_or_default();
        for line in
            leaders.settings.iter().filter(|line| line.file.ends_with(AUTO_CONF) && is_common(&line.name))
        {
            if !text.is_empty() && !text.ends_with(b"\n") {
                text.push(b'\n');
            }
            text.extend(bytes_line(&line.name, &line.value));
            text.push(b'\n');
        }
        files::edit(&path, &text, SECRET, &mut self.undo)?;
        self.copy_settings(&leaders)
    }

    /// Removes the lines of the copy's files that the leader's files do not have. Files outside of the copy belong to this machine.
    fn remove_sources_lines(&mut self, leaders: &ServerFiles) -> Result<()> {
        let wanted = operators_settings(leaders);
        let is_overridden = |name: &str| self.conf.get(name).is_some();
        let mut unwanted: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
        let effective: BTreeMap<String, Source> = self.own_settings();
        for line in sources(&self.server.config_file, &self.server.pgdata) {
            let is_leaders = wanted
                .get(line.name.as_str())
                .zip(effective.get(&line.name))
                .is_some_and(|(value, own)| own.value == String::from_utf8_lossy(value));
            let is_stale = !is_copied(&line.file) && !is_leaders && !is_overridden(&line.name);
            let is_in_copy = line.file.starts_with(&self.server.pgdata) && !line.file.ends_with(SERVER_CONF);
            if is_in_copy && is_common(&line.name) && (is_stale || line.file.ends_with(AUTO_CONF)) {
                unwanted.entry(line.file).or_default().push(line.name);
            }
        }
        for (path, names) in unwanted {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let (kept, _) = clean_auto_conf(&files::read(&path)?.unwrap_or_default(), &names);
            files::edit(&path, &kept, SECRET, &mut self.undo)?;
        }
        Ok(())
    }

    /// The last line for each setting in the operator's own files on this node.
    fn own_settings(&self) -> BTreeMap<String, Source> {
        let lines = sources(&self.server.config_file, &self.server.pgdata);
        lines
            .into_iter()
            .filter(|line| !is_copied(&line.file))
            .map(|line| (line.name.clone(), line))
            .collect()
    }

    pub(super) fn copy_configuration(&mut self) -> Result<()> {
        let leaders = self.leaders_files()?;
        self.copy_settings(&leaders)?;
        let paths =
            [("pg_hba", self.hba_file()?), ("pg_ident", self.rule_file("ident_file", "pg_ident.conf")?)];
        for (file, path) in paths {
            let text: Vec<u8> =
                leaders.rules(file).flat_map(|line| [&line.text[..], b"\n"].concat()).collect();
            self.replace_rules(&path, &text)?;
        }
        Ok(())
    }

    fn copy_settings(&mut self, leaders: &ServerFiles) -> Result<()> {
        let config_file = self.server.config_file.clone();
        let (own, wanted) = (self.own_settings(), operators_settings(leaders));
        let mut text = files::read(&config_file)?.unwrap_or_default();
        let mut copied = Vec::new();
        for (name, value) in wanted {
            interrupt::check()?;
            if self.conf.get(name).is_some() {
                // The leader's line follows the include line. A line before it would have no effect.
                self.conf.set(name, &String::from_utf8_lossy(value));
            } else if own.get(name).is_some_and(|line| line.value.as_bytes() == value) {
                continue;
            } else if let Some(reason) = self.obstacle(name, value, own.get(name).map(|line| &line.file))? {
                ui::warn(&format!("the leader's value of {name} is not copied, because {reason}"), "");
                continue;
            } else {
                text = copy_setting(&text, name, value);
            }
            copied.push(name);
        }
        if !copied.is_empty() {
            ui::say(&format!("copied settings: {}", copied.join(", ")));
        }
        files::edit(&config_file, &text, SECRET, &mut self.undo)
    }

    /// Why this node cannot take the leader's value. `set_in` is the file with its own value.
    fn obstacle(&self, name: &str, value: &[u8], set_in: Option<&PathBuf>) -> Result<Option<String>> {
        if let Some(file) = set_in.filter(|file| **file != self.server.config_file) {
            return Ok(Some(format!("this node has its own in \"{}\"", file.display())));
        }
        // PostgreSQL checks the value against this machine, which may lack a locale or a time zone.
        let shown = if name == "ssl" { name } else { "port" };
        let shown = match self.server.try_value(name, value, shown) {
            Ok(shown) => shown,
            Err(error) => return Ok(Some(format!("this machine does not accept it: {error:#}"))),
        };
        if name == "ssl" && shown.trim_end() == "on" {
            for setting in ["ssl_cert_file", "ssl_key_file"] {
                let file = self.file(&self.setting(setting)?);
                if let Err(error) = File::open(&file) {
                    return Ok(Some(format!("{setting} \"{}\" cannot be read: {error}", file.display())));
                }
            }
        }
        Ok(None)
    }

    /// A file that differs is saved beside the new one.
    fn replace_rules(&mut self, path: &Path, text: &[u8]) -> Result<()> {
        let present = files::read(path)?.unwrap_or_default();
        if remove_hba(&present) == remove_hba(text) {
            return Ok(());
        }
        if let Some(reason) = files::why_not_writable(path) {
            ui::warn(&format!("the leader's rules are not copied to \"{}\": {reason}", path.display()), "");
            return Ok(());
        }
        if !path.starts_with(&self.server.pgdata) {
            let mut name = path.as_os_str().to_owned();
            name.push(".before-biha");
            let saved = files::free_name(name.as_ref());
            files::edit(&saved, &present, SECRET, &mut self.undo)?;
            ui::say(&format!("the previous rules are saved in \"{}\"", saved.display()));
        }
        files::edit(path, text, SECRET, &mut self.undo)
    }
}

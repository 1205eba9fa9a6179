//! Gives a new node the leader's settings and client rules where a base backup does not, because one of the two servers has its
//! configuration files outside of its data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Work;
use super::filesteps::SECRET;
use crate::conf::{BIHA_CONF_FILE, CLUSTER_CONF_FILE, copy_setting, is_per_node, remove_hba, sources};
use crate::sql::ServerFiles;
use crate::{files, interrupt, ui};

/// The files whose settings a new node gets in any case.
const COPIED: [&str; 3] = ["postgresql.auto.conf", BIHA_CONF_FILE, CLUSTER_CONF_FILE];

fn is_copied(file: &Path) -> bool {
    COPIED.iter().any(|name| file.ends_with(name))
}

impl Work {
    pub(super) fn copy_configuration(&mut self) -> Result<()> {
        let leaders = self.leader.clone().context("no connection to the leader")?.run(ServerFiles::read)?;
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
        let own: BTreeMap<_, _> = sources(&config_file, &self.server.pgdata)
            .into_iter()
            .filter(|line| !is_copied(&line.file))
            .map(|line| (line.name.clone(), line))
            .collect();
        let mut wanted = BTreeMap::new();
        for line in leaders.settings.iter().filter(|line| !is_per_node(&line.name)) {
            if line.file.ends_with(BIHA_CONF_FILE) {
                wanted.remove(line.name.as_str());
            } else if !is_copied(&line.file) {
                wanted.insert(line.name.as_str(), &line.value[..]);
            }
        }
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

//! What becomes of a member's settings in a restored or cloned copy, and what the operator must set again.

use std::path::Path;

use anyhow::Result;
use biha_core::parameters::{Exclusion, exclusion};
use serde::{Deserialize, Serialize};

use crate::conf::{
    BIHA_CONF_FILE, BihaConf, CLUSTER_CONF_FILE, Parameters, forget_setting, keep_setting, setting,
    without_biha,
};
use crate::hint::{Placeholder, bihactl};
use crate::{files, report, ui};

/// biha's settings for which the new node gets values of its own, whatever the options are.
const IDENTITY: [&str; 3] = ["biha.id", "biha.host", "biha.port"];

/// What the copy becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// A server without biha.
    Standalone,
    /// The first node of a new cluster, which may get these settings from the options.
    FirstNode { has_site: bool, has_http_listen: bool },
}

/// The names of the settings in biha's files of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inherited {
    /// The cluster parameters, which the copy keeps.
    pub parameters: Vec<String>,
    /// biha's own settings in postgresql.biha.conf, which are removed with that file.
    pub dropped: Vec<String>,
    /// The value in postgresql.biha.conf. A postgresql.conf from outside the backup has another one.
    pub listen_addresses: Option<String>,
}

impl Inherited {
    /// To be called before biha is removed from the copy.
    pub fn read(directory: &Path) -> Result<Inherited> {
        let text = |name| anyhow::Ok(files::read_text(&directory.join(name))?.unwrap_or_default());
        let parameters = text(CLUSTER_CONF_FILE)?;
        let parameters: Vec<String> = (parameters.lines().filter_map(setting).map(|(name, _)| name))
            .filter(|name| exclusion(name) != Some(Exclusion::Managed))
            .collect();
        let conf = BihaConf::parse(&text(BIHA_CONF_FILE)?);
        let dropped =
            conf.names().into_iter().filter(|name| name.starts_with("biha.") && !IDENTITY.contains(name));
        let dropped = dropped.map(str::to_owned).filter(|name| !parameters.contains(name)).collect();
        Ok(Inherited {
            parameters,
            dropped,
            listen_addresses: conf.get("listen_addresses").map(str::to_owned),
        })
    }

    /// Replaces the backup's parameters in postgresql.conf by the leader's parameters of the time that a recovery has reached.
    pub fn update(&mut self, config_file: &Path, reached: &Parameters) -> Result<()> {
        let values = reached.of_leader();
        let mut text = files::read(config_file)?.unwrap_or_default();
        for name in self.parameters.iter().map(String::as_str).chain(values.keys().copied()) {
            text = forget_setting(&text, name);
        }
        for (&name, &value) in values.iter().filter(|(name, _)| !name.starts_with("biha.")) {
            let value = if name == "shared_preload_libraries" { &without_biha(value) } else { value };
            text = keep_setting(&text, name, value);
        }
        self.parameters = values.into_keys().map(str::to_owned).collect();
        files::replace(config_file, &text, 0o600)
    }

    /// Names what the new server lacks. `disabled` are the settings that bihactl overrides in postgresql.auto.conf.
    pub fn tell(&self, successor: Successor, disabled: &[&str]) {
        let is_missing = |name: &&str| match (successor, *name) {
            (Successor::Standalone, _) => false,
            (Successor::FirstNode { has_site, .. }, "biha.site") => !has_site,
            (Successor::FirstNode { has_http_listen, .. }, "biha.http_listen") => !has_http_listen,
            (Successor::FirstNode { .. }, name) => !disabled.contains(&name),
        };
        let dropped: Vec<&str> = self.dropped.iter().map(String::as_str).filter(is_missing).collect();
        let is_node = successor != Successor::Standalone;
        if !self.parameters.is_empty() {
            let place = if is_node { "in the new cluster" } else { "as lines of postgresql.conf" };
            ui::note(&format!("these cluster parameters are kept {place}: {}", self.parameters.join(", ")));
        }
        if !dropped.is_empty() {
            ui::warn(
                &format!("these settings of the original node are not kept: {}", dropped.join(", ")),
                match dropped.contains(&"biha.http_listen") {
                    true => {
                        "Set them again in postgresql.conf. WITHOUT biha.http_listen, NO LOAD BALANCER ROUTES CLIENTS TO THIS NODE."
                    }
                    false => "Set them again in postgresql.conf if this node needs them.",
                },
            );
        }
        if !disabled.is_empty() {
            ui::note(&format!(
                "postgresql.auto.conf overrides these settings, to keep the server apart from the original cluster: {}",
                disabled.join(", ")
            ));
            ui::note(&match is_node && self.parameters.iter().any(|name| name == "archive_command") {
                true => format!(
                    "the cluster parameter still names the archive of the original; before you turn archiving on, \
                     name another archive: {}",
                    bihactl("settings set").arg(Placeholder::CommandFor("archive_command"))
                ),
                false => {
                    "before you remove an override, make sure that no command or subscription still uses the original's resources"
                        .to_owned()
                }
            });
        }
        report::set("set_again", [&dropped[..], disabled].concat());
    }
}

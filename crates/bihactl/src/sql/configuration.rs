//! A server's settings with their origins, and its rules for clients.

use std::collections::BTreeMap;
use std::path::PathBuf;

use biha_core::{RunningSetting, StartSettings};
use biha_pgdata::paths;
use tokio_postgres::{Error, Row};

use super::Client;
use super::lossy_text::lossy;
use super::optional::{Answer, call, rows};
use crate::conf::STANDBY_LIMITS;
use crate::conf::{CLUSTER_CONF_FILE, Source};

/// SHOW prints the TCP settings of the session's own socket, which are 0 for a Unix-domain socket.
const SETTINGS: &str = "\
SELECT lower(name COLLATE \"C\"), CASE WHEN name ~ '^tcp_[a-z_]+$' THEN reset_val ELSE current_setting(name) END, source, pending_restart
FROM pg_settings WHERE context <> 'internal'";
const LINES: &str = "SELECT name, value, file, line FROM biha.file_settings()";
const HELD_BACK: &str = "SELECT coalesce(current_setting('biha.waiting_settings', true), '')";
const RULES: &str = "SELECT rule FROM biha.client_rules()";
const MAPS: &str = "SELECT mapping FROM biha.user_name_maps()";
const UNLOADED: &str = "SELECT file FROM biha.unloaded_files()";
/// A server that runs without biha has the function, but cannot run it.
const HAS_PARAMETERS: &str = "SELECT FROM pg_settings WHERE name = 'biha.parameters_version'";
const PARAMETERS: &str = "SELECT version, refused_version, error FROM biha.parameter_status()";

/// Where the value comes from that a session sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A default, or a value that the server has computed.
    Server,
    File,
    CommandLine,
    /// The session, its role or its database, whose value hides that of the server.
    Session,
}

/// A setting in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// As SHOW prints it.
    pub value: String,
    pub origin: Origin,
    /// The files have another value, which only a restart could apply.
    pub differs_from_files: bool,
}

/// How far a node is with the cluster parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParameterStatus {
    /// The version that it has loaded; 0 if there is none.
    pub version: i32,
    /// The version that it could not apply, with the reason.
    pub refused: Option<(i32, String)>,
}

impl ParameterStatus {
    pub fn read(client: &mut Client) -> Answer<ParameterStatus> {
        if rows(client, HAS_PARAMETERS, |_| Ok(()))?.is_empty() {
            return Ok(ParameterStatus::default());
        }
        let status = call(client, "biha.parameter_status()", PARAMETERS, |row| {
            let refused = row.try_get::<_, Option<i32>>(1)?.zip(row.try_get(2)?);
            Ok(ParameterStatus { version: row.try_get(0)?, refused })
        });
        Ok(status?.pop().unwrap_or_default())
    }
}

/// How one server is configured.
#[derive(Clone, Debug)]
pub struct Configuration {
    /// By name in lower case.
    pub settings: Answer<BTreeMap<String, Setting>>,
    /// The lines of its configuration files, in the order in which PostgreSQL reads them.
    pub lines: Answer<Vec<Source>>,
    /// The rules in pg_hba.conf, in order.
    pub rules: Answer<Vec<String>>,
    /// The lines of pg_ident.conf.
    pub maps: Answer<Vec<String>>,
    /// Those of these two files that were modified after the last reload.
    pub unloaded_files: Answer<Vec<String>>,
    pub parameters: Answer<ParameterStatus>,
    /// `biha.waiting_settings`.
    pub held_back: String,
}

impl Configuration {
    /// The value in force; `None` if it is not known.
    pub fn value(&self, name: &str) -> Option<&str> {
        Some(self.settings.as_ref().ok()?.get(name)?.value.as_str())
    }

    pub fn read(client: &mut Client) -> Configuration {
        let text = |row: &Row| lossy(row, 0);
        Configuration {
            parameters: ParameterStatus::read(client),
            held_back: rows(client, HELD_BACK, text).unwrap_or_default().concat(),
            // This query comes before that of the settings, because it marks those that differ from the files.
            lines: call(client, "biha.file_settings()", LINES, line),
            settings: rows(client, SETTINGS, setting).map(BTreeMap::from_iter),
            rules: call(client, "biha.client_rules()", RULES, text),
            maps: call(client, "biha.user_name_maps()", MAPS, text),
            unloaded_files: call(client, "biha.unloaded_files()", UNLOADED, text),
        }
    }

    /// The line that determines a setting.
    pub fn last_line(&self, name: &str) -> Option<&Source> {
        self.lines.as_ref().ok()?.iter().rfind(|line| line.name == name)
    }

    /// Does a cluster parameter determine this setting?
    pub fn is_of_cluster(&self, name: &str) -> bool {
        self.last_line(name).is_some_and(|line| line.file.ends_with(CLUSTER_CONF_FILE))
    }

    /// Does the command line determine this setting? Then no restart gives it the value of the files.
    pub fn is_from_command_line(&self, name: &str) -> bool {
        let setting =
            self.settings.as_ref().ok().and_then(|settings| settings.get(&name.to_ascii_lowercase()));
        setting.is_some_and(|setting| setting.origin == Origin::CommandLine)
    }

    /// The cluster parameters for which this node has another value of its own, each with the place of that value.
    pub fn overrides(&self) -> Vec<(&str, String)> {
        let lines = || self.lines.iter().flatten().filter(|line| !line.file.ends_with(paths::SERVER_CONF));
        let place = |wanted: &Source| match self.settings.as_ref().ok()?.get(&wanted.name) {
            Some(setting) if setting.origin == Origin::CommandLine => Some("the command line".to_owned()),
            _ => {
                let last = lines().rfind(|line| line.name == wanted.name)?;
                (last.value != wanted.value)
                    .then(|| format!("\"{}\", line {}", last.file.display(), last.line))
            }
        };
        let of_cluster = lines().filter(|line| line.file.ends_with(CLUSTER_CONF_FILE));
        of_cluster.filter_map(|line| Some((line.name.as_str(), place(line)?))).collect()
    }

    fn start_settings(&self) -> StartSettings<'_> {
        let running = self.settings.iter().flatten().map(|(name, setting)| {
            let running = RunningSetting {
                value: &setting.value,
                differs_from_files: setting.differs_from_files,
                is_from_command_line: setting.origin == Origin::CommandLine,
            };
            (name.as_str(), running)
        });
        let in_files = self.lines.as_ref().ok().map(|lines| {
            let mut last = BTreeMap::new();
            last.extend(lines.iter().map(|line| (line.name.as_str(), line.value.as_str())));
            last
        });
        StartSettings { running: running.collect(), in_files, held_back: &self.held_back }
    }

    /// See [`StartSettings::only_seems_pending`].
    pub fn only_seems_pending(&self, name: &str) -> bool {
        self.start_settings().only_seems_pending(name)
    }

    /// See [`StartSettings::still_held_back`].
    pub fn still_held_back(&self) -> Vec<&str> {
        self.start_settings().still_held_back()
    }

    /// The limits that the files lower, of those that a standby needs at least as high as its leader.
    pub fn lowered_limits(&self) -> Vec<&'static str> {
        let is_lowered = |name: &str| {
            let running = &self.settings.as_ref().ok()?.get(name)?.value;
            let wanted = self.last_line(name)?.value.parse().ok()?;
            Some(
                if name == "max_worker_processes" { biha_core::effective_workers(wanted) } else { wanted }
                    < running.parse().ok()?,
            )
        };
        STANDBY_LIMITS.iter().map(|(_, name)| *name).filter(|name| is_lowered(name) == Some(true)).collect()
    }

    /// The settings that change if this server restarts as a follower. A lowered limit changes only after that of the leader.
    pub fn changed_by_restart(&self, leader: &Configuration) -> Answer<Vec<&str>> {
        let (mut names, mut lowered) = (self.pending_restart()?, self.lowered_limits());
        names.retain(|name| !lowered.contains(name));
        let number = |server: &Configuration, name: &str| server.value(name)?.parse::<u32>().ok();
        lowered.retain(|name| number(leader, name) < number(self, name));
        names.extend(lowered);
        Ok(names)
    }

    /// The settings that a restart of this server would change.
    pub fn pending_restart(&self) -> Answer<Vec<&str>> {
        self.settings.as_ref()?;
        Ok(self.start_settings().pending_restart())
    }
}

fn line(row: &Row) -> Result<Source, Error> {
    Ok(Source {
        name: lossy(row, 0)?,
        value: lossy(row, 1)?,
        file: PathBuf::from(lossy(row, 2)?),
        line: usize::try_from(row.try_get::<_, i32>(3)?).unwrap_or(0),
    })
}

/// PostgreSQL does not translate the names of the sources (`GucSource_Names`).
fn setting(row: &Row) -> Result<(String, Setting), Error> {
    let origin = match row.try_get(2)? {
        "default" | "environment variable" | "override" => Origin::Server,
        "configuration file" => Origin::File,
        "command line" => Origin::CommandLine,
        _ => Origin::Session,
    };
    Ok((row.try_get(0)?, Setting { value: lossy(row, 1)?, origin, differs_from_files: row.try_get(3)? }))
}

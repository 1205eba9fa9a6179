//! Keeps a server usable for its applications when it runs without biha. Shared by `off` and `remove`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use biha_pgdata::paths;

use crate::conf::{BIHA_CONF_FILE, CLUSTER_CONF_FILE, hba_rules, is_true, replace_setting};
use crate::local_server::LocalServer;
use crate::node_files::NodeFiles;
use crate::undo::Undo;
use crate::{files, steps, ui};

/// biha overrides this setting, so the files may still have a value from before the conversion.
pub const STANDBY_NAMES: &str = "synchronous_standby_names";

/// Each setting, biha's file, and the copy. The copies lie outside of pg_biha, which a removal and a restore take away.
const CERTIFICATE: [(&str, &str, &str); 2] = [
    ("ssl_cert_file", paths::CERTIFICATE, "server.biha.crt"),
    ("ssl_key_file", paths::KEY, "server.biha.key"),
];

/// What becomes of the TLS that a member offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tls {
    /// It does not depend on biha.
    Unchanged,
    /// The server continues with a copy of biha's certificate.
    Kept,
    /// It ends, for this reason.
    Lost(String),
}

impl Tls {
    /// To be called while the files are still those of a member.
    pub fn decide(server: &LocalServer) -> Tls {
        let sources = server.sources();
        let is_offered =
            NodeFiles::read(&server.pgdata).is_some_and(|node| node.config.settings.encryption.is_offered());
        if !is_offered
            || sources.iter().rfind(|line| line.name == "ssl").is_some_and(|line| is_true(&line.value))
        {
            return Tls::Unchanged;
        }
        let later = sources.iter().rev().take_while(|line| !line.file.ends_with(BIHA_CONF_FILE));
        let mut later = later.filter(|line| !line.file.ends_with(CLUSTER_CONF_FILE));
        if let Some(line) = later.find(|line| Tls::Kept.settings().iter().any(|(name, _)| *name == line.name))
        {
            return Tls::Lost(format!("\"{}\" sets {}", line.file.display(), line.name));
        }
        // A member starts although it cannot load the certificate, whereas plain PostgreSQL does not.
        let files = CERTIFICATE
            .map(|(name, original, _)| format!("{name}={}", server.pgdata.join(original).display()));
        let trial = [&["ssl=on".to_owned(), "shared_preload_libraries=".to_owned()], &files[..]].concat();
        steps::start_errors_with(server, &trial).map_or(Tls::Kept, Tls::Lost)
    }

    /// The settings that the server needs.
    pub fn settings(&self) -> Vec<(&'static str, &'static str)> {
        let files = CERTIFICATE.map(|(name, _, copy)| (name, copy));
        [("ssl", "on")].into_iter().chain(files).filter(|_| *self == Tls::Kept).collect()
    }

    /// Tells the operator, before anything is changed.
    pub fn announce(&self, server: &LocalServer) {
        match self {
            Tls::Unchanged => {}
            Tls::Kept => ui::say(&format!(
                "the server keeps offering TLS, with a copy of biha's certificate in \"{}\"",
                CERTIFICATE[0].2
            )),
            Tls::Lost(reason) => {
                let rules: String = tls_rules(server)
                    .iter()
                    .map(|rule| format!("\nThis rule requires TLS: {rule}"))
                    .collect();
                ui::warn(
                    &format!("without biha the server offers no TLS: {reason}{rules}"),
                    "Give the server its own certificate, and set ssl = on.",
                );
            }
        }
    }

    /// Creates the files that [`Tls::settings`] names.
    pub fn copy_certificate(&self, pgdata: &Path, undo: &mut Undo) -> Result<()> {
        CERTIFICATE.iter().filter(|_| *self == Tls::Kept).try_for_each(|(_, original, copy)| {
            let content =
                fs::read(pgdata.join(original)).with_context(|| format!("could not read \"{original}\""))?;
            files::edit(&pgdata.join(copy), &content, 0o600, undo)
        })
    }
}

/// Removes the copies of the certificate unless a setting names them.
pub fn remove_certificate(server: &LocalServer) -> Result<()> {
    let sources = server.sources();
    let mut unused =
        CERTIFICATE.iter().filter(|(_, _, copy)| !sources.iter().any(|line| line.value.ends_with(copy)));
    unused.try_for_each(|(_, _, copy)| files::remove_file(&server.pgdata.join(copy)))
}

fn tls_rules(server: &LocalServer) -> Vec<String> {
    let rules = server.setting("hba_file").map(|file| hba_rules(file.as_ref())).unwrap_or_default();
    // The later words may include a password for LDAP or RADIUS.
    let beginning = |rule: &String| rule.split_whitespace().take(4).collect::<Vec<_>>().join(" ");
    let requires_tls = |rule: &&String| {
        matches!(Vec::from_iter(rule.split_whitespace())[..], ["hostssl", ..] | ["hostnossl", .., "reject"])
    };
    rules.iter().filter(requires_tls).map(beginning).collect()
}

/// Gives a setting this value in the file that determines it. A file that cannot be written is left to [`obstacles`].
pub fn impose(server: &LocalServer, name: &str, value: &str, undo: &mut Undo) -> Result<()> {
    let last = server.sources().into_iter().rfind(|line| line.name == name);
    let (file, present) =
        last.map_or_else(|| (server.config_file.clone(), String::new()), |line| (line.file, line.value));
    if present == value || files::why_not_writable(&file).is_some() {
        return Ok(());
    }
    ui::say(&format!("setting {name} = '{value}' in \"{}\"", file.display()));
    let text =
        replace_setting(&files::read(&file)?.unwrap_or_default(), name, value, "set when biha was disabled");
    files::edit(&file, &text, 0o600, undo)
}

/// What keeps applications from logging in or committing on a primary for which `setting` gives the values.
pub fn obstacles(
    server: &LocalServer,
    mut setting: impl FnMut(&str) -> Result<String>,
) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let names = setting(STANDBY_NAMES)?;
    if !names.is_empty() {
        found.push(format!("commits wait, because {STANDBY_NAMES} is '{names}'"));
    }
    // bihactl's own sessions override this setting.
    if server.setting("default_transaction_read_only")? == "on" {
        found.push("default_transaction_read_only is on".to_owned());
    }
    if setting("ssl")? == "off" {
        found.extend(
            tls_rules(server).iter().map(|rule| format!("the rule \"{rule}\" requires TLS, but ssl is off")),
        );
    }
    Ok(found)
}

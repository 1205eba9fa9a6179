//! Keeps a server usable for its applications when it runs without biha. Shared by `off` and `remove`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use biha_core::image;
use biha_io::certs::{self, Certificate};
use biha_io::unlogged::UnloggedFiles;
use biha_pgdata::paths;

use crate::conf::{BIHA_CONF_FILE, CLUSTER_CONF_FILE, hba_rules, is_true, replace_setting};
use crate::local_server::LocalServer;
use crate::node_files::NodeFiles;
use crate::undo::Undo;
use crate::{files, steps, ui};

/// biha overrides this setting, so the files may still have a value from before the conversion.
pub const STANDBY_NAMES: &str = "synchronous_standby_names";

/// Each setting and its file. The files lie outside of pg_biha, which a removal and a restore take away.
const CERTIFICATE: [(&str, &str); 2] =
    [("ssl_cert_file", "server.biha.crt"), ("ssl_key_file", "server.biha.key")];

/// What becomes of the TLS that a member offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tls {
    /// It does not depend on biha.
    Unchanged,
    /// The server continues with a certificate of its own.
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
        match try_certificate(server) {
            Ok(errors) => errors.map_or(Tls::Kept, Tls::Lost),
            Err(error) => Tls::Lost(format!("{error:#}")),
        }
    }

    /// The settings that the server needs.
    pub fn settings(&self) -> Vec<(&'static str, &'static str)> {
        [("ssl", "on")].into_iter().chain(CERTIFICATE).filter(|_| *self == Tls::Kept).collect()
    }

    /// Tells the operator, before anything is changed.
    pub fn announce(&self, server: &LocalServer) {
        match self {
            Tls::Unchanged => {}
            Tls::Kept => ui::say(&format!(
                "the server keeps offering TLS, with a new certificate in \"{}\"",
                CERTIFICATE[0].1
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

    /// Creates the files that [`Tls::settings`] names. Base backups copy them, so the certificate is that of no member.
    pub fn issue_certificate(&self, pgdata: &Path, undo: &mut Undo) -> Result<()> {
        if *self != Tls::Kept {
            return Ok(());
        }
        let issued = new_certificate(pgdata)?;
        let mut contents = CERTIFICATE.into_iter().zip([issued.certificate, issued.key]);
        contents
            .try_for_each(|((_, file), text)| files::edit(&pgdata.join(file), text.as_bytes(), 0o600, undo))
    }
}

fn new_certificate(pgdata: &Path) -> Result<Certificate> {
    let cluster = image::decode_state(&fs::read(pgdata.join(paths::STATE))?)?.cluster;
    let own = files::read_text(&pgdata.join(paths::CA))?
        .zip(files::read_text(&paths::find_secret(pgdata, paths::CA_KEY))?)
        .map(|(certificate, key)| Certificate { certificate, key })
        .filter(|authority| certs::is_own_authority(authority, cluster));
    // A base backup has no key of the authority, and biha has none of an operator's authority.
    let authority = own.map_or_else(|| certs::authority(cluster), Ok)?;
    Ok(certs::node(&authority, cluster, certs::NO_MEMBER)?)
}

/// The errors of a start with such a certificate, and without biha.
fn try_certificate(server: &LocalServer) -> Result<Option<String>> {
    let (directory, issued) = (tempfile::tempdir()?, new_certificate(&server.pgdata)?);
    let mut settings = vec!["ssl=on".to_owned(), "shared_preload_libraries=".to_owned()];
    for ((setting, name), text) in CERTIFICATE.into_iter().zip([issued.certificate, issued.key]) {
        let path = directory.path().join(name);
        files::replace(&path, text.as_bytes(), 0o600)?;
        settings.push(format!("{setting}={}", path.display()));
    }
    Ok(steps::start_errors_with(server, &settings))
}

/// Removes the files of [`Tls::issue_certificate`] unless a setting names them.
pub fn remove_certificate(server: &LocalServer) -> Result<()> {
    let sources = server.sources();
    let mut unused =
        CERTIFICATE.iter().filter(|(_, file)| !sources.iter().any(|line| line.value.ends_with(file)));
    unused.try_for_each(|(_, file)| files::remove_file(&server.pgdata.join(file)))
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

/// Gives up the content of unlogged tables that a stopped node has kept for its next promotion. Without biha, recovery empties them.
pub fn release_unlogged_tables(server: &LocalServer) -> Result<()> {
    let files =
        UnloggedFiles { data: &server.pgdata, version_directory: &format!("PG_{}_", server.tools.version) };
    files.release().context("could not release the former content of unlogged tables")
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

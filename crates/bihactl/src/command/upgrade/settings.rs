//! Checks the node's settings against the new version.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::databases::{self, Loader};
use super::host::Host;
use crate::checks::Findings;
use crate::checks::configuration::place;
use crate::conf::{ARCHIVE_ACCESS, CLUSTER_CONF_FILE, Parameters, Role, items};
use crate::hint::{Placeholder, bihactl};
use crate::local_server::arguments::Arguments;
use crate::sql::Client;
use crate::{interrupt, steps};

/// The defaults of roles and databases: name, value, and whether ALTER ROLE ALL has set the value for all databases.
const SESSION_DEFAULTS: &str = "\
SELECT split_part(entry, '=', 1), substr(entry, strpos(entry, '=') + 1), setrole = 0 AND setdatabase = 0
FROM pg_db_role_setting, unnest(setconfig) AS entry";

/// A setting that the new version will read.
pub struct Configured {
    name: String,
    value: String,
    /// How to remove the setting.
    hint: String,
}

/// The settings from all sources, because the upgraded server keeps these sources.
pub fn configured(findings: &mut Findings, host: &Host, cluster: &Parameters) -> Result<Vec<Configured>> {
    let mut all = Vec::new();
    let mut add = |name: &str, value: &str, hint: String| {
        all.push(Configured { name: name.to_owned(), value: value.to_owned(), hint })
    };
    let is_generated =
        |file: &Path| file.ends_with(CLUSTER_CONF_FILE) || file.ends_with("pg_biha/server.conf");
    let lines = host
        .server(&host.old)
        .sources()
        .into_iter()
        .filter(|line| !is_generated(&line.file) && line.name != "data_directory");
    for line in lines.map(|line| (line.name.clone(), line)).collect::<BTreeMap<_, _>>().values() {
        add(&line.name, &line.value, format!("Remove or correct it ({}).", place(line)));
    }
    for role in [Role::All, Role::Leader, Role::Follower] {
        let reset = bihactl("settings reset").optional("--role", (role != Role::All).then_some(role.name()));
        for (name, value) in cluster.of(role) {
            add(name, value, format!("Remove it: {}", reset.clone().arg(name)));
            if !ARCHIVE_ACCESS.contains(&name.as_str())
                && host.relocation.as_ref().is_some_and(|relocation| relocation.affects(value))
            {
                findings.error(
                    format!("cluster parameter \"{name}\" names a directory that the upgrade moves"),
                    "Use a path without the version.",
                );
            }
        }
    }
    for (name, value) in Arguments::parse(&host.options)?.settings() {
        add(name, value, "Remove it from the server's command line.".to_owned());
        if ARCHIVE_ACCESS.contains(&name) {
            findings.error(
                format!("{name} is on the server's command line, where the upgrade cannot change it"),
                format!(
                    "Make it a cluster parameter: {}",
                    bihactl("settings set").arg(Placeholder::Assignment)
                ),
            );
        }
    }
    // The rehearsal tries the other defaults, but loads no library for them.
    for row in host.superuser_session("biha_db")?.query(SESSION_DEFAULTS, &[])? {
        let (name, is_global): (&str, bool) = (row.get(0), row.get(2));
        if is_global || name.ends_with("_preload_libraries") {
            add(
                name,
                row.get(1),
                "Reset it with ALTER ROLE or ALTER DATABASE; \\drds in psql shows where it is set."
                    .to_owned(),
            );
        }
    }
    Ok(all)
}

pub fn check(findings: &mut Findings, host: &Host, settings: &[Configured]) -> Result<()> {
    let (scratch, version, before) = (host.rehearsal(), host.new.version, findings.errors.len());
    for Configured { name, value, hint } in settings {
        if scratch.try_value(name, value.as_bytes(), "port").is_err() {
            interrupt::check()?;
            findings.error(
                format!("PostgreSQL {version} does not accept parameter \"{name}\" or its value"),
                hint,
            );
        }
    }
    let overrides: Vec<String> =
        Arguments::parse(&host.options)?.settings().map(|(name, value)| format!("{name}={value}")).collect();
    if findings.errors.len() == before
        && let Some(errors) = steps::start_errors_on(&host.server(&host.new), &scratch.pgdata, &overrides)
    {
        findings.error(
            format!("PostgreSQL {version} would not start with this node's configuration:\n{errors}"),
            "Install or remove what the error names.",
        );
    }
    Ok(())
}

/// A server starts without these libraries, but refuses the logins that need them.
pub fn check_session_libraries(findings: &mut Findings, new: &mut Client, settings: &[Configured]) {
    for Configured { name, value, hint } in settings {
        let (directory, loader) = match name.as_str() {
            "session_preload_libraries" => ("", Loader::Superuser),
            "local_preload_libraries" => ("$libdir/plugins/", Loader::OrdinaryRole),
            _ => continue,
        };
        for library in
            items(value).into_iter().map(|item| item.trim_matches('"')).filter(|item| !item.is_empty())
        {
            if let Err(error) = databases::load(
                new,
                loader,
                &format!("{}{library}", if library.contains('/') { "" } else { directory }),
            ) {
                findings.error(format!("{name} needs library \"{library}\": {error}"), hint);
            }
        }
    }
}

//! Checks the contents of each database against the new installation on this host.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use postgres_protocol::escape::escape_literal;

use super::host::{BIHA_VERSION, Host};
use super::tasks::{Goal, Task};
use crate::checks::Findings;
use crate::sql::{self, Client, server_error};
use crate::ui;

/// Transform modules need their language's library, whose name is shorter (`library_name_compare` in pg_upgrade).
const LIBRARIES: &str = "\
SELECT probin FROM pg_proc WHERE oid >= 16384 AND prolang = 13 AND probin IS NOT NULL GROUP BY 1 ORDER BY length(probin), 1";

/// The versioned collations of indexes and partition keys. The column of an ICU locale was renamed in PostgreSQL 17.
const COLLATIONS: &str = "\
WITH used AS (SELECT indexrelid AS relation, unnest(indcollation) AS id FROM pg_index
              UNION SELECT partrelid, unnest(partcollation) FROM pg_partitioned_table),
     known AS (SELECT oid AS id, collprovider AS provider, collversion AS recorded, pg_collation_actual_version(oid) AS actual,
                      coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate) AS locale
               FROM pg_collation c WHERE collprovider <> 'd' AND oid IN (SELECT id FROM used)
               UNION ALL
               SELECT 100, datlocprovider, datcollversion, pg_database_collation_actual_version(oid),
                      coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate)
               FROM pg_database d WHERE datname = current_database())
SELECT provider = 'i', locale, recorded, actual, string_agg(relation::regclass::text, ', ' ORDER BY relation), array_agg(DISTINCT relation)
FROM known JOIN used USING (id) WHERE recorded IS NOT NULL AND relation >= 16384 GROUP BY 1, 2, 3, 4";

/// `new` is a session on a server of the new version. Returns the operator's tasks after the upgrade.
pub fn check(
    findings: &mut Findings,
    host: &Host,
    new: &mut Client,
    accepts_collations: bool,
) -> Result<Vec<Task>> {
    let available = new.query("SELECT name::text, default_version FROM pg_available_extensions", &[])?;
    let available: BTreeMap<String, Option<String>> =
        available.iter().map(|row| (row.get(0), row.get(1))).collect();
    let (version, mut tasks, mut loaded) = (host.new.version, Vec::new(), BTreeSet::new());
    if available.get("biha").and_then(Option::as_deref) != Some(BIHA_VERSION) {
        findings.error(
            format!("PostgreSQL {version} does not have biha {BIHA_VERSION}"),
            "Install the same version of biha for both versions of PostgreSQL.",
        );
    }
    let install = format!(
        "Install its package for PostgreSQL {version} on every host, or drop the objects that need it."
    );
    let databases = sql::databases(&mut host.superuser_session("biha_db")?)?;
    for database in ui::with_progress("checking extensions and collations", "databases", databases) {
        let mut old = host.superuser_session(&database)?;
        for library in old.query(LIBRARIES, &[])?.iter().map(|row| row.get::<_, String>(0)) {
            if loaded.insert(library.clone())
                && let Err(error) = load(new, Loader::Superuser, &library)
            {
                findings
                    .error(format!("database \"{database}\" needs library \"{library}\": {error}"), &install);
            }
        }
        for row in
            old.query("SELECT extname::text, extversion, quote_ident(extname) FROM pg_extension", &[])?
        {
            let (name, installed, identifier): (&str, &str, &str) = (row.get(0), row.get(1), row.get(2));
            match available.get(name) {
                None => {
                    findings.error(format!("database \"{database}\" needs extension \"{name}\""), &install)
                }
                Some(Some(newest)) if newest != installed => {
                    let statement = format!("ALTER EXTENSION {identifier} UPDATE");
                    let text = format!("in database \"{database}\", run {statement}");
                    let goal =
                        Goal::Updated { database: database.clone(), extension: name.to_owned(), statement };
                    tasks.push(Task::new(format!("extension:{database}/{name}"), text, goal));
                }
                Some(_) => {}
            }
        }
        for row in old.query(COLLATIONS, &[])? {
            let (is_icu, locale, recorded, relations): (bool, &str, &str, &str) =
                (row.get(0), row.get(1), row.get(2), row.get(4));
            // Both versions use this host's C library, but each may have its own ICU.
            let next = if is_icu { icu_version(new, locale)? } else { row.get(3) };
            if next.as_deref() == Some(recorded) {
                continue;
            }
            let next = next.as_deref().unwrap_or("none");
            let text = format!(
                "in database \"{database}\", collation \"{locale}\" changes from version {recorded} to {next}, which affects {relations}"
            );
            if accepts_collations {
                tasks.push(Task::new(
                    format!("collation:{database}/{locale}/{recorded}"),
                    format!("rebuild indexes with REINDEX, check partition bounds, and then refresh the collation's recorded version: {text}"),
                    Goal::Rebuilt { database: database.clone(), relations: row.get(5) },
                ));
            } else {
                findings.error(text, "These indexes may return wrong results until they are rebuilt. To rebuild them after the upgrade, add --accept-collation-changes.");
            }
        }
    }
    Ok(tasks)
}

/// With whose privileges a library is loaded. They must not exceed those of the role that could name the library.
#[derive(Clone, Copy)]
pub enum Loader {
    Superuser,
    /// PostgreSQL then loads only the files of `$libdir/plugins`.
    OrdinaryRole,
}

pub fn load(client: &mut Client, loader: Loader, library: &str) -> Result<()> {
    let role = match loader {
        Loader::Superuser => "NONE",
        Loader::OrdinaryRole => "pg_database_owner",
    };
    client
        .batch_execute(&format!("SET LOCAL ROLE {role}; LOAD {}", escape_literal(library)))
        .map_err(|error| server_error(&error))
}

/// `None` if the server has no such locale.
fn icu_version(client: &mut Client, locale: &str) -> Result<Option<String>> {
    let created = client.batch_execute(&format!(
        "BEGIN; CREATE COLLATION public.probe (provider = icu, locale = {})",
        escape_literal(locale)
    ));
    let row = created.and_then(|()| {
        client.query_one("SELECT pg_collation_actual_version('public.probe'::regcollation)", &[])
    });
    client.batch_execute("ROLLBACK")?;
    Ok(row.ok().and_then(|row| row.get(0)))
}

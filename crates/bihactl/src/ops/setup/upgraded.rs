//! The conversion of a directory that pg_upgrade has made of a former leader.
//!
//! pg_upgrade keeps the cluster parameters, which are a table, and none of biha's files.

use anyhow::Result;
use biha_core::failure;

use super::options::NodeOptions;
use crate::conf::{ARCHIVE_ACCESS, CLUSTER_CONF_FILE, Parameters, Role, setting_line};
use crate::hint::{Placeholder, bihactl};
use crate::plan::Step;
use crate::sql::{READING, parameters, superuser_session};
use crate::steps::{self, Addition, Work};
use crate::{files, interrupt, report, ui};

/// The steps, which do nothing on any other server. `chooses_durability` tells whether the options do so.
pub fn additions(node: &NodeOptions, chooses_durability: bool) -> Vec<Addition> {
    let candidates = [
        ("the durability level or max_loss (the level is now node,continue)", chooses_durability),
        ("biha.http_listen, which load balancers and the proxy need", node.http_listen.is_some()),
        ("the nodes' sites", node.site.is_some()),
        ("the election timeout, nquorum and minnodes", false),
        ("the nodes' priorities, can_be_leader and can_vote", false),
        ("the members' password and certificate authority", false),
        ("physical replication slots", false),
    ];
    let lost: Vec<&str> =
        candidates.into_iter().filter(|(_, is_given)| !is_given).map(|(what, _)| what).collect();
    vec![Addition::new(Some(Step::CreateObjects), "", move |work| {
        let Some(parameters) = inherited_parameters(work)? else { return Ok(()) };
        ui::warn(
            &format!(
                "this server was upgraded from a biha cluster, and has not kept:\n  {}",
                lost.join("\n  ")
            ),
            "Set them again. The old nodes must stay stopped, or they elect a second leader.",
        );
        adapt_parameters(work, parameters)
    })]
}

/// `None` unless the server was upgraded. A former member that was not upgraded is beyond timeline 1, because each start promotes it.
fn inherited_parameters(work: &Work) -> Result<Option<Parameters>> {
    // The next step explains a failed login.
    let Ok(mut session) = superuser_session(&work.superuser_login(&work.superuser.dbname)?) else {
        return Ok(None);
    };
    if session
        .query_opt(
            "SELECT FROM pg_database, pg_control_checkpoint() WHERE datname = 'biha_db' AND timeline_id = 1",
            &[],
        )?
        .is_none()
    {
        return Ok(None);
    }
    let mut session = superuser_session(&work.superuser_login("biha_db")?)?;
    let query = "SELECT has_function_privilege('BIHA_REPLICATION_ROLE', $1::text, 'EXECUTE'), to_regclass('biha.parameter_versions') IS NOT NULL \
                 FROM pg_extension WHERE extname = 'biha'";
    let Some(row) = session.query_opt(query, &[&READING[0]])? else { return Ok(None) };
    let (has_grants, has_table): (bool, bool) = (row.get(0), row.get(1));
    let current = if has_table { parameters::current(&mut session)? } else { parameters::Version::default() };
    // An interrupted conversion also leaves the extension, but with its grants and without parameters.
    Ok((!has_grants || current.number > 0).then_some(current.parameters))
}

fn adapt_parameters(work: &mut Work, mut parameters: Parameters) -> Result<()> {
    let archive = Vec::from_iter(parameters.retain(|name, _| !ARCHIVE_ACCESS.contains(&name)));
    // One invalid value would keep the nodes from applying all other parameters and rules.
    let invalid = Vec::from_iter(
        parameters.retain(|name, value| work.server.try_value(name, value.as_bytes(), "port").is_ok()),
    );
    interrupt::check()?;
    if !archive.is_empty() {
        ui::warn_of(
            &failure!(
                "these cluster parameters are removed, because the old archive must not be used any more: {}",
                archive.join(", ")
            )
            .hint(format!(
                "WAL accumulates until you name a new archive: {}",
                bihactl("settings set")
                    .args(["archive_command", "restore_command"].map(Placeholder::CommandFor))
                    .on(&work.server.pgdata)
            ))
            .hint(format!(
                "Then take a new base backup. To show the old values: {}",
                bihactl("settings history").on(&work.server.pgdata)
            )),
        );
    }
    if !invalid.is_empty() {
        ui::warn(
            &format!(
                "these cluster parameters are removed, because PostgreSQL {} does not accept them: {}",
                work.server.tools.version,
                invalid.join(", ")
            ),
            "",
        );
    }
    let removed = [archive, invalid].concat();
    if !removed.is_empty() {
        work.store_parameters(&parameters)?;
    }
    report::set("set_again", removed);
    let text: String = parameters.of(Role::All).map(|(name, value)| setting_line(name, value)).collect();
    if !text.is_empty() {
        work.conf.include_cluster_parameters();
        work.additions
            .push(Addition::new(Some(Step::CheckConfig), "", move |work| apply_at_start(work, &text)));
    }
    Ok(())
}

/// Otherwise parameters such as `archive_mode` would wait for a second restart.
fn apply_at_start(work: &mut Work, text: &str) -> Result<()> {
    let file = work.server.pgdata.join(CLUSTER_CONF_FILE);
    files::edit(&file, text.as_bytes(), 0o600, &mut work.undo)?;
    let Some(errors) = steps::start_errors(&work.server) else { return Ok(()) };
    ui::warn(
        &format!("NO cluster parameter is in force, because the server would not start with them:\n{errors}"),
        &format!(
            "Correct them: {} && {}",
            bihactl("settings set").arg(Placeholder::Assignment).on(&work.server.pgdata),
            bihactl("restart --rolling").on(&work.server.pgdata)
        ),
    );
    files::edit(&file, b"", 0o600, &mut work.undo)
}

//! Tells the operator what the installation of the copy would discard.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use biha_core::wal::history;
use biha_core::{Lsn, Position};

use super::preflight::{Leader, check_subscriptions, require_accepted};
use crate::checks::Findings;
use crate::local_server::LocalServer;
use crate::ops::setup::restore::half_dropped;
use crate::sql::{Client, Login, LossyText, NodeView, superuser_session};
use crate::terminal::render::bytes;
use crate::wal::timeline::history_of_primary;
use crate::{hint, report, ui};

const DATABASES: &str = "SELECT datname::text FROM pg_database";
/// A rewind reads the follower's WAL from the checkpoint before the fork. biha hides a follower's restore_command while it streams.
const FOLLOWER: &str = "\
SELECT min(right(name, 16)), current_setting('biha.autorewind')::bool, current_setting('biha.autoreclone')::bool,
       current_setting('data_checksums')::bool
FROM pg_ls_dir('pg_wal', true, false) name WHERE name ~ '^[0-9A-F]{24}$'";

/// Fails if the copy lacks something whose loss is not accepted, or if the cluster could not start with it. `login` reaches the copy.
pub fn describe(login: &Login, copy: &LocalServer, leader: &mut Leader, accepted: &[String]) -> Result<()> {
    let mut restored = superuser_session(login)?;
    let mut findings = Findings::default();
    check_subscriptions(&mut findings, &mut restored, accepted)?;
    let already_dropped = half_dropped::list(&mut leader.session)?;
    for object in half_dropped::list(&mut restored)?.iter().filter(|object| !already_dropped.contains(object))
    {
        let name = format!("{}:{}", object.kind, object.name);
        require_accepted(&mut findings, accepted, &name, object.describe(), half_dropped::HINT);
    }
    check_prepared_transactions(&mut findings, &mut restored, leader)?;
    findings.report()?;

    let end: Lsn =
        leader.session.query_one("SELECT pg_current_wal_lsn()::text", &[])?.get::<_, &str>(0).parse()?;
    let fork =
        history::fork(&history_of_primary(&mut leader.session)?, end, &history_of_primary(&mut restored)?)
            .context("the copy has all WAL of the cluster")?;
    let discarded = end.0 - fork.lsn.0;
    report::set("discarded_bytes", discarded);
    ui::result("the installation of the copy discards:");
    ui::result(&format!(
        "  all changes after {} on timeline {}: {} of WAL so far, and whatever is written until then",
        fork.lsn,
        fork.timeline,
        bytes(discarded.cast_signed())
    ));
    ui::result("  the later changes of roles, passwords and sequences, and the rows of unlogged tables");
    let kept = names(&mut restored)?;
    let lost = Vec::from_iter(
        names(&mut leader.session)?.into_iter().filter(|name| name != "biha_db" && !kept.contains(name)),
    );
    if !lost.is_empty() {
        ui::result(&format!("  these databases: {}", lost.join(", ")));
    }
    report::set("discarded_databases", lost);

    warn_of_prepared_transactions(&mut restored)?;
    let checksums = |server: &LocalServer| {
        anyhow::Ok(server.control_data()?.value::<u32>("Data page checksum version")? != 0)
    };
    let has_checksums = checksums(copy)?;
    if checksums(&leader.server)? && !has_checksums {
        ui::warn(
            "the copy has no data checksums, because the backup had none",
            "Enable them again after the restore.",
        );
    }
    if leader.session.query_one("SELECT current_setting('archive_mode') = 'off'", &[])?.get(0) {
        ui::warn(
            "the leader does not archive WAL",
            "The restore can be undone for as long as the leader keeps its replaced data. Later that needs a backup server with all WAL until the installation.",
        );
    }
    for node in
        leader.view.nodes.iter().filter(|node| Some(node.id) != leader.view.leader && !node.is_referee())
    {
        describe_repair(leader, node, fork, has_checksums)?;
    }
    for (directory, port) in &login.hosts {
        let psql = hint::client("psql", directory, *port).option("-U", &login.user).database("postgres");
        ui::result(&format!("to query the copy: {psql}"));
    }
    Ok(())
}

/// PostgreSQL does not start with more prepared transactions than its limit.
fn check_prepared_transactions(
    findings: &mut Findings,
    restored: &mut Client,
    leader: &Leader,
) -> Result<()> {
    let count: i64 = restored.query_one("SELECT count(*) FROM pg_prepared_xacts", &[])?.get(0);
    let limit: i64 = leader.server.setting("max_prepared_transactions")?.parse()?;
    if count > limit {
        findings.error(
            format!("{count} transactions were prepared at the target, but max_prepared_transactions is {limit} now"),
            "Raise that setting on all nodes, restart them, and repeat the command.",
        );
    }
    Ok(())
}

/// The coordinator of such a transaction has finished it since, and does not expect it to return.
fn warn_of_prepared_transactions(restored: &mut Client) -> Result<()> {
    for row in
        restored.query("SELECT quote_literal(gid), database::text FROM pg_prepared_xacts ORDER BY 1", &[])?
    {
        let [name, database] = [0, 1].map(|column| row.get::<_, LossyText>(column).0);
        ui::warn(
            &format!(
                "transaction {name} in database \"{database}\" was prepared at the target, and returns with its locks"
            ),
            "End it with COMMIT PREPARED or ROLLBACK PREPARED directly after the restore.",
        );
    }
    Ok(())
}

fn names(session: &mut Client) -> Result<BTreeSet<String>> {
    Ok(session.query(DATABASES, &[])?.iter().map(|row| row.get::<_, LossyText>(0).0).collect())
}

fn describe_repair(leader: &Leader, node: &NodeView, fork: Position, has_checksums: bool) -> Result<()> {
    let row = leader.member_login.at(&node.host, node.port).connect()?.query_one(FOLLOWER, &[])?;
    let size = leader.server.control_data()?.segment_size()?;
    let needed = size.file_containing(fork.timeline, fork.lsn);
    let has_wal = row.get::<_, Option<&str>>(0).is_some_and(|oldest| oldest <= &needed[8..]);
    let is_unlike = row.get::<_, bool>(3) != has_checksums;
    let repair = match (row.get(1), has_wal, row.get(2)) {
        (false, _, _) => "waits for an operator, because biha.autorewind is off",
        (true, _, true) if is_unlike => {
            "is re-cloned, because its data_checksums differs from that of the copy"
        }
        (true, _, false) if is_unlike => {
            "waits for an operator, because its data_checksums differs from that of the copy, and biha.autoreclone is off"
        }
        (true, true, _) => "has the WAL of the target, and is probably rewound",
        (true, false, true) => "is rewound with WAL from its restore_command, or else re-cloned",
        (true, false, false) => {
            "is rewound with WAL from its restore_command, or else waits for an operator, because biha.autoreclone is off"
        }
    };
    ui::result(&format!("node {} {repair}", node.id));
    Ok(())
}

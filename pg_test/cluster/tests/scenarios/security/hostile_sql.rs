//! Wrong arguments of biha's SQL functions, and calls by roles that may not make them, give a clear error and change
//! nothing.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;

use crate::common::LONG_ENOUGH;

/// Functions that only read.
const READING: [&str; 32] = [
    "check_database",
    "config",
    "config_v1",
    "configuration_errors",
    "durability",
    "error_details",
    "explain_failover",
    "disk_usage",
    "free_space",
    "get_ssn",
    "history",
    "kept_slots",
    "lost_transactions",
    "max_loss",
    "failover_estimate",
    "heartbeat_gaps",
    "last_verification",
    "repair_verification",
    "missing_wal",
    "monitoring",
    "nodes",
    "open_transactions",
    "probe_failures",
    "problems",
    "run_checks",
    "read_only_default",
    "resilience",
    "rotation",
    "scheduled",
    "site_resilience",
    "status",
    "topology",
];
/// Functions without arguments that change something, show what is not for everybody, or give the servers work.
const WITHOUT_ARGUMENTS: [&str; 21] = [
    "acknowledge_lost_commits",
    "check_archive_command",
    "check_logins",
    "check_parameters",
    "check_restore_command",
    "check_service",
    "check_start",
    "client_rule_lines",
    "client_rules",
    "file_settings",
    "get_magic_string",
    "parameter_status",
    "reclone",
    "reclone_follower",
    "reload",
    "reset_node_error",
    "restart",
    "try_client_rules",
    "try_parameters",
    "unloaded_files",
    "user_name_maps",
];

/// What everybody may call. The scenarios of `applications.rs` do, as an ordinary role.
const FOR_APPLICATIONS: [&str; 4] = ["commit_outcome", "commit_token", "conninfo", "wait_for_lsn"];

/// Numbers that no node has.
const NO_NODE: &[&str] = &["0", "-1", "2147483647", "-2147483648", "99"];
const NO_PORT: &[&str] = &["0", "-1", "65536", "2147483647"];
const NO_FUTURE: &[&str] =
    &["'2001-01-01'", "'4713-01-01 BC'", "'-infinity'", "'infinity'", "'294276-01-01'"];

/// A right argument, and wrong ones for its place.
type Argument = (&'static str, &'static [&'static str]);

/// Functions with arguments. A wrong argument must give SQLSTATE 22023, and NULL 22004.
const FUNCTIONS: &[(&str, &[Argument])] = &[
    ("set_leader", &[("2", NO_NODE)]),
    ("set_leader", &[("2", &["0", "-1", "-2147483648"]), ("true", &["false"])]),
    (
        "switchover",
        &[
            ("2", NO_NODE),
            ("'1 s'", &["'-1 ms'", "'601 s'", "'1000 years'"]),
            ("'terminate'", &["''", "'Cancel'", "repeat('x', 100000)"]),
        ],
    ),
    ("acknowledge", &[("'shop'", &[])]),
    ("declare_intact", &[("2", NO_NODE)]),
    ("install_restore", &[("2", &["-1"]), ("9", &["-1"])]),
    ("set_ssn", &[("2", NO_NODE)]),
    ("add_to_ssn", &[("2", NO_NODE)]),
    ("remove_from_ssn", &[("2", NO_NODE)]),
    ("set_sync_sites", &[("0", &["-1", "1", "-2147483648", "2147483647"])]),
    ("set_sync_standbys_min", &[("-1", &["-2", "2", "-2147483648", "2147483647"])]),
    (
        "force_quorum",
        &[
            // Whoever is asked, the others are there: no quorum has to be forced.
            ("ARRAY[1]", &["ARRAY[]::int[]", "ARRAY[0]", "ARRAY[99]", "ARRAY[1, 2]", "ARRAY[1]", "ARRAY[2]"]),
            ("'fire'", &["''", "' '", "repeat('x', 100000)"]),
        ],
    ),
    ("accept_loss", &[("'fire'", &["''", "' '", "repeat('x', 100000)"])]),
    ("remove_node", &[("2", NO_NODE)]),
    ("set_priority", &[("2", NO_NODE), ("-1", &["-2", "60001", "-2147483648"])]),
    ("set_can_vote", &[("2", NO_NODE), ("true", &[])]),
    ("set_can_be_leader", &[("2", NO_NODE), ("true", &[])]),
    (
        "add_node",
        &[
            // Another member has the number 2.
            ("4", &["0", "-1", "-2147483648", "2"]),
            (
                "'db4'",
                &[
                    "''",
                    "'a b'",
                    "E'a\\nb'",
                    "'a,b'",
                    "'/tmp'",
                    "'a''b'",
                    "repeat('x', 256)",
                    "repeat('x', 100000)",
                ],
            ),
            ("5432", NO_PORT),
            ("5433", NO_PORT),
            ("'regular'", &["''", "'king'", "repeat('x', 100000)"]),
        ],
    ),
    ("set_heartbeat_max_lost", &[("10", &["0", "-1", "1", "1001", "2147483647"])]),
    ("set_heartbeat_send_period", &[("200", &["0", "-1", "9", "60001", "2147483647"])]),
    ("set_no_wal_on_follower", &[("20000", &["0", "-1", "999", "86400001"])]),
    ("set_nquorum", &[("2", &["-1", "4", "2147483647"])]),
    ("set_minnodes", &[("2", &["-1", "4", "2147483647"])]),
    ("set_nquorum_and_minnodes", &[("2", &["-1", "4", "2147483647"]), ("2", &["-1", "4", "2147483647"])]),
    ("set_sync_standbys", &[("0", &["-1", "3", "2147483647"])]),
    (
        "register_callback",
        &[
            ("'NODE_ADDED'", &["''", "'KING'"]),
            ("'version'", &["''", "'a b'", "'version()'", "repeat('x', 64)", "'a.b.c.d'"]),
            // An unknown database has an SQLSTATE of its own.
            ("'postgres'", &[]),
        ],
    ),
    (
        "set_parameter",
        &[
            ("'work_mem'", &["''", "'a b'", "'include'", "'port'", "'biha.nquorum'", "repeat('x', 100000)"]),
            ("'8MB'", &["''", "'much'", "E'8MB\\n'", "repeat('1', 100000)"]),
            ("'all'", &["''", "'referee'", "repeat('x', 100000)"]),
        ],
    ),
    (
        "set_client_rules",
        &[
            ("'pg_hba'", &["''", "'postgresql'", "repeat('x', 100000)"]),
            ("'{}'", &["ARRAY['']", "ARRAY['local all all trust']", "ARRAY[E'host a\\nb']"]),
        ],
    ),
    ("reset_parameter", &[("'work_mem'", &["''", "'a b'"]), ("'all'", &["'referee'"])]),
    (
        "apply_parameters",
        &[(
            "'{}'",
            &[
                "'[]'",
                r#"'{"work_mem": "8MB"}'"#,
                r#"'{"all": {"work_mem": 8192}}'"#,
                r#"'{"all": {"work_mem": "8MB", "WORK_MEM": "9MB"}}'"#,
                r#"'{"leader": {"max_connections": "200"}}'"#,
            ],
        )],
    ),
    ("unregister_callback", &[("1", &[])]),
    (
        "commit_outcome",
        &[(
            "''",
            &["''", "'1'", "repeat('1', 57)", "repeat('0', 57)", "repeat('ä', 57)", "repeat('1', 100000)"],
        )],
    ),
    ("wait_for_lsn", &[("'0/1'", &[]), ("'1 s'", &["'-1 s'", "'-1 month'"])]),
    // It is off already, so the right arguments change nothing.
    ("service_mode", &[("false", &[]), ("false", &[])]),
    ("set_encryption", &[("false", &[])]),
    (
        "repair_block",
        &[
            ("'pg_class'", &["'biha.status_v'"]),
            ("'main'", &["''", "'Main'", "repeat('x', 100000)"]),
            ("0", &["-1", "1000000", "4294967295", "9223372036854775807"]),
        ],
    ),
    (
        "repair_block",
        &[
            ("'global/1262'", &["''", "'pg_wal/1'", "'base/5/x'", "'/etc/passwd'", "'base/5/4000000000'"]),
            ("0", &["-1", "1000000", "4294967295"]),
        ],
    ),
    ("rotate", &[("'password'", &["''", "'Password'", "repeat('x', 100000)"]), ("false", &[])]),
    ("damaged_blocks", &[("false", &[])]),
    ("hot_pages", &[("1", &["-1", "-2147483648"])]),
    ("prewarm", &[("'1 s'", &["'-1 s'", "'25 hours'", "'1000 years'"])]),
    ("check_database", &[("1", &[])]),
    (
        "block_for_leader",
        &[
            ("1663", &["-1", "4294967296"]),
            ("5", &["-1"]),
            ("1259", &["-1"]),
            ("'main'", &["''", "'Main'"]),
            ("0", &["-1", "4294967295"]),
            ("1", &["-1"]),
            ("'0/1'", &["''", "'0'", "repeat('x', 100000)"]),
        ],
    ),
    ("set_voting_site", &[("''", &["'nowhere'", "'a b'", "repeat('x', 100000)"])]),
    (
        "set_durability",
        &[("'async'", &["''", "'sync'", "'site'", "repeat('x', 100000)"]), ("'wait'", &["''", "'on'"])],
    ),
    (
        "set_max_loss",
        &[("'off'", &["''", "'1'", "'0s'", "'2TB'", "repeat('9', 100000)"]), ("'wait'", &["''", "'on'"])],
    ),
    ("set_max_replay_lag", &[("'off'", &["''", "'2'", "'999ms'", "'2h'", "'1MB'", "repeat('9', 100000)"])]),
    ("schedule_switchover", &[("'2999-01-01'", NO_FUTURE), ("2", NO_NODE)]),
    ("schedule_restart", &[("'2999-01-01'", NO_FUTURE), ("false", &[]), ("2", NO_NODE)]),
    ("schedule_switchover_from", &[("1", &["0", "-1"]), ("'2999-01-01'", NO_FUTURE), ("2", NO_NODE)]),
    ("run_checks", &[("0", &["-1"])]),
    ("rollback_parameters", &[("0", &["-1", "99"])]),
    ("cancel_scheduled", &[("'restart'", &["''", "'Restart'", "repeat('x', 100000)"])]),
    (
        "verify",
        &[
            ("'{postgres}'", &["'{}'"]),
            ("'{pg_am}'", &["'{}'", "'{a.b.c}'", "ARRAY['']", "ARRAY['t; SELECT 1']"]),
            ("0", &["-1"]),
            ("'1 s'", &["'-1 s'"]),
            ("false", &[]),
        ],
    ),
    ("verify_step", &[("''", &["''", "'e30='", "repeat('x', 100000)"])]),
    ("set_lossless", &[("'warn'", &["''", "'perhaps'", "repeat('x', 100000)"])]),
];

/// The functions with an argument that may be NULL, and its position.
const NULLABLE: [(&str, usize); 6] = [
    ("acknowledge", 0),
    ("verify", 0),
    ("verify", 1),
    ("schedule_switchover", 1),
    ("schedule_switchover_from", 2),
    ("schedule_restart", 2),
];

/// Calls that look wrong, and succeed because they ask for what is in force already.
const AS_IT_IS: [&str; 2] = ["set_nquorum(0)", "set_minnodes(0)"];

/// The functions of the schema biha that can be called, with their number of arguments.
fn functions(node: &Node) -> Result<Vec<(String, usize)>> {
    let sql = "SELECT proname, pronargs FROM pg_proc
        WHERE pronamespace = 'biha'::regnamespace AND prorettype <> 'trigger'::regtype ORDER BY 1";
    let rows = node.biha(sql)?;
    let pair = |row: &Vec<Option<String>>| Some((row[0].clone()?, row[1].as_ref()?.parse().ok()?));
    rows.iter().map(|row| pair(row).context("a name and a number")).collect()
}

/// A call of the function with right arguments, but for the one at position `changed`.
fn call(function: &str, arguments: &[Argument], changed: usize, value: &str) -> String {
    let values: Vec<&str> = arguments
        .iter()
        .enumerate()
        .map(|(at, (right, _))| if at == changed { value } else { right })
        .collect();
    format!("{function}({})", values.join(", "))
}

/// The call fails with this SQLSTATE.
fn refused(node: &Node, role: &str, call: &str, state: &str) -> Result<()> {
    let short: String = call.chars().take(60).collect();
    let verb = if call.starts_with("wait_for_lsn") || call.starts_with("prewarm") {
        "CALL"
    } else {
        "SELECT * FROM"
    };
    let error = match node.biha(&format!("SET ROLE {role}; {verb} biha.{call}")) {
        Ok(rows) => bail!("{short} on node {} as {role} was done: {rows:?}", node.id),
        Err(error) => error,
    };
    let found = sqlstate(&error).with_context(|| format!("{short}: {error:#}"))?;
    ensure!(found == state, "{short} on node {} as {role}: {found} instead of {state}: {error:#}", node.id);
    Ok(())
}

/// Wrong arguments are refused on every node, by the node itself or by the leader. Gives the number of calls.
fn wrong_arguments(node: &Node) -> Result<usize> {
    let mut calls = 0;
    for (function, arguments) in FUNCTIONS {
        for (at, (_, wrong)) in arguments.iter().enumerate() {
            for value in *wrong {
                refused(node, "postgres", &call(function, arguments, at, value), "22023")?;
                calls += 1;
            }
            if !NULLABLE.contains(&(function, at)) {
                refused(node, "postgres", &call(function, arguments, at, "NULL"), "22004")?;
                calls += 1;
            }
        }
    }
    refused(node, "postgres", "add_node(4, 'db4', 1, 2, 'witness')", "22023")?;
    refused(node, "postgres", "switchover(2, '0 s', 'cancel')", "22023")?;
    refused(node, "postgres", "conninfo(readers => NULL)", "22004")?;
    refused(node, "postgres", "install_restore(2, 9)", "55000")?;
    refused(node, "\"BIHA_CLUSTER_MANAGEMENT_ROLE\"", "install_restore(2, 9)", "42501")?;
    for call in AS_IT_IS {
        ensure!(node.biha_value(&format!("SELECT biha.{call}"))? == "t", "{call} on node {}", node.id);
    }
    Ok(calls + 5 + AS_IT_IS.len())
}

/// The roles `nobody` and the one for replication may call no function, and `watcher` only those that read. Gives the
/// number of calls.
fn lesser_roles(node: &Node, functions: &[(String, usize)]) -> Result<usize> {
    let mut calls = 0;
    for (function, arguments) in functions {
        if FOR_APPLICATIONS.contains(&function.as_str()) {
            continue;
        }
        // The right to call the function is checked before its arguments.
        let right = match FUNCTIONS.iter().find(|(name, right)| name == function && right.len() == *arguments)
        {
            Some((_, right)) => call(function, right, usize::MAX, ""),
            None => format!("{function}()"),
        };
        ensure!(right.contains(',') || *arguments < 2, "{right} has {arguments} arguments");
        for role in ["nobody", "\"BIHA_REPLICATION_ROLE\""] {
            refused(node, role, &right, "42501")?;
            calls += 1;
        }
        if READING.contains(&function.as_str()) {
            node.biha(&format!("SET ROLE watcher; SELECT * FROM biha.{right}"))?;
        } else {
            refused(node, "watcher", &right, "42501")?;
        }
        calls += 1;
    }
    // Reading these settings starts a program. A scan of all settings must not read them, or it would be refused as well.
    node.biha("SET ROLE nobody; SELECT count(*) FROM pg_settings; SHOW ALL")?;
    for setting in ["archive_refusal", "start_errors"] {
        let show = |role: &str| node.biha(&format!("SET ROLE {role}; SHOW biha.{setting}"));
        let error = show("watcher").err().with_context(|| format!("a watcher may read biha.{setting}"))?;
        ensure!(sqlstate(&error).as_deref() == Some("42501"), "{error:#}");
        show("\"BIHA_CLUSTER_MANAGEMENT_ROLE\"")?;
        calls += 2;
    }
    for view in ["status_v", "nodes_v", "topology_v", "scheduled_v"] {
        refused(node, "nobody", view, "42501")?;
        node.biha(&format!("SET ROLE watcher; SELECT * FROM biha.{view}"))?;
        calls += 2;
    }
    Ok(calls)
}

/// The configuration, the leader and the term, as each node shows them.
fn seen(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let sql = "SELECT (SELECT string_agg(c::text, E'\\n' ORDER BY id) FROM biha.config() c)
        || (SELECT DISTINCT concat(' leader ', leader_id, ' term ', term) FROM biha.status())";
    cluster.nodes().iter().map(|node| node.biha_value(sql)).collect()
}

#[test]
fn hostile_sql() {
    let expected = [expect("ERROR:  ", "what is refused")];
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.biha("CREATE ROLE nobody; CREATE ROLE watcher IN ROLE biha_monitoring")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let before = seen(cluster)?;
        ensure!(before.len() == 1, "the nodes see different things: {before:?}");
        let functions = functions(leader)?;
        let named = FUNCTIONS.iter().map(|(name, _)| *name).chain(READING).chain(WITHOUT_ARGUMENTS);
        let named: BTreeSet<&str> = named.chain(FOR_APPLICATIONS).collect();
        let there: BTreeSet<&str> = functions.iter().map(|(name, _)| name.as_str()).collect();
        ensure!(named == there, "the table does not fit: {:?}", named.symmetric_difference(&there));
        for node in [leader, cluster.others(leader.id)[0]] {
            figures.note(&format!("calls refused on node {}", node.id), wrong_arguments(node)?);
            figures
                .note(&format!("calls of lesser roles on node {}", node.id), lesser_roles(node, &functions)?);
        }
        let after = seen(cluster)?;
        ensure!(after == before, "something changed:\n{before:?}\n{after:?}");
        Ok(())
    });
}

//! A server with a realistic configuration is converted, gets followers, and undergoes every command that uses SQL.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{self, both_streams, output};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, bihactl_for, failover_lines};

/// These run on the first node, in this order. After each group the cluster must settle.
const COMMANDS: [&[&str]; 8] = [
    &[
        "status",
        "status --json",
        "history",
        "history --json",
        "doctor",
        "cluster show-config",
        "verify",
        "verify-wal",
        "repair --scan --yes",
        "upgrade --finish",
    ],
    &["config client --driver jdbc", "config barman", "reload", "service-mode on", "service-mode off"],
    &[
        r"settings set application_name=a\b",
        "settings show",
        "settings history",
        "settings reset application_name",
        "settings rollback 1",
    ],
    &["rotate password", "rotate certificates", "encryption off", "encryption on"],
    &["drill --yes"],
    &["reclone --id 3 --yes"],
    &["switchover --to 2 --dry-run", "switchover --to 2"],
    &["restart --rolling"],
];

/// Returns the output if the command fails.
fn failure_of(cluster: &Cluster, node: &Node, line: &str) -> Result<Option<String>> {
    let done = output(&mut bihactl_for(cluster, node, &line.split(' ').collect::<Vec<_>>()))?;
    Ok((!done.status.success()).then(|| format!("{line}: {}", both_streams(&done))))
}

fn convert(cluster: &mut Cluster, configuration: &str) -> Result<()> {
    let node = cluster.next_node()?;
    provision::plain_primary(cluster, &node)?;
    let known = node.value("SELECT string_agg(name, ' ') FROM pg_settings")?;
    let is_known = |name: &str| name.contains('.') || known.split(' ').any(|known| known == name);
    let lines =
        configuration.lines().filter(|line| line.split_once(" = ").is_some_and(|(name, _)| is_known(name)));
    node.append("postgresql.conf", &lines.map(|line| format!("{line}\n")).collect::<String>())?;
    node.query("CREATE TABLE t AS SELECT 0 AS n")?;
    node.restart(StopMode::Fast)?;
    run::run(provision::bihactl(cluster, "init", &node).args(["--convert", "--username", "postgres"]))?;
    node.restart(StopMode::Fast)?;
    cluster.adopt(node)?.wait_state(&["LEADER_RW"], LONG_ENOUGH).map(drop)
}

/// The former leader has a row on disk that the others lack.
fn fail_over_and_rewind(cluster: &Cluster) -> Result<()> {
    let old = cluster.settle()?;
    old.stop_replicating()?;
    old.query("SET synchronous_commit = local; INSERT INTO public.t VALUES (-1)")?;
    old.query("CHECKPOINT")?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    old.start()?;
    old.wait_value("the rewind", "SELECT min(n) FROM public.t", "0", LONG_ENOUGH)
}

fn tour(name: &str, configuration: &str) {
    let lines = [
        failover_lines(),
        vec![
            expect(" FATAL:  ", "nodes restart, and logins are tested"),
            expect("parallel worker 55000 ERROR:  ", "a restart ends a parallel query of the test"),
        ],
    ]
    .concat();
    run(name, Cluster::builder().nodes(0), &lines, |cluster, _| {
        convert(cluster, configuration)?;
        cluster.add_node()?;
        cluster.add_node()?;
        // pg_basebackup needs a temporary file, so this limit cannot apply to the whole server.
        cluster.leader()?.query("ALTER DATABASE biha_db SET temp_file_limit = 0")?;
        let mut failures = Vec::new();
        for group in COMMANDS {
            cluster.leader()?.query("INSERT INTO public.t VALUES (1)")?;
            for line in group.iter().chain(&["status --wait"]) {
                failures.extend(failure_of(cluster, cluster.node(1), line)?);
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        fail_over_and_rewind(cluster)?;
        let leader = cluster.settle()?;
        ensure!(leader.value("SELECT sum(n) FROM public.t")? == COMMANDS.len().to_string(), "rows were lost");
        let removal = format!("remove --id {} --dry-run", cluster.others(leader.id)[0].id);
        for line in ["status --wait", "verify", &removal, "off --dry-run"] {
            failures.extend(failure_of(cluster, leader, line)?);
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    });
}

#[test]
fn a_server_for_transactions() {
    tour(test_name!(), include_str!("../../../configurations/transactions.conf"));
}

#[test]
fn a_server_for_reports() {
    tour(test_name!(), include_str!("../../../configurations/reporting.conf"));
}

#[test]
fn a_hardened_server() {
    tour(test_name!(), include_str!("../../../configurations/hardened.conf"));
}

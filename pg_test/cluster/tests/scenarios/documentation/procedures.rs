//! The commands of docs/recover/runbooks.md do what the page says, and each of its rows is shown by a test.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};

const PAGE: &str = include_str!("../../../../../docs/recover/runbooks.md");

/// The rows that have nothing to type, or lead to a longer procedure, each with the scenario that shows it.
const SHOWN_BY: [(&str, &str); 22] = [
    ("reboot of a host", "planned_changes_leave_no_commit_in_doubt"),
    (
        "a migration has damaged the database",
        "the_cluster_goes_back_keeps_its_settings_and_can_undo_the_step",
    ),
    ("repair of a host for some hours", "follower_restart_disturbs_nobody"),
    ("PostgreSQL minor upgrade", "planned_changes_leave_no_commit_in_doubt"),
    ("biha upgrade", "one_command_upgrades_a_cluster_of_0_7_0"),
    ("PostgreSQL major upgrade", "pg_upgrade_makes_a_cluster_of_the_new_version"),
    ("change of address", "a_node_with_other_ports_is_found_again_and_can_lead"),
    ("shutdown of all hosts", "whole_cluster_stopped_and_started_in_any_order"),
    ("the leader's server crashes", "kill9_postmaster_fails_over_and_rejoins"),
    ("the leader's host or network fails", "silent_loss_of_leader"),
    ("a follower or the referee is down", "follower_restart_disturbs_nobody"),
    ("two of three nodes are down", "leader_alone_is_read_only"),
    ("a backup server is down", "a_backup_server_goes_on_at_each_leader"),
    ("HAProxy, PgBouncer or the virtual IP is down", "the_address_follows_the_leader"),
    ("a node is lost", "membership_add_remove_under_load"),
    ("the referee is lost", "a_referee_is_lost_and_made_anew"),
    ("all nodes are lost", "a_lost_cluster_comes_back_with_every_row"),
    ("the backup server is lost", "barman_goes_on_with_the_printed_configuration"),
    ("rows were deleted by mistake", "deleted_rows_come_back_and_later_rows_stay"),
    ("biha itself is the problem", "what_was_written_without_biha_comes_back"),
    ("the leader's site is down, with a referee at a third site", "either_site_goes_on_in_relaxed_mode"),
    ("the lost site returns", "a_lost_site_comes_back_by_itself"),
];

/// The first two cells of each row.
fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = PAGE.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" | ");
        Some((cells.next()?, cells.next()?))
    });
    rows.filter(|(what, _)| *what != "situation")
}

/// Types the commands of a row on this node's machine. Returns what they print.
pub fn type_row(cluster: &Cluster, node: &Node, what: &str) -> Result<String> {
    let (_, cell) = rows().find(|(name, _)| *name == what).with_context(|| format!("no row \"{what}\""))?;
    let mut printed = Vec::new();
    for code in cell.split('`').skip(1).step_by(2) {
        if let Some(arguments) = code.strip_prefix("bihactl ") {
            let mut shell = node.runner.command("sh");
            shell
                .args(["-c", &format!("exec \"$0\" {arguments} -D \"$1\"")])
                .args([&cluster.bihactl, &node.data]);
            let done = output(&mut shell)?;
            ensure!(done.status.success(), "{code}: {}", both_streams(&done));
            printed.push(both_streams(&done));
        } else if code.starts_with("SELECT ") {
            printed.push(format!("{:?}", node.biha(code).context(code)?));
        }
    }
    ensure!(!printed.is_empty(), "row \"{what}\" has nothing to type");
    Ok(printed.join("\n"))
}

#[test]
fn each_row_has_a_test() -> Result<()> {
    let sources = super::manual::scenario_sources()?;
    let typed: Vec<&str> = sources.split("type_row(").filter_map(|call| call.split('"').nth(1)).collect();
    for (what, scenario) in SHOWN_BY {
        ensure!(rows().any(|(name, _)| name == what), "the page has no row \"{what}\"");
        ensure!(sources.contains(&format!("fn {scenario}()")), "there is no scenario {scenario}");
    }
    for (what, _) in rows() {
        ensure!(
            typed.contains(&what) || SHOWN_BY.iter().any(|(name, _)| *name == what),
            "\"{what}\" has no test"
        );
    }
    Ok(())
}

/// Waits until each node has heard that the two followers follow.
fn all_know_it(cluster: &Cluster) -> Result<()> {
    let followers = "SELECT count(*) FROM biha.status_v WHERE state = 'FOLLOWER'";
    cluster
        .nodes()
        .iter()
        .try_for_each(|node| node.wait_biha_value("two followers", followers, "2", LONG_ENOUGH))
}

#[test]
fn the_planned_procedures_lose_nothing() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  node error NODE_REMOVED", "a machine is replaced"));
    run(test_name!(), http::with_http(), &expected, |cluster, _| {
        let third = cluster.node(3);
        let oracle = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
        all_know_it(cluster)?;
        type_row(cluster, third, "change of leader")?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == 2, "another node leads");
        all_know_it(cluster)?;
        let started = third.value("SELECT pg_postmaster_start_time()")?;
        type_row(cluster, third, "restart for a new setting")?;
        ensure!(third.value("SELECT pg_postmaster_start_time()")? != started, "it has not restarted");
        type_row(cluster, third, "network maintenance")?;
        type_row(cluster, third, "preferring a node as the leader")?;
        third.wait_biha_value(
            "the priority",
            "SELECT priority FROM biha.config() WHERE id = 3",
            "100",
            LONG_ENOUGH,
        )?;
        make_leader(cluster, 1)?;
        all_know_it(cluster)?;
        type_row(cluster, third, "keeping a node from leading")?;
        third.wait_biha_value(
            "the exclusion",
            "SELECT can_be_leader FROM biha.config() WHERE id = 3",
            "f",
            LONG_ENOUGH,
        )?;
        let printed = type_row(cluster, third, "the HAProxy host is lost")?;
        ensure!(cluster.addresses().iter().all(|node| printed.contains(&node.host)), "{printed}");

        type_row(cluster, third, "host replacement")?;
        third.wait_biha_value("two members", "SELECT count(*) FROM biha.config()", "2", LONG_ENOUGH)?;
        cluster.forget(1)?.kill_all()?;
        oracle.wait_acks(5, LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

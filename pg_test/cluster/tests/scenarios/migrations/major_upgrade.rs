//! The commands of docs/operate/manual-major-upgrade.md for pg_upgrade lead to a cluster with the old cluster's settings.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader};
use crate::documentation::manual;
use crate::migrations::in_place_upgrade::commands::{allow_earlier_release, new_bindir};

const PAGE: &str = include_str!("../../../../../docs/operate/manual-major-upgrade.md");

fn upgraded(old: &Node) -> Node {
    Node { data: old.data.with_extension("new"), bindir: new_bindir(), ..old.clone() }
}

fn type_page(cluster: &Cluster, figures: &mut Figures) -> Result<()> {
    let mut stopped = None;
    for (id, command) in manual::commands(PAGE, "## With pg_upgrade") {
        let (old, new) = (cluster.node(id), upgraded(cluster.node(id)));
        let command = command
            .replace("OLD", &old.bindir.to_string_lossy())
            .replace("NEW", &new.bindir.to_string_lossy())
            .replace("/data/new", &new.data.to_string_lossy())
            .replace("/archive/", &format!("{}/", cluster.directory.display()))
            .replace("--start", &format!("--start -p {} --log {}", new.address.port, new.log.display()));
        let said = run_program(&mut manual::shell(cluster, old, &command))?;
        if command.contains("initdb") {
            // "Copy your settings."
            let sockets = cluster.directory.join("sockets");
            new.append(
                "postgresql.conf",
                &format!(
                    "unix_socket_directories = '{}'\nlog_line_prefix = '%m [%p] %b %e '\n",
                    sockets.display()
                ),
            )?;
            new.prepend("pg_hba.conf", "host all postgres samenet trust\n")?;
        } else if command.ends_with(" stop") {
            stopped = Some(Instant::now());
        } else if command.starts_with("bihactl init") {
            new.query("INSERT INTO t VALUES (0)")?;
            figures.time("nobody could write for", stopped.context("the leader was not stopped")?.elapsed());
            ensure!(
                ["durability level", "archive_command", "removed_since"]
                    .iter()
                    .all(|lost| said.contains(lost)),
                "{said}"
            );
            ensure!(new.value("SHOW archive_mode")? == "on" && new.value("SHOW archive_command")?.is_empty());
            ensure!(cluster.node(2).start().is_err(), "an old follower runs");
        }
    }
    Ok(())
}

#[test]
fn pg_upgrade_makes_a_cluster_of_the_new_version() {
    require(Need::LaterPostgres);
    run(
        test_name!(),
        Cluster::builder().network(Network::Namespaces).sync_standbys(1),
        &fault_lines(),
        |cluster, figures| {
            let leader = make_leader(cluster, 1)?;
            let [old_archive, new_archive] = ["old", "new"].map(|name| cluster.directory.join(name));
            make_directory(&old_archive)?;
            make_directory(&new_archive)?;
            leader.query("CREATE TABLE t AS SELECT generate_series(1, 100000) AS n")?;
            expect_exit(
                cluster,
                leader,
                &[
                    "settings",
                    "set",
                    "archive_mode=on",
                    &format!("archive_command=cp %p {}/%f", old_archive.display()),
                ],
                0,
            )?;
            leader.biha(r#"UPDATE biha.parameter_versions SET parameters = jsonb_set(parameters, '{all,removed_since}', '"1"')"#)?;
            allow_earlier_release(leader)?;

            let typed = type_page(cluster, figures);
            for id in 1..=3 {
                let old = cluster.forget(id)?;
                cluster.adopt(upgraded(&old))?;
            }
            typed?;
            let leader = cluster.settle()?;
            ensure!(leader.biha_value("SELECT level FROM biha.durability()")? == "node");
            leader.kill_all()?;
            let next = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            ensure!(next.value("SELECT count(*) FROM t")? == "100001", "rows are missing");
            wait_for("the health check", LONG_ENOUGH, || {
                http::status(next, "/primary").is_ok_and(|status| status == 200)
            })?;
            let history = new_archive.join(format!("{:08X}.history", next.timeline()?));
            wait_for("the new timeline in the new archive", LONG_ENOUGH, || history.exists())?;
            ensure!(
                !old_archive.join("00000002.history").exists(),
                "the new cluster has written into the old archive"
            );
            Ok(())
        },
    );
}

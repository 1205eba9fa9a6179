//! The commands of docs/major-upgrade.md for pg_upgrade lead to a cluster of the new version. `make test-major-upgrade` runs this.

use std::env;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};

const PAGE: &str = include_str!("../../../../docs/major-upgrade.md");

/// The commands for pg_upgrade, each with the number of the node on whose machine it is typed.
fn commands() -> impl Iterator<Item = (u32, &'static str)> {
    let lines = PAGE.lines().skip_while(|line| *line != "## With pg_upgrade").skip(1);
    lines.take_while(|line| !line.starts_with("## ")).filter_map(|line| {
        let (node, command) = line.trim().strip_prefix("db")?.split_once("$ ")?;
        Some((node.parse().ok()?, command))
    })
}

/// The page's command with this machine's names. The nodes share one machine, so each has its own port.
fn typed(command: &str, cluster: &Cluster, old: &Node, new: &Node) -> String {
    let (bindir, port) = (new.bindir.display(), new.address.port);
    let command = match command.strip_prefix("bihactl ") {
        Some(arguments) => format!(
            "{} {arguments} -p {port} --bindir {bindir} --log {}",
            cluster.bihactl.display(),
            new.log.display()
        ),
        None => command.to_owned(),
    };
    command
        .replace("OLD", &old.bindir.to_string_lossy())
        .replace("NEW", &bindir.to_string())
        .replace("/data/pg", &old.data.to_string_lossy())
        .replace("/data/new", &new.data.to_string_lossy())
        .replace(&format!("--host db{}", old.id), &format!("--host {}", old.address.host))
}

#[test]
fn pg_upgrade_makes_a_cluster_of_the_new_version() {
    let bindir = PathBuf::from(env::var_os("BIHA_NEW_BINDIR").expect("use make test-major-upgrade"));
    run(
        test_name!(),
        Cluster::builder().network(Network::Namespaces),
        &failover_lines(),
        |cluster, figures| {
            let leader = make_leader(cluster, 1)?;
            leader.query("CREATE TABLE t AS SELECT generate_series(1, 100000) AS n")?;
            let version = "SELECT current_setting('server_version_num')::int / 10000";
            let old_version: u32 = leader.value(version)?.parse()?;
            let upgraded = |old: &Node| Node {
                data: old.data.with_extension("new"),
                bindir: bindir.clone(),
                ..old.clone()
            };
            let mut stopped = None;
            for (id, command) in commands() {
                let (old, new) = (cluster.node(id), upgraded(cluster.node(id)));
                if command.starts_with("bihactl init") {
                    // "Take your settings over".
                    let sockets = cluster.directory.join("sockets");
                    let settings = format!(
                        "listen_addresses = '*'\nunix_socket_directories = '{}'\nlog_line_prefix = '%m [%p] %b %e '\n",
                        sockets.display()
                    );
                    new.append("postgresql.conf", &settings)?;
                    new.prepend("pg_hba.conf", "host all postgres samenet trust\n")?;
                }
                let mut shell = old.runner.command("sh");
                shell.current_dir(&cluster.directory).env("PGHOST", &old.address.host);
                shell.env("PGPORT", old.address.port.to_string());
                if command.contains("pg_upgrade") {
                    shell.env_remove("PGHOST");
                }
                run_program(shell.args(["-c", &typed(command, cluster, old, &new)]))?;
                if id == 1 && command.ends_with(" stop") {
                    stopped = Some(Instant::now());
                } else if command.starts_with("bihactl init") {
                    new.query("INSERT INTO t VALUES (0)")?;
                    figures.time(
                        "nobody could write for",
                        stopped.context("the leader was not stopped")?.elapsed(),
                    );
                }
            }
            for id in 1..=3 {
                let old = cluster.forget(id)?;
                cluster.adopt(upgraded(&old))?;
            }
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let joining = "SELECT count(*) FROM biha.config() WHERE joining";
            leader.wait_biha_value("all to vote", joining, "0", LONG_ENOUGH)?;
            leader.kill_all()?;
            let next = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            ensure!(next.value(version)?.parse::<u32>()? > old_version, "it has the old version");
            ensure!(next.value("SELECT count(*) FROM t")? == "100001", "rows are missing");
            Ok(())
        },
    );
}

//! `bihactl generate client` takes hosts, database and role from the cluster, and says what it cannot know.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;

use crate::common::LONG_ENOUGH;

#[test]
fn a_clients_text_is_for_this_cluster() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &[], |cluster, _| {
        let expect_printed = |node: &Node, options: &str, status: i32, parts: &[&str]| {
            let mut command = node.runner.command(&cluster.bihactl);
            command.args(["config", "client", "-D"]).arg(&node.data).arg("--driver").args(options.split(' '));
            let ended = output(&mut command)?;
            let printed = both_streams(&ended);
            let is_complete = parts.iter().all(|part| printed.contains(part));
            ensure!(
                ended.status.code() == Some(status) && is_complete,
                "{options}: {}: {printed}",
                ended.status
            );
            ensure!(status == 0 || ended.stdout.is_empty(), "{options} was refused, and printed {printed}");
            Ok(())
        };
        let leader = cluster.leader()?;
        let servers: Vec<_> =
            cluster.addresses().iter().map(|at| format!("{}:{}", at.host, at.port)).collect();
        let url = |rest: &str| format!("=jdbc:postgresql://{}/{rest}&", servers.join(","));
        expect_printed(leader, "JDBC", 0, &[&url("postgres?user=postgres")])?;

        leader.query("CREATE ROLE app")?;
        leader.query("CREATE DATABASE shop OWNER app")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        expect_printed(cluster.referee(), "jdbc", 0, &[&url("shop?user=app"), "role \"app\" cannot log in"])?;

        // Only a proxy that is yet to be started needs the health checks.
        expect_printed(leader, "rails", 1, &["biha.http_listen"])?;
        expect_printed(leader, "rails --proxy lb:6000", 0, &["host: \"lb\"\n  port: 6000\n"])?;

        leader.query("CREATE DATABASE other")?;
        expect_printed(leader, "jdbc", 1, &["2 application databases", "--database"])?;
        expect_printed(leader, "jdbc --database later", 1, &["database \"later\" does not exist", "--role"])?;
        let warned =
            [&url("later?user=new"), "database \"later\" does not exist", "role \"new\" does not exist"];
        expect_printed(leader, "jdbc --database later --role new", 0, &warned)
    });
}

//! A hosting cluster has a client rule for each of 10,000 customers.

use std::fs;

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::run::give_to_server_user;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines};

const RULES: usize = 10_000;

#[test]
fn ten_thousand_rules_are_in_force() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let rule =
            |n| format!("host customer_{n} customer_{n}_app 10.{}.{}.0/24 scram-sha-256\n", n / 250, n % 250);
        let file = cluster.directory.join("rules.conf");
        fs::write(&file, format!("[pg_hba]\n{}", (0..RULES).map(rule).collect::<String>()))?;
        give_to_server_user(&file)?;
        let path = file.display().to_string();
        let apply = ["settings", "apply", "-f", &path];

        let leader = cluster.settle()?;
        expect_exit(cluster, leader, &apply, 0)?;
        let count = "SELECT count(*) FROM pg_hba_file_rules WHERE database[1] LIKE 'customer%'";
        for node in cluster.nodes() {
            node.wait_value("the rules", count, &RULES.to_string(), LONG_ENOUGH)?;
        }
        expect_exit(cluster, leader, &["settings", "diff", "-f", &path], 0)?;
        expect_exit(cluster, leader, &["doctor"], 0)?;
        expect_exit(cluster, leader, &["settings", "rollback", "0"], 0)?;
        cluster.nodes().iter().try_for_each(|node| node.wait_value("no rules", count, "0", LONG_ENOUGH))
    });
}

#[test]
fn too_many_parameters_are_refused() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let apply =
            "SELECT biha.apply_parameters(jsonb_build_object('all', jsonb_object_agg('app.p' || n, '1')))
                     FROM generate_series(1, 5001) n";
        let refusal = format!("{:?}", cluster.leader()?.biha(apply).err());
        ensure!(refusal.contains("too many cluster parameters"), "{refusal}");

        let file = cluster.directory.join("parameters.conf");
        fs::write(&file, (0..50_000).map(|n| format!("app.p{n} = 1\n")).collect::<Vec<_>>().concat())?;
        give_to_server_user(&file)?;
        let diff = ["settings", "diff", "-f", &file.display().to_string()];
        let said = expect_exit(cluster, cluster.leader()?, &diff, 1)?;
        ensure!(said.contains("too many cluster parameters: 50000"), "{said}");
        Ok(())
    });
}

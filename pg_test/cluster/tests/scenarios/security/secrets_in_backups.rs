//! A base backup contains no secret that opens the running cluster.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_pgdata::paths;

use crate::common::{base_backup, failover_lines};

/// The members' password, and a line of each private key.
fn secrets_of(node: &Node) -> Result<Vec<String>> {
    let read = |path: &str| fs::read_to_string(node.data.join(path));
    let mut secrets = Vec::from_iter(read(paths::PASSFILE)?.trim_end().rsplit(':').next().map(str::to_owned));
    for key in ["node.key", "ca.key"] {
        secrets.extend(read(&format!("{}/{key}", paths::SECRET_FILES))?.lines().nth(2).map(str::to_owned));
    }
    ensure!(secrets.len() == 3 && secrets.iter().all(|secret| secret.len() > 15), "a secret is missing");
    Ok(secrets)
}

fn expect_none(node: &Node, backup: &Path) -> Result<()> {
    run_program(base_backup(node, backup).args(["--format=tar", "--wal-method=fetch"]))?;
    let content = fs::read(backup.join("base.tar"))?;
    let content = String::from_utf8_lossy(&content);
    ensure!(content.contains("pg_biha/biha.state"), "the search cannot find anything");
    ensure!(!secrets_of(node)?.iter().any(|secret| content.contains(secret)), "the backup has a secret");
    Ok(())
}

#[test]
fn backups_have_no_secrets_even_from_the_layout_of_an_earlier_release() {
    run(test_name!(), Cluster::builder().nodes(2).encrypted(), &failover_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        expect_none(leader, &cluster.directory.join("of-the-leader"))?;

        let follower = cluster.others(leader.id)[0];
        follower.stop(StopMode::Fast)?;
        follower.use_former_place_of_secrets()?;
        fs::remove_dir_all(follower.data.join(paths::SECRETS_PARENT))?;
        follower.start()?;
        cluster.settle()?;
        expect_none(follower, &cluster.directory.join("of-the-follower"))
    });
}

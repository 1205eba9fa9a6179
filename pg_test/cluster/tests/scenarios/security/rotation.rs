//! The cluster's secrets are replaced while clients write, nodes are away and leaders fail. The old ones are useless afterwards.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{judges_times, wait_until};
use serde_json::{Value, json};

use crate::common::{LONG_ENOUGH, failover_lines};

const ROTATION: &str =
    "SELECT coalesce((SELECT stage || ' ' || waiting_for::text FROM biha.rotation()), 'none')";

/// The stages of a rotation of all secrets, each with a file that it writes. A directory in the place of the temporary file holds a node in
/// that stage.
const STAGES: [(&str, &str); 4] = [
    ("trust_new_ca", "pg_biha/ca.crt.tmp"),
    ("issue_certificates", "pg_biha/secrets/pgsql_tmp/node.staged.tmp"),
    ("drop_old_ca", "pg_biha/ca.crt.tmp"),
    ("change_password", "pg_biha/secrets/pgsql_tmp/pgpass.tmp"),
];

fn expected_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  password authentication failed", "an old password is tried"));
    lines.push(expect("WARNING:  node error NODE_REMOVED", "a node is removed"));
    lines
}

fn bihactl(cluster: &Cluster, node: &Node, words: &str) -> Command {
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(words.split(' ')).arg("-D").arg(&node.data);
    command
}

/// The exit status and the JSON object of a command.
fn report(cluster: &Cluster, node: &Node, words: &str) -> Result<(Option<i32>, Value)> {
    let ended = output(bihactl(cluster, node, words).arg("--json"))?;
    Ok((ended.status.code(), serde_json::from_slice(&ended.stdout).context(both_streams(&ended))?))
}

fn rotate(cluster: &Cluster, node: &Node, secret: &str) -> Result<()> {
    let (status, object) = report(cluster, node, &format!("rotate {secret} -t {}", LONG_ENOUGH.as_secs()))?;
    ensure!(status == Some(0) && object["changed"] == true, "{object}");
    Ok(())
}

fn read(node: &Node, name: &str) -> Result<String> {
    Ok(fs::read_to_string(node.data.join("pg_biha").join(name))?)
}

fn password(node: &Node) -> Result<String> {
    Ok(read(node, "secrets/pgsql_tmp/pgpass")?
        .trim_end()
        .rsplit(':')
        .next()
        .context("no password")?
        .to_owned())
}

fn accepts(node: &Node, password: &str) -> Result<bool> {
    let conninfo = format!(
        "host={} port={} user=biha_replication_user dbname=biha_db",
        node.address.host, node.address.port
    );
    let ended = output(node.program("psql").args(["-Xwc", "SELECT", &conninfo]).env("PGPASSWORD", password))?;
    let said = both_streams(&ended);
    ensure!(ended.status.success() || said.contains("password authentication failed"), said);
    Ok(ended.status.success())
}

fn wait_logins(node: &Node) -> Result<()> {
    let failed = "SELECT coalesce(string_agg(error, '; '), '') FROM biha.check_logins()";
    node.wait_biha_value("the logins to all members", failed, "", LONG_ENOUGH)
}

/// Kills the leader, and starts it again when its successor acknowledges commits.
fn fail_over(cluster: &Cluster, oracle: &Oracle) -> Result<()> {
    let old = cluster.wait_healthy(LONG_ENOUGH)?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    oracle.wait_acks(10, LONG_ENOUGH)?;
    old.start()?;
    cluster.wait_healthy(LONG_ENOUGH).map(drop)
}

#[test]
fn a_rotation_survives_the_failure_of_its_leader() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &expected_lines(), |cluster, _| {
        let oracle = Oracle::start(cluster, Load::default())?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let (old_password, old_key) = (password(leader)?, read(leader, "secrets/pgsql_tmp/ca.key")?);
        let mut held = cluster.others(leader.id)[0];
        fs::create_dir(held.data.join(STAGES[0].1))?;
        let mut command = bihactl(cluster, held, &format!("rotate all -t {}", 4 * LONG_ENOUGH.as_secs()));
        let mut command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut walk = || -> Result<()> {
            for (number, (stage, obstacle)) in STAGES.into_iter().enumerate() {
                let wait_until_held = || {
                    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
                    leader.wait_biha_value(
                        "the stage",
                        ROTATION,
                        &format!("{stage} {{{}}}", held.id),
                        LONG_ENOUGH,
                    )?;
                    anyhow::Ok(leader)
                };
                wait_until_held()?;
                if judges_times() || number % 2 == 1 {
                    fail_over(cluster, &oracle)?;
                }
                // A leader that cannot store the new password still shows the previous stage.
                let leader = if stage == "change_password" { cluster.leader()? } else { wait_until_held()? };
                let next = cluster.others(leader.id).into_iter().find(|node| node.id != held.id);
                let next = next.context("no other follower")?;
                if let Some((_, obstacle)) = STAGES.get(number + 1) {
                    fs::create_dir(next.data.join(obstacle))?;
                }
                fs::remove_dir(held.data.join(obstacle))?;
                held = next;
            }
            Ok(())
        };
        if let Err(error) = walk() {
            command.kill()?;
            return Err(error.context(both_streams(&command.wait_with_output()?)));
        }
        let ended = command.wait_with_output()?;
        ensure!(ended.status.success(), both_streams(&ended));
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let finished = "SELECT count(*) > 0 FROM biha.history() h WHERE h::text LIKE '%rotation of all secrets is finished%'";
        leader.wait_biha_value("the event", finished, "t", LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let new_password = password(leader)?;
        for node in cluster.nodes() {
            ensure!(!accepts(node, &old_password)? && accepts(node, &new_password)?, "node {}", node.id);
            ensure!(
                read(node, "secrets/pgsql_tmp/ca.key")? != old_key
                    && read(node, "ca.crt")?.matches("BEGIN").count() == 1
            );
            ensure!(!node.log_since(0)?.contains(&new_password), "node {} has logged the password", node.id);
        }

        // The procedure by hand, interrupted before the leader's file is edited.
        // PostgreSQL would take this password for a hash.
        let edited = format!("md5{}", "0".repeat(32));
        for node in cluster.others(leader.id) {
            node.edit("pg_biha/secrets/pgsql_tmp/pgpass", |_| {
                format!("*:*:*:biha_replication_user:{edited}\n")
            })?;
        }
        fail_over(cluster, &oracle)?;
        wait_until("the former leader to learn the password", LONG_ENOUGH, || {
            ensure!(password(leader)? == edited && accepts(leader, &edited)?, "it has another");
            Ok(())
        })?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn a_rotation_reaches_referees_and_nodes_that_lag_or_are_away() {
    let mut expected = expected_lines();
    expected.push(expect("ERROR:  the rotation of the password is not finished", "a node is away"));
    run(test_name!(), Cluster::builder().nodes(2).referee_with_wal().encrypted(), &expected, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let (follower, referee) = (cluster.others(leader.id)[0], cluster.referee());
        let old_password = password(leader)?;
        provision::write_magic(cluster)?;
        let old_certificate = read(referee, "secrets/pgsql_tmp/node.key")?;
        let old_authority = read(leader, "ca.crt")?;
        rotate(cluster, follower, "certificates")?;
        ensure!(
            read(referee, "secrets/pgsql_tmp/node.key")? != old_certificate
                && read(leader, "ca.crt")? == old_authority
        );
        rotate(cluster, leader, "ca")?;
        let mut stranger = follower.clone();
        (stranger.id, stranger.data) = (9, cluster.directory.join("stranger"));
        follower.stop(StopMode::Fast)?;
        let said = both_streams(&output(&mut provision::bihactl(cluster, "add", &stranger))?);
        ensure!(said.contains("certificate authority that was replaced"), said);

        let (status, object) = report(cluster, leader, "rotate password -t 0")?;
        ensure!(status == Some(1) && object["changed"] == true, "{object}");
        let waiting = format!("change_password {{{}}}", follower.id);
        leader.wait_biha_value("all but the follower", ROTATION, &waiting, LONG_ENOUGH)?;
        let (status, object) = report(cluster, leader, "rotate password -t 0")?;
        ensure!(
            status == Some(1) && object["changed"] == false && object["waiting_for"] == json!([follower.id])
        );
        let (status, object) = report(cluster, leader, "rotate ca")?;
        ensure!(status == Some(1) && object["changed"] == false, "{object}");
        ensure!(report(cluster, leader, "status")?.1["rotation"]["stage"] == "change_password");
        let said = both_streams(&output(&mut bihactl(cluster, leader, "doctor"))?);
        ensure!(said.contains("is in stage change_password"), said);

        // The follower returns, and streams while its own catalog still has the old password.
        follower.append("postgresql.auto.conf", "recovery_min_apply_delay = '1h'\n")?;
        follower.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(accepts(follower, &old_password)? && !accepts(leader, &old_password)?);
        wait_logins(leader)?;
        wait_logins(follower)?;
        run_program(&mut bihactl(cluster, follower, "history"))?;
        follower.set("recovery_min_apply_delay", "0")?;
        leader.wait_biha_value("the end of the rotation", ROTATION, "none", LONG_ENOUGH)?;
        referee.restart(StopMode::Immediate)?;
        referee.wait_answers(LONG_ENOUGH)?;
        for node in [leader, follower, referee] {
            ensure!(!accepts(node, &old_password)? && accepts(node, &password(leader)?)?, "node {}", node.id);
        }
        cluster.settle()?;

        let said =
            both_streams(&output(&mut bihactl(cluster, leader, &format!("remove --id {}", follower.id)))?);
        ensure!(said.contains("bihactl rotate all"), said);
        let error = "SELECT type FROM biha.error_details()";
        follower.wait_biha_value("the removal", error, "NODE_REMOVED", LONG_ENOUGH)?;
        rotate(cluster, leader, "ca")?;
        let said = both_streams(&output(&mut bihactl(cluster, follower, "rejoin"))?);
        ensure!(said.contains("certificate authority was replaced"), said);
        follower.kill_all()?;
        fs::remove_dir_all(&follower.data)?;
        provision::write_magic(cluster)?;
        provision::add(cluster, follower)?;
        wait_logins(follower)
    });
}

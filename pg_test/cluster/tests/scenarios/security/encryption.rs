//! Replication and copies are encrypted, and a server that cannot prove itself gets no member's login. Neither turning this on or
//! off nor the operator's own TLS settings lock a node out.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_until;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, diverge, failover_lines};
use crate::configuration::changed_by_others::NEW_CERTIFICATE;
use crate::membership::sites::bihactl;

/// With this line a server admits the members without proving anything, as an impostor would.
const TRUSTS_REPLICATION: &str = "host replication biha_replication_user all trust\n";
const TRUSTS_SESSIONS: &str = "host biha_db biha_replication_user all trust\n";
/// What libpq and bihactl say of such a server.
const UNVERIFIED: &str = "channel binding";

/// Runs `bihactl encryption`, checks its exit status and whether it reports a change, and returns its object.
fn turn(cluster: &Cluster, node: &Node, state: &str, code: i32, changed: bool) -> Result<Value> {
    let (ended, text) = bihactl(cluster, node, "encryption", &[state, "--json"])?;
    let object: Value =
        serde_json::from_str(text.lines().next().unwrap_or_default()).context(text.clone())?;
    ensure!(ended == Some(code) && object["changed"] == changed, "exit code {ended:?}: {text}");
    Ok(object)
}

fn wait_encrypted_streams(leader: &Node, count: &str) -> Result<()> {
    let streams = "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl AND state = 'streaming'";
    leader.wait_value("encrypted streams", streams, count, LONG_ENOUGH)
}

/// Runs `work` while the node's pg_hba.conf begins with this line.
fn with_rule<T>(node: &Node, line: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let reload = || {
        let before = node.value("SELECT pg_conf_load_time()")?;
        node.query("SELECT pg_reload_conf()")?;
        node.wait_value("a reload", &format!("SELECT pg_conf_load_time() > '{before}'"), "t", LONG_ENOUGH)
    };
    node.prepend("pg_hba.conf", line)?;
    reload()?;
    let result = work()?;
    node.edit("pg_hba.conf", |lines| lines.replace(line, ""))?;
    reload().map(|()| result)
}

/// Waits until the server presents the certificate in this file of its data directory.
fn wait_certificate(node: &Node, file: &str) -> Result<()> {
    let wanted = fs::read_to_string(node.data.join(file))?;
    let address = format!("{}:{}", node.address.host, node.address.port);
    wait_until(&format!("node {} to present {file}", node.id), LONG_ENOUGH, || {
        let script = format!("openssl s_client -starttls postgres -connect {address} </dev/null");
        let said = both_streams(&output(node.runner.command("sh").args(["-c", &script]))?);
        ensure!(said.contains(wanted.trim()), "{said}");
        Ok(())
    })
}

#[test]
fn one_command_encrypts_a_running_cluster() {
    let mut expected = failover_lines();
    expected.extend([
        expect("ERROR:  node * could not be queried", "it is down"),
        expect("ERROR:  node * does not accept an encrypted and verified login", "it trusts the members"),
        expect("WARNING:  encryption is no longer required", "a node is down"),
        expect("FATAL:  terminating connection due to administrator command", "the streams are ended"),
    ]);
    let builder = Cluster::builder().nodes(2).referee_with_wal().sync_standbys(1);
    run(test_name!(), builder, &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let (code, text) = bihactl(cluster, leader, "doctor", &[])?;
        ensure!(text.contains("WARNING  encryption: ") && text.contains("encryption on"), "{code:?}: {text}");

        let refused = with_rule(follower, TRUSTS_REPLICATION, || turn(cluster, leader, "on", 1, false))?;
        ensure!(refused["error"].to_string().contains(UNVERIFIED), "{refused}");
        leader.wait_value("TLS to end", "SHOW ssl", "off", LONG_ENOUGH)?;

        // PostgreSQL itself would not reconnect while replay is paused.
        let oracle = Oracle::start(cluster, Load::default())?;
        follower.query("SELECT pg_wal_replay_pause()")?;
        follower.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        let begun = Instant::now();
        turn(cluster, follower, "on", 0, true)?;
        wait_encrypted_streams(leader, "2")?;
        let verifies =
            "SELECT count(*) FROM pg_stat_wal_receiver WHERE conninfo LIKE '%channel_binding=require%'";
        follower.wait_value("a verified stream", verifies, "1", LONG_ENOUGH)?;
        follower.query("SELECT pg_wal_replay_resume()")?;
        turn(cluster, leader, "on", 0, false)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.time("outage", record.outage(begun));
        judge(cluster, &record)?.expect_nothing_lost()?;

        // The node that is down still requires TLS when it returns.
        follower.stop(StopMode::Fast)?;
        ensure!(
            turn(cluster, leader, "off", 1, true)?["encryption"] == "offer",
            "TLS is not offered any more"
        );
        let refused = turn(cluster, leader, "on", 1, false)?;
        ensure!(refused["error"].to_string().contains("could not be queried"), "{refused}");
        follower.start()?;
        cluster.settle()?;
        turn(cluster, leader, "off", 0, true)?;
        cluster
            .servers()
            .try_for_each(|node| node.wait_value("TLS to end", "SHOW ssl", "off", LONG_ENOUGH))?;
        turn(cluster, leader, "off", 0, false)?;

        // An Ed25519 certificate does not support channel binding, which libpq would prefer.
        let leader = cluster.settle()?;
        let script = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=db -days 2 -keyout server.key -out server.crt";
        run_program(leader.runner.command("sh").args(["-c", script]).current_dir(&leader.data))?;
        leader.set("ssl", "on")?;
        wait_certificate(leader, "server.crt")?;
        leader.query("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        wait_encrypted_streams(leader, "2")
    });
}

#[test]
fn a_new_cluster_encrypts_and_verifies() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  could not enable TLS", "a file is missing"));
    run(test_name!(), Cluster::builder().encrypted().nodes(2), &expected, |cluster, _| {
        add_verifies_the_leader(cluster)?;
        let old = cluster.settle()?;
        wait_encrypted_streams(old, "2")?;

        // The server loads a new node certificate without being asked to.
        let [other, third] = cluster.others(old.id)[..].try_into()?;
        let renew = "openssl x509 -x509toreq -in node.crt -signkey secrets/pgsql_tmp/node.key -copy_extensions copy |
            openssl x509 -req -CA ca.crt -CAkey secrets/pgsql_tmp/ca.key -copy_extensions copy -days 30 -out node.new && mv node.new node.crt";
        run_program(old.runner.command("sh").args(["-c", renew]).current_dir(old.data.join("pg_biha")))?;
        wait_certificate(old, "pg_biha/node.crt")?;

        // The operator's certificate is used as long as ssl is on.
        run_program(other.runner.command("sh").args(["-c", NEW_CERTIFICATE]).current_dir(&other.data))?;
        other.set("ssl", "on")?;
        wait_certificate(other, "server.crt")?;
        other.set("ssl", "off")?;
        wait_certificate(other, "pg_biha/node.crt")?;
        other.set("ssl", "on")?;

        // TLS that cannot be loaded does not keep a server from starting.
        third.set("ssl_ca_file", "missing.crt")?;
        let mark = third.log_mark();
        third.restart(StopMode::Fast)?;
        third.wait_log(mark, "could not enable TLS", LONG_ENOUGH)?;
        third.wait_answers(LONG_ENOUGH)?;
        third.set("ssl_ca_file", "")?;
        wait_certificate(third, "pg_biha/node.crt")?;

        let old = cluster.settle()?;
        diverge(old, 10)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start_unawaited()?;
        let leader = cluster.settle()?;
        ensure!(old.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it was not rewound");
        wait_encrypted_streams(leader, "2")?;

        let follower = cluster.others(leader.id)[0];
        with_rule(leader, TRUSTS_REPLICATION, || {
            let mark = follower.log_mark();
            leader.query(&format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
                follower.id
            ))?;
            follower.wait_log(mark, UNVERIFIED, LONG_ENOUGH)
        })
    });
}

/// Neither the first login nor the copy accepts a server that does not prove itself.
fn add_verifies_the_leader(cluster: &mut Cluster) -> Result<()> {
    let new = cluster.next_node()?;
    provision::write_magic(cluster)?;
    let leader = cluster.leader()?;
    for rule in [TRUSTS_SESSIONS, TRUSTS_REPLICATION] {
        let mut add = provision::add_command(cluster, &new);
        add.args(["--no-network-check", "--from", &leader.id.to_string()]);
        let ended = with_rule(leader, rule, || output(&mut add))?;
        let said = both_streams(&ended);
        ensure!(!ended.status.success() && said.contains(UNVERIFIED), "with {rule}: {said}");
    }
    cluster.join(new).map(drop)
}

//! The commands that change something tell a script whether they did, and can be repeated.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, failover_lines};

/// What a command must report.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Changed,
    Unchanged,
    /// Exit status 1, no change, and an error with this text.
    Refused(&'static str),
}
use Outcome::{Changed, Refused, Unchanged};

/// Runs a command with `--json`, and returns the object, which must be all of its standard output.
fn check(mut command: Command, expected: Outcome) -> Result<Value> {
    let ended = output(command.arg("--json"))?;
    let context = format!("{command:?}, expected {expected:?}: {}", both_streams(&ended));
    let object: Value = serde_json::from_slice(&ended.stdout).context(context.clone())?;
    let is_right = match (expected, object["error"].as_str()) {
        (Refused(text), Some(error)) => ended.status.code() == Some(1) && error.contains(text),
        (Changed | Unchanged, None) => ended.status.success(),
        _ => false,
    };
    ensure!(is_right && object["changed"] == matches!(expected, Changed), context);
    Ok(object)
}

/// A command for the node's data directory.
fn on(cluster: &Cluster, node: &Node, words: &str) -> Command {
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(words.split(' ')).arg("-D").arg(&node.data);
    command
}

/// `init` or `add` with `--if-not-exists` and the node's ID and host.
fn create(cluster: &Cluster, node: &Node, words: &str) -> Command {
    let mut command = on(cluster, node, words);
    command.args(["--if-not-exists", "-I", &node.id.to_string(), "--host", &node.address.host]);
    command.arg("--bindir").arg(&node.bindir);
    command
}

fn check_if_not_exists(cluster: &mut Cluster) -> Result<()> {
    let spare = cluster.next_node()?;
    let (one, two) = (cluster.node(1), cluster.node(2));
    let magic = check(create(cluster, one, "init"), Unchanged)?["magic_string"].as_str().map(str::to_owned);
    let magic = magic.context("no magic string")?;
    ensure!(
        magic == one.biha_value("SELECT biha.get_magic_string()")?,
        "the server has another magic string"
    );
    let merged = create(cluster, one, "init");
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "\"$@\" 2>&1", "sh"])
        .arg(merged.get_program())
        .args(merged.get_args())
        .current_dir("/");
    let printed = run_program(&mut shell)?;
    ensure!(printed.contains("bihactl: unchanged\n") && printed.lines().last() == Some(&magic), "{printed}");
    let to_file = format!("init --magic-file {}", cluster.directory.join("again").display());
    check(create(cluster, one, &to_file), Changed)?;
    check(create(cluster, one, &to_file), Unchanged)?;
    check(provision::bihactl(cluster, "init", one), Refused("a biha node already"))?;

    let add = format!("add --magic-string {magic}");
    check(create(cluster, two, &add), Unchanged)?;
    for other in ["--port 1", "--biha-port 1", "--mode referee"] {
        check(create(cluster, two, &format!("{add} {other}")), Refused("another biha node"))?;
    }
    let (mut other_id, mut other_host) = (two.clone(), two.clone());
    (other_id.id, other_host.address.host) = (9, "127.0.0.9".to_owned());
    for other in [other_id, other_host] {
        check(create(cluster, &other, &add), Refused("another biha node"))?;
    }

    let init = format!("init --port {} --options=--no-sync", spare.address.port);
    check(create(cluster, &spare, &format!("{init} --dry-run")), Unchanged)?;
    let created = check(create(cluster, &spare, &init), Changed)?;
    ensure!(check(create(cluster, &spare, &init), Unchanged)?["magic_string"] == created["magic_string"]);
    check(create(cluster, &spare, &add), Refused("the magic string is for cluster"))?;
    let config = spare.data.join("postgresql.conf");
    let complete = fs::read(&config)?;
    fs::write(&config, "")?;
    check(create(cluster, &spare, &init), Refused("incomplete"))?;
    fs::write(&config, complete)?;
    check(on(cluster, &spare, "remove"), Changed)?;
    check(on(cluster, &spare, "remove"), Unchanged).map(drop)
}

fn check_operations(cluster: &Cluster) -> Result<()> {
    let old = cluster.settle()?;
    let new = cluster.others(old.id)[0];
    for (state, expected) in [("off", Unchanged), ("on", Changed), ("on", Unchanged), ("off", Changed)] {
        check(on(cluster, new, &format!("service-mode {state}")), expected)?;
    }
    let switchover = format!("switchover --timeout 120 --to {}", new.id);
    cluster.settle()?;
    check(on(cluster, old, "switchover --to 9"), Refused("not a member"))?;
    ensure!(check(on(cluster, old, &switchover), Changed)?["leader"] == new.id);
    ensure!(cluster.settle()?.id == new.id, "another node leads");
    ensure!(check(on(cluster, old, &switchover), Unchanged)?["leader"] == new.id);
    let said = run_program(&mut on(cluster, old, &switchover))?;
    ensure!(said.ends_with("is the leader already\nbihactl: unchanged\n"), "{said}");
    check(on(cluster, new, &format!("restart --id {}", old.id)), Changed)?;
    cluster.settle()?;
    check(on(cluster, new, "repair"), Unchanged)?;

    let switchovers = "SELECT count(*) > 0 FROM biha.history() WHERE event = 'SWITCHOVER'";
    new.wait_biha_value("the switchover to be recorded", switchovers, "t", LONG_ENOUGH)?;
    let history = |options: &str| run_program(&mut on(cluster, new, &format!("history{options}")));
    let last: Value = serde_json::from_str(&history(" --event failover,switchover --last 1 --json")?)?;
    let [event] = &last["events"].as_array().context("no events")?[..] else { anyhow::bail!("{last}") };
    ensure!(
        event["event"] == "SWITCHOVER" && event["leader_id"] == new.id && event["total_ms"].is_i64(),
        "{event}"
    );
    let table = history("")?;
    ensure!(
        table.starts_with("TIME ") && table.contains(" SWITCHOVER ") && table.contains(" STARTED "),
        "{table}"
    );
    Ok(())
}

fn check_drill(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    check(on(cluster, leader, "drill"), Refused("add --yes"))?;
    let report = check(on(cluster, leader, "drill --yes --timeout 120"), Changed)?;
    let steps = report["switchovers"].as_array().context("no switchovers")?;
    let expected = cluster.others(leader.id).into_iter().chain([leader]).map(|node| node.id);
    ensure!(steps.iter().map(|step| &step["to"]).cloned().eq(expected.map(Value::from)), "{report}");
    for step in steps {
        ensure!(
            step["lost"] == 0 && step["acknowledged"].as_u64() >= Some(2) && step["pause_ms"].is_u64(),
            "{report}"
        );
    }
    ensure!(cluster.settle()?.id == leader.id, "another node leads");
    Ok(())
}

fn check_leaving(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let node = cluster.others(leader.id)[0];
    let add = format!("add --magic-file {}", provision::magic_file(&cluster.directory).display());
    let log = node.log.display();
    check(on(cluster, node, "off --yes"), Changed)?;
    check(on(cluster, node, "off --yes"), Unchanged)?;
    check(create(cluster, node, &add), Refused("biha is off"))?;
    check(on(cluster, node, &format!("on --yes --timeout 120 --log {log}")), Changed)?;
    check(on(cluster, node, "on --yes"), Unchanged)?;
    let leader = cluster.settle()?;
    let node = cluster.others(leader.id)[0];

    // The node's own files do not show a removal that happens while it is down.
    node.stop(StopMode::Fast)?;
    check(create(cluster, node, &add), Unchanged)?;
    let not_running = format!("SELECT online FROM biha.status_v WHERE id = {}", node.id);
    leader.wait_biha_value("the node to be missed", &not_running, "f", LONG_ENOUGH)?;
    check(on(cluster, leader, "drill --yes --timeout 0"), Refused("has not settled"))?;
    let remove = format!("remove --id {}", node.id);
    check(on(cluster, leader, &remove), Changed)?;
    let is_member = format!("SELECT count(*) FROM biha.config() WHERE id = {}", node.id);
    leader.wait_biha_value("the removal", &is_member, "0", LONG_ENOUGH)?;
    check(on(cluster, leader, &remove), Unchanged)?;
    check(create(cluster, node, &add), Refused("was removed from its cluster"))?;
    node.start()?;
    node.wait_biha_value("the error", "SELECT type FROM biha.error_details()", "NODE_REMOVED", LONG_ENOUGH)?;
    check(on(cluster, node, "rejoin --if-removed"), Changed)?;
    cluster.settle()?;
    check(on(cluster, node, "rejoin --if-removed"), Unchanged)?;
    check(on(cluster, node, "rejoin"), Refused("was not removed")).map(drop)
}

#[test]
fn commands_report_changes_and_can_be_repeated() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  node error NODE_REMOVED", "a node is removed"));
    expected.push(expect("client backend 25006 ERROR:  ", "the drill writes to a node whose gate is closed"));
    expected.push(expect("client backend*FATAL:  ", "a switchover ends the sessions of the drill"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        check_if_not_exists(cluster)?;
        check_operations(cluster)?;
        check_drill(cluster)?;
        check_leaving(cluster)
    });
}

//! `biha.event_command` is run on each node when its state or its leader changes, and one that hangs delays nothing but itself.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process;
use biha_cluster_tests::run::make_directory;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, wait_recorded};

/// Adds a line to a file of the node.
const COMMAND: &str = "echo %e %s %l %h:%p >>biha-test-events-%n";

fn events(node: &Node) -> Result<Vec<String>> {
    let file = node.data.join(format!("biha-test-events-{}", node.id));
    Ok(fs::read_to_string(file)?.lines().map(str::to_owned).collect())
}

/// Waits until the command was told last that the node is in this state under this leader.
fn wait_told(node: &Node, state: &str, leader: &Node) -> Result<()> {
    let wanted = format!(" {state} {} {}:{}", leader.id, leader.address.host, leader.address.port);
    wait_until("the command's line", LONG_ENOUGH, || {
        let events = events(node)?;
        ensure!(
            events.last().is_some_and(|last| last.ends_with(&wanted)),
            "no{wanted} at the end of {events:?}"
        );
        Ok::<_, anyhow::Error>(())
    })
}

#[test]
fn a_command_is_told_of_each_change() {
    let mut expected = failover_lines();
    expected.push(expect("biha.event_command", "commands that fail"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        // Turned on by a reload, without a restart.
        for node in cluster.nodes() {
            node.set("biha.event_command", COMMAND)?;
        }
        let old = cluster.leader()?;
        wait_told(old, "LEADER_RW", old)?;
        let [target, third] = cluster.others(old.id)[..] else { anyhow::bail!("there are not three nodes") };
        wait_told(third, "FOLLOWER", old)?;
        ensure!(events(third)?[0].starts_with("start "), "{:?}", events(third)?);

        // The command of one node hangs from now on, and that of another one is wrong: the cluster does not notice.
        target.set("biha.event_command", "echo $$ >biha-test-hangs; sleep 1000")?;
        third.set("biha.event_command", "date +%H")?;
        let mark = third.log_mark();
        cluster.set_leader(old, target.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        third.wait_log(mark, "there is no placeholder %H", LONG_ENOUGH)?;
        wait_told(old, "FOLLOWER", target)?;
        figures.note("events of the former leader", format!("{:?}", events(old)?));

        // The command that hangs does not delay a switchover away from its server, and ends with that server.
        let hanging = hanging(target)?;
        cluster.set_leader(old, old.id)?;
        wait_told(old, "LEADER_RW", old)?;
        wait_until("the end of the command with its server", LONG_ENOUGH, || {
            ensure!(!Path::new(&format!("/proc/{hanging}")).exists(), "it has outlived its server");
            Ok::<_, anyhow::Error>(())
        })?;

        // A follower that is told of a crash, and a command that fails.
        third.set("biha.event_command", "exit 3")?;
        let mark = third.log_mark();
        cluster.wait_healthy(LONG_ENOUGH)?;
        old.kill_postmaster()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        third.wait_log(mark, "biha.event_command failed with exit code 3", LONG_ENOUGH)?;
        wait_recorded(third, "biha.event_command for the event % failed with exit code 3")?;
        wait_recorded(third, "biha.event_command for the event start succeeded")?;

        // Without a command there is no worker, either.
        third.set("biha.event_command", "")?;
        wait_until("the worker's end", Duration::from_secs(5), || {
            let left = third.processes_titled("biha events").len();
            ensure!(left == 0, "{left} workers");
            Ok::<_, anyhow::Error>(())
        })
    });
}

/// Fails until a file is there. Then it prints, adds a line to a file of all nodes, and leaves a program behind that prints later.
const SCRIPT: &str = "#!/bin/sh
cd $(dirname $0)
test -e ready || exit 4
echo told $2 of $3
echo $* >>all
(sleep 1; echo later; exec sh -c 'echo $$ >left-$0; exec sleep 1000' $1) &
";

#[test]
fn a_command_is_repeated_and_told_of_a_stop_and_keeps_nothing_open() {
    let mut expected = failover_lines();
    expected.push(expect("biha.event_command failed with exit code 4", "it is to be run again"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let directory = cluster.directory.join("events");
        make_directory(&directory)?;
        let script = directory.join("tell");
        fs::write(&script, SCRIPT)?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        let command = format!("{} %n %s %e", script.display());
        let old = cluster.leader()?;
        let mark = old.log_mark();
        for node in cluster.nodes() {
            node.set("biha.event_command", &command)?;
        }
        old.wait_log(mark, "biha.event_command failed with exit code 4", LONG_ENOUGH)?;
        fs::write(directory.join("ready"), "")?;
        // Nothing has changed for the node since.
        old.wait_log(mark, "told LEADER_RW of start", LONG_ENOUGH)?;

        expect_nothing_open(&directory.join(format!("left-{}", old.id)))?;

        // The same holds for a program that a callback starts.
        old.query(&format!(
            "GRANT pg_execute_server_program TO biha_callbacks_user;
             CREATE FUNCTION tell(n integer) RETURNS void LANGUAGE plpgsql AS $$
                 BEGIN COPY (SELECT 1) TO PROGRAM 'cat >/dev/null; {} callback TERM_CHANGED sql'; END $$",
            script.display()
        ))?;
        old.biha("SELECT biha.register_callback('TERM_CHANGED', 'tell', 'postgres')")?;
        // The next leader looks the callback up before its promotion has replayed the rest.
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let next = cluster.others(old.id)[0];
        let mark = next.log_mark();
        cluster.set_leader(old, next.id)?;
        next.wait_log(mark, "told TERM_CHANGED of sql", LONG_ENOUGH)?;
        next.wait_log(mark, "was called for TERM_CHANGED", LONG_ENOUGH)?;
        expect_nothing_open(&directory.join("left-callback"))?;
        let old = cluster.wait_healthy(LONG_ENOUGH)?;

        // A leader that is stopped has heard of it before another one leads.
        old.stop(StopMode::Fast)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let (stop, leads) = (format!("{} UNKNOWN stop", old.id), format!("{} LEADER_RW ", new.id));
        wait_until("the new leader's line", LONG_ENOUGH, || {
            let all = fs::read_to_string(directory.join("all"))?;
            let last = |text: &str| all.rfind(text);
            ensure!(
                last(&stop).is_some() && last(&stop) < last(&leads),
                "no {stop}, and {leads}after it: {all}"
            );
            Ok::<_, anyhow::Error>(())
        })
    });
}

/// Waits for the program that goes on, which writes its process ID to a file after it has printed. It must have nothing of the server's.
fn expect_nothing_open(file: &Path) -> Result<()> {
    let left = wait_until("the program that goes on", LONG_ENOUGH, || {
        fs::read_to_string(file)?.trim().parse::<i32>().context("no process ID")
    })?;
    // A program that is just being loaded has its libraries open for a moment.
    wait_until("it to have nothing of the server's", LONG_ENOUGH, || {
        for file in fs::read_dir(format!("/proc/{left}/fd"))? {
            let file = fs::read_link(file?.path())?;
            let name = file.to_string_lossy();
            // Before version 16 PostgreSQL leaves tables' files to the programs of COPY. That does no harm.
            let is_harmless = name == "/dev/null" || name.starts_with("pipe:") || name.contains("/base/");
            ensure!(is_harmless || name.contains("/global/"), "it has {name}");
        }
        Ok(())
    })
}

/// Process ID of the command that hangs.
fn hanging(node: &Node) -> Result<u32> {
    wait_until("the command that hangs", LONG_ENOUGH, || {
        fs::read_to_string(node.data.join("biha-test-hangs"))?.trim().parse().context("no process ID")
    })
}

#[test]
fn a_slow_postmaster_is_asked_for_only_one_worker() {
    let builder = Cluster::builder().nodes(1).setting("biha.watchdog_timeout", "0");
    run(test_name!(), builder, &[], |cluster, _| {
        let node = cluster.leader()?;
        node.query(&format!("ALTER SYSTEM SET biha.event_command = '{COMMAND}'"))?;
        let agent = node.processes_titled("biha agent").pop().context("there is no agent")?;
        node.signal(Signal::STOP)?;
        process::signal(agent.pid, Signal::HUP)?;
        // The postmaster is frozen for more of the agent's rounds than there are free workers.
        std::thread::sleep(Duration::from_secs(7));
        node.signal(Signal::CONT)?;
        node.signal(Signal::HUP)?;
        wait_told(node, "LEADER_RW", node)?;
        ensure!(!node.log_since(0)?.contains("no free background worker"), "the workers were used up");
        Ok(())
    });
}

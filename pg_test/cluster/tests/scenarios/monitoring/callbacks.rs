//! Functions in `biha.callbacks` are called at each event, on the nodes that it concerns.

use std::thread;

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use biha_health::Code;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, wait_process, wait_recorded, wait_severity};

/// These functions write what they are told to the server's log, because a follower cannot write to a table.
const FUNCTIONS: &str = "
    CREATE FUNCTION role() RETURNS void LANGUAGE plpgsql AS $$
        BEGIN RAISE LOG 'told % of a role', current_user; END $$;
    CREATE FUNCTION server(id integer, host text, port integer) RETURNS void LANGUAGE plpgsql AS $$
        BEGIN RAISE LOG 'told of server % %:%', id, host, port; END $$;
    CREATE FUNCTION number(n integer) RETURNS void LANGUAGE plpgsql AS $$
        BEGIN RAISE LOG 'told of number %', n; END $$;
    CREATE FUNCTION hanging(n integer) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(1000)'";

/// Registers a function of database postgres, and returns the callback's number.
fn register(leader: &Node, event: &str, function: &str) -> Result<String> {
    leader.biha_value(&format!("SELECT biha.register_callback('{event}', '{function}', 'postgres')"))
}

/// How the log says that a callback was called.
fn called(id: &str, event: &str) -> String {
    format!("callback {id} was called for {event}")
}

#[test]
fn functions_are_called_at_each_event() {
    // The members connect to the address of a node that does not exist.
    require(Need::Network);
    let mut expected = failover_lines();
    expected.push(expect("biha callbacks*ERROR:  canceling statement due to user request", "one hangs"));
    expected.push(expect("callbacks were not called for TERM_CHANGED", "the one after it has no time left"));
    expected.push(expect(
        "FATAL:  terminating background worker biha callbacks",
        "it hangs when its server stops",
    ));
    expected.push(expect("ERROR:  callbacks are registered on the leader", "one is refused on a follower"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let old = cluster.leader()?;
        let [target, third] = cluster.others(old.id)[..] else { bail!("there are not three nodes") };
        old.query(FUNCTIONS)?;
        for node in cluster.nodes() {
            node.set("biha.callbacks_timeout", "1s")?;
        }
        let refused = third.biha("SELECT biha.register_callback('NODE_ADDED', 'server', 'postgres')");
        ensure!(
            refused.is_err_and(|error| format!("{error:?}").contains("on the leader")),
            "a follower took it"
        );
        let candidate = register(old, "CANDIDATE_TO_LEADER", "role")?;
        let follower = register(old, "LEADER_TO_FOLLOWER", "role")?;
        let offered = register(old, "OFFERED_TO_FOLLOWER", "role")?;
        let changed = register(old, "LEADER_CHANGED", "server")?;
        let writable = register(old, "LEADER_STATE_IS_RW", "server")?;
        register(old, "TERM_CHANGED", "hanging")?;
        register(old, "TERM_CHANGED", "number")?;
        let added = register(old, "NODE_ADDED", "server")?;
        let removed = register(old, "NODE_REMOVED", "number")?;
        // Each node looks the callbacks up in its own copy of the table.
        cluster.wait_caught_up(LONG_ENOUGH)?;

        let marks = [old, target, third].map(Node::log_mark);
        cluster.set_leader(old, target.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let leader = format!("told of server {} {}:{}", target.id, target.address.host, target.address.port);
        for (node, mark) in [old, target, third].into_iter().zip(marks) {
            for (id, event) in [(&changed, "LEADER_CHANGED"), (&writable, "LEADER_STATE_IS_RW")] {
                node.wait_log(mark, &called(id, event), LONG_ENOUGH)?;
            }
            ensure!(node.log_since(mark)?.contains(&leader), "node {} was told of another leader", node.id);
        }
        target.wait_log(marks[1], &called(&candidate, "CANDIDATE_TO_LEADER"), LONG_ENOUGH)?;
        old.wait_log(marks[0], &called(&follower, "LEADER_TO_FOLLOWER"), LONG_ENOUGH)?;
        ensure!(
            old.log_since(marks[0])?.contains("told biha_callbacks_user of a role"),
            "another user called"
        );
        // A callback that hangs is cancelled, and uses up the time of those after it.
        third.wait_log(marks[2], "callbacks were not called for TERM_CHANGED", LONG_ENOUGH)?;

        wait_recorded(third, "hanging, for TERM_CHANGED failed")?;
        wait_recorded(old, &format!("callback {follower}, role, for LEADER_TO_FOLLOWER succeeded"))?;

        // No server runs at that address, and the node is removed before it could join.
        let marks = [old, target, third].map(Node::log_mark);
        target.biha_value("SELECT biha.add_node(9, '192.0.2.9', 5432, 5433)")?;
        for (node, mark) in [old, target, third].into_iter().zip(marks) {
            node.wait_log(mark, "told of server 9 192.0.2.9:5432", LONG_ENOUGH)?;
            node.wait_log(mark, &called(&added, "NODE_ADDED"), LONG_ENOUGH)?;
        }
        target.biha_value("SELECT biha.remove_node(9)")?;
        for (node, mark) in [old, target, third].into_iter().zip(marks) {
            node.wait_log(mark, "told of number 9", LONG_ENOUGH)?;
            node.wait_log(mark, &called(&removed, "NODE_REMOVED"), LONG_ENOUGH)?;
        }

        // A follower that is started again is told so, and a callback that was removed is not called.
        target.biha_value(&format!("SELECT biha.unregister_callback({changed})"))?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let mark = third.log_mark();
        third.restart(StopMode::Fast)?;
        third.wait_log(mark, &called(&offered, "OFFERED_TO_FOLLOWER"), LONG_ENOUGH)?;
        third.wait_log(mark, &called(&writable, "LEADER_STATE_IS_RW"), LONG_ENOUGH)?;
        ensure!(!third.log_since(mark)?.contains("LEADER_CHANGED"), "a removed callback was called");
        Ok(())
    });
}

#[test]
fn the_callback_of_an_elected_node_can_write() {
    run(test_name!(), Cluster::builder().sync_standbys(2), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        old.query(FUNCTIONS)?;
        old.query(
            "CREATE TABLE calls (); GRANT INSERT ON calls TO biha_callbacks_user;
             CREATE FUNCTION elected() RETURNS void LANGUAGE sql AS 'INSERT INTO public.calls DEFAULT VALUES'",
        )?;
        let candidate = register(old, "CANDIDATE_TO_LEADER", "elected")?;
        let changed = register(old, "LEADER_CHANGED", "server")?;
        let others = cluster.others(old.id);
        let marks: Vec<_> = others.iter().map(|node| node.log_mark()).collect();

        // The next leader accepts no writes until the old one is its second standby.
        old.kill_all()?;
        for (node, mark) in others.iter().zip(&marks) {
            node.wait_log(*mark, &called(&changed, "LEADER_CHANGED"), LONG_ENOUGH)?;
        }
        old.start()?;
        let new = cluster.settle()?;
        wait_recorded(new, &format!("callback {candidate}, elected, for CANDIDATE_TO_LEADER succeeded"))?;
        ensure!(new.value("SELECT count(*) FROM calls")? == "1", "the callback has not written once");
        Ok(())
    });
}

#[test]
fn a_callback_waits_for_a_free_worker() {
    let delayed = [
        expect("WARNING:  biha.callbacks are delayed", "a parallel query has all workers"),
        expect("ERROR:  canceling statement", "that query is canceled"),
        expect("parallel worker*FATAL:  terminating", "that query is canceled"),
    ];
    // The stopped agent does not probe the disks.
    let builder =
        Cluster::builder().setting("biha.watchdog_timeout", "0").setting("max_worker_processes", "8");
    run(test_name!(), builder, &[failover_lines(), delayed.to_vec()].concat(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query(&format!(
            "{FUNCTIONS}; CREATE TABLE wide WITH (parallel_workers = 8, fillfactor = 10) AS SELECT generate_series(1, 1000)"
        ))?;
        let id = register(leader, "NODE_REMOVED", "number")?;
        let checks = wait_process(leader, "biha checks", LONG_ENOUGH)?.pid;
        let point = PausePoint::arm(leader, "callbacks-found")?;
        let removed = cluster.others(leader.id)[0];
        removed.stop(StopMode::Fast)?;
        leader.biha(&format!("SELECT biha.remove_node({})", removed.id))?;
        let agent = point.reached()?;
        // This worker would start further short tasks. The stopped agent cannot replace it, so the query takes its slot too.
        signal(checks, Signal::TERM)?;
        wait_for("the end of biha's short tasks", LONG_ENOUGH, || {
            leader.processes_titled(": biha ").len() == 2
        })?;
        thread::scope(|scope| {
            scope.spawn(|| leader.query("SET max_parallel_workers_per_gather = 8; SET parallel_setup_cost = 0; SELECT count(pg_sleep(100)) FROM wide"));
            let workers = "FROM pg_stat_activity WHERE backend_type = 'parallel worker'";
            leader.wait_value(
                "the parallel query",
                &format!("SELECT count(*) {workers}"),
                "5",
                LONG_ENOUGH,
            )?;
            signal(agent, Signal::CONT)?;
            leader.wait_log(0, "there is no free background worker", LONG_ENOUGH)?;
            wait_severity(leader, Code::CheckIncomplete, "error", || Ok(()))?;
            wait_severity(leader, Code::TaskWaiting, "warning", || Ok(()))?;
            leader.query(&format!("SELECT pg_cancel_backend(min(leader_pid)) {workers}"))
        })?;
        wait_severity(leader, Code::CheckIncomplete, "", || Ok(()))?;
        wait_severity(leader, Code::TaskWaiting, "", || Ok(()))?;
        leader.wait_log(0, &called(&id, "NODE_REMOVED"), LONG_ENOUGH)
    });
}

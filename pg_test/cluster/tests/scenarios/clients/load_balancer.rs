//! Clients that know only HAProxy, with the file of `bihactl generate haproxy` as it is, write again soon after each change of
//! leader.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::entry_points::{HAPROXY, expect_behind, local, start_haproxy};
use biha_cluster_tests::http::{PORT as HTTP_PORT, with_http};
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools;
use biha_cluster_tests::wait::{judges_times, wait_until};

use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};

/// Switchovers, and crashes after them.
const ROUNDS: usize = 3;
/// HAProxy by itself lets a client wait this long whose server has refused it. The file must prevent that.
const WAIT_OF_HAPROXY: Duration = Duration::from_secs(1);

#[test]
fn clients_of_haproxy_follow_the_leader() {
    let name = test_name!();
    let haproxy = tools::program("haproxy");
    run(name, with_http(), &failover_lines(), |cluster, figures| {
        let _haproxy = start_haproxy(cluster, &haproxy)?;
        wait_until("the way to a follower", LONG_ENOUGH, || expect_behind(5001, "t"))?;

        // As libpq with the shortest connect_timeout that it knows.
        let hosts = vec![local(HAPROXY)];
        let load = Load { connect_limit: Duration::from_secs(2), hosts, ..Load::default() };
        let oracle = Oracle::start(cluster, load)?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let mut changes = Vec::new();
        for round in 0..2 * ROUNDS {
            let old = cluster.wait_healthy(LONG_ENOUGH)?;
            let crash = round >= ROUNDS;
            changes.push((if crash { "crash" } else { "switchover" }, Instant::now()));
            if crash {
                old.kill_postmaster()?;
            } else {
                cluster.set_leader(old, cluster.others(old.id)[0].id)?;
            }
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            oracle.wait_acks(100, LONG_ENOUGH)?;
            if crash {
                old.wait_gone(LONG_ENOUGH)?;
                old.start()?;
            }
        }
        let record = oracle.stop()?;
        let mut outages = Vec::new();
        for (index, (change, from)) in changes.iter().enumerate() {
            let to = changes.get(index + 1).map_or(record.ended, |(_, next)| *next);
            outages.push(record.outage_between(*from, to));
            figures.time(change, outages[index]);
        }
        for (some, change) in outages.chunks(ROUNDS).zip(["switchover", "crash"]) {
            let fast = some.iter().any(|outage| *outage < WAIT_OF_HAPROXY);
            ensure!(fast || !judges_times(), "clients could not write after a {change} for {some:?}");
        }
        expect_no_loss(&judge(cluster, &record)?)?;

        // HAProxy's next three checks get no connection, as during a short loss of packets.
        let old = cluster.leader()?;
        let through = Session::open(&local(HAPROXY), "postgres", LONG_ENOUGH)?;
        cluster.network()?.lose_clients_connections(old.id, HTTP_PORT, 3)?;
        through.query("SELECT pg_sleep(2)").context("a short loss of packets has ended the session")?;

        // A leader that is cut off keeps its sessions, and they can be of no use any more.
        let direct = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        cluster.partition(old.id)?;
        let cut = Instant::now();
        wait_until("HAProxy to end the session", LONG_ENOUGH, || {
            ensure!(through.query("SELECT 1").is_err(), "it goes on");
            Ok(())
        })?;
        figures.time("session cut after", cut.elapsed());
        direct.query("SELECT 1")?;
        wait_until("the way to the new leader", LONG_ENOUGH, || expect_behind(HAPROXY, "f"))?;
        cluster.heal()?;

        // The last node can be read, though it takes no writes.
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let others = cluster.others(leader.id);
        others.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        wait_until("reads from the leader", LONG_ENOUGH, || expect_behind(5001, "f"))?;
        others.iter().try_for_each(|node| node.start())?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

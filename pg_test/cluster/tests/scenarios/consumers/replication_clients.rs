//! Replication clients that are not members neither take the members' WAL senders nor keep a former leader from restarting.

use anyhow::Result;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::run::make_directory;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

const RESERVED: &str = "FATAL:  remaining WAL senders are reserved";

#[test]
fn members_get_their_wal_senders_and_a_frozen_client_is_disconnected() {
    let mut lines = failover_lines();
    lines.push(expect(RESERVED, "the test starts one client too many"));
    let builder = Cluster::builder().setting("wal_sender_timeout", "0");
    run(test_name!(), builder, &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let (host, port) = (&leader.address.host, leader.address.port);
        let conninfo = format!("host={host} port={port} user=postgres dbname=postgres");
        let (log, wal) = (cluster.directory.join("clients.log"), cluster.directory.join("received"));
        make_directory(&wal)?;
        let mut program = leader.program("pg_receivewal");
        let receiver =
            Running::start(program.args(["--no-sync", "-n", "-d", &conninfo, "-D"]).arg(&wal), &log)?;
        let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        leader.wait_value("the client to stream", streams, "3", LONG_ENOUGH)?;

        follower.stop(StopMode::Fast)?;
        let mark = leader.log_mark();
        let limit: u32 = leader.value("SHOW max_wal_senders")?.parse()?;
        let idle = |_| {
            let mut psql = leader.program("psql");
            psql.args(["-X", "-c", "SELECT pg_sleep(600)", &format!("{conninfo} replication=database")]);
            Running::start(&mut psql, &log)
        };
        let _clients = (2..limit).map(idle).collect::<Result<Vec<_>>>()?;
        leader.wait_log(mark, RESERVED, LONG_ENOUGH)?;
        follower.start()?;
        leader.wait_value("the follower to stream", streams, "3", LONG_ENOUGH)?;
        leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;

        receiver.signal(Signal::STOP)?;
        cluster.set_leader(leader, follower.id)?;
        leader.wait_log(mark, "disconnected a replication client that held up the shutdown", LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

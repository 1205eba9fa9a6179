//! `biha.error_details()` says where the WAL of a node in NODE_ERROR has left the leader's, where it ends, and how far it was
//! replayed.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, diverge, failover_lines};

/// The function as version 0.1.0 has declared it.
const OLDER: &str = "CREATE FUNCTION public.older_error_details() RETURNS TABLE (
    type text, message text, end_lsn text, timeline bigint, leader_id int, what_to_do text
) STABLE STRICT LANGUAGE c AS '$libdir/biha', 'error_details_wrapper'";

/// A value of the node's row.
fn column(node: &Node, name: &str) -> Result<String> {
    node.biha_value(&format!("SELECT coalesce(({name})::text, 'null') FROM biha.error_details()"))
}

/// Where the timeline of a history file's number has left the one before.
fn fork(node: &Node, timeline: &str) -> Result<String> {
    let sql = format!(
        "SELECT (regexp_matches(pg_read_file('pg_wal/' || lpad(upper(to_hex({timeline})), 8, '0') || '.history'),
                                '\\t([0-9A-F]+/[0-9A-F]+)\\t[^\\n]*\\n*$'))[1]"
    );
    node.value(&sql)
}

fn expect_positions(node: &Node, leader: &Node, fork: &str) -> Result<()> {
    let kind = column(node, "type")?;
    ensure!(kind == "WAL_DIVERGED", "the error is {kind}");
    let begin = column(node, "begin_lsn")?;
    ensure!(begin == fork, "the WAL parts at {fork}, and not at {begin}");
    let ordered =
        column(node, "begin_lsn::pg_lsn < end_lsn::pg_lsn AND replay_lsn::pg_lsn <= end_lsn::pg_lsn")?;
    ensure!(ordered == "true", "{:?}", node.biha("SELECT e::text FROM biha.error_details() e")?);
    let replayed = node.value("SELECT pg_last_wal_replay_lsn()")?;
    ensure!(column(node, "replay_lsn")? == replayed, "replayed up to {replayed}");
    let timeline = leader.timeline()?.to_string();
    ensure!(column(node, "leader_timeline")? == timeline, "the leader is on timeline {timeline}");
    Ok(())
}

#[test]
fn error_details_say_where_the_wal_has_parted() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        old.biha(OLDER)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            node.set("biha.autorewind", "off")?;
        }
        let sound =
            column(old, "concat_ws(' ', type, begin_lsn, end_lsn, replay_lsn, timeline, leader_timeline)")?;
        ensure!(sound == "NO_ERROR", "a sound node says {sound}");

        // A leader that has written what no other node has.
        diverge(old, 1000)?;
        old.kill_all()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        old.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        expect_positions(old, leader, &fork(leader, &leader.timeline()?.to_string())?)?;
        let columns = "SELECT concat_ws(' ', type, end_lsn, timeline, leader_id) FROM";
        let older = old.biha_value(&format!("{columns} public.older_error_details()"))?;
        ensure!(older == old.biha_value(&format!("{columns} biha.error_details()"))?, "{older}");
        old.set("biha.autorewind", "on")?;
        old.biha_value("SELECT biha.reset_node_error()")?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        // A follower that somebody has promoted: the leader does not have its timeline at all.
        let promoted =
            cluster.others(leader.id).into_iter().find(|node| node.id != old.id).context("no third node")?;
        promoted.query("SELECT pg_promote(false)")?;
        promoted.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        let timeline = column(promoted, "timeline")?;
        ensure!(timeline != leader.timeline()?.to_string(), "it is on the leader's timeline {timeline}");
        expect_positions(promoted, leader, &fork(promoted, &timeline)?)
    });
}

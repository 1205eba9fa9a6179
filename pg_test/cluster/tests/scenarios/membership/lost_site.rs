//! A whole site is lost and comes back, and no commit that has waited for the other site is lost with it.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::provision::{add_command, write_magic};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::documentation::procedures::type_row;
use crate::membership::sites::{bihactl, place, wait_cascade, wait_votes};

fn expected_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect(
        "WARNING:  terminating connection while its commit waits for another site",
        "a site is lost",
    ));
    lines
}

fn start_writing(cluster: &Cluster) -> Result<Oracle> {
    let oracle = Oracle::start(cluster, Load { workers: 2, rate: Some(50), ..Load::default() })?;
    oracle.wait_acks(10, LONG_ENOUGH)?;
    Ok(oracle)
}

/// Nothing passes between these nodes and the other servers. Clients still reach them.
fn cut_off(cluster: &Cluster, site: &[&Node]) -> Result<()> {
    // The referee comes first: with it the site would be a quorum for a while, and could rightly go on alone.
    let others: Vec<&Node> =
        cluster.servers().filter(|other| site.iter().all(|node| node.id != other.id)).collect();
    for other in others.into_iter().rev() {
        site.iter().try_for_each(|node| cluster.network()?.cut(node.id, other.id))?;
    }
    Ok(())
}

fn wait_online(node: &Node, count: &str) -> Result<()> {
    let online = "SELECT count(*) FROM biha.status_v WHERE online";
    node.wait_biha_value("the other site to be missed", online, count, LONG_ENOUGH)
}

/// Waits until all nodes know that so many other sites have every acknowledged commit.
fn wait_copies(cluster: &Cluster, sites: &str) -> Result<()> {
    let copies = "SELECT current_setting('biha.sync_sites_now') WHERE current_setting('biha.sync_sites_behind') = 'off'";
    cluster
        .nodes()
        .iter()
        .try_for_each(|node| node.wait_value("copies at other sites", copies, sites, LONG_ENOUGH))
}

/// While the other site is missing, a commit waits before anybody sees it, and can be cancelled. A session may ask for less.
fn expect_commits_to_wait(cluster: &Cluster, leader: &Node) -> Result<()> {
    wait_online(leader, "2")?;
    let waiting =
        "FROM pg_stat_activity WHERE query LIKE 'CREATE TABLE unseen%' AND wait_event_type = 'Extension'";
    let answer = std::thread::scope(|scope| {
        let create =
            || Session::open(&leader.address, "postgres", LONG_ENOUGH)?.query("CREATE TABLE unseen ()");
        let commit = scope.spawn(create);
        let cancel = format!("SELECT count(pg_cancel_backend(pid)) {waiting}");
        leader.wait_value("a commit to wait", &cancel, "1", LONG_ENOUGH)?;
        commit.join().ok().context("the client has panicked")
    })?;
    let error = answer.err().context("it was acknowledged")?;
    ensure!(sqlstate(&error).as_deref() == Some("57014"), "{error:#}");
    leader.query("SET synchronous_commit = local; CREATE TABLE unseen ()")?;
    let (_, text) = bihactl(cluster, leader, "status", &[])?;
    ensure!(text.contains("commits wait for 1 other site"), "{text}");
    Ok(())
}

/// North has the votes, and is given up. Its power returns before the line, so it elects a leader of its own and takes writes.
#[test]
fn a_lost_site_comes_back_by_itself() {
    let mut expected = expected_lines();
    expected.extend([
        expect("ERROR:  canceling statement due to user request", "a commit that waits is cancelled"),
        expect("WARNING:  commits that only node * had are lost", "the command says so"),
        expect("WARNING:  node error NODE_REMOVED", "north is told"),
    ]);
    // The rate lets the first rewind last until the other node needs one, too.
    let builder =
        Cluster::builder().nodes(4).network(Network::Namespaces).setting("biha.rewind_max_rate", "8MB");
    run(test_name!(), builder, &expected, |cluster, figures| {
        let [first, second, third, fourth] = cluster.nodes() else { bail!("not four nodes") };
        let (north, south) = ([first, second], [third, fourth]);
        place(cluster, &["north", "north", "south", "south"])?;
        type_row(cluster, first, "giving one site all votes")?;
        wait_votes(cluster, "1 2")?;
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        type_row(cluster, old, "synchronous replication between sites")?;
        let oracle = start_writing(cluster)?;
        wait_copies(cluster, "1")?;
        cut_off(cluster, &north)?;
        expect_commits_to_wait(cluster, old)?;
        north.into_iter().try_for_each(Node::kill_all)?;
        wait_online(fourth, "2")?;
        let typed = Instant::now();
        let text = type_row(cluster, fourth, "the site with the majority is lost")?;
        figures.time("south takes writes after", typed.elapsed());
        ensure!(
            text.contains("lost: no acknowledged commit") && text.contains("follows automatically"),
            "{text}"
        );
        oracle.wait_acks(10, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        let chosen = cluster.leader_among(&south)?;
        let term = chosen.own_status()?.term;

        north.into_iter().try_for_each(Node::start_unawaited)?;
        let rival = wait_until("north to elect a leader", LONG_ENOUGH, || cluster.leader_among(&north))?;
        type_row(cluster, rival, "the other site is down")?;
        rival.query("CREATE TABLE only_north AS SELECT 1 AS n")?;
        let has_it = "SELECT count(*) FROM pg_class WHERE relname = 'only_north'";
        north.iter().try_for_each(|node| node.wait_value("north's own table", has_it, "1", LONG_ENOUGH))?;
        let (marks, healed) = (north.map(Node::log_mark), Instant::now());
        cluster.heal()?;
        north.iter().try_for_each(|node| node.wait_value("north to be rewound", has_it, "0", LONG_ENOUGH))?;
        wait_votes(cluster, "3 4")?;
        figures.time("north follows after", healed.elapsed());
        judge(cluster, &record)?.expect_nothing_lost()?;
        ensure!(chosen.own_status()?.term == term, "north has disturbed the leader");
        chosen.wait_value("commits to wait for north", "SHOW biha.sync_sites_now", "1", LONG_ENOUGH)?;

        let logs = first.log_since(marks[0])? + &second.log_since(marks[1])?;
        ensure!(logs.matches("which is at this site").count() == 1, "both were rewound over the line");
        ensure!(!logs.contains("the leader instead") && !logs.contains("re-cloning"), "a rewind has failed");
        let kept = rival.biha_value("SELECT count(*) > 0 FROM biha.lost_transactions()")?;
        ensure!(kept == "t", "what only north had was not kept");
        Ok(())
    });
}

/// Two sites and a referee. The leader's site is cut off while clients write to it, and comes back. Then the other one.
fn sites_are_lost_in_turn(name: &str, builder: Builder, sites: &[&str], while_away: &str) {
    let mut expected = expected_lines();
    expected.push(expect(
        "WARNING:  acknowledged commits can be lost",
        "not with one site, but with a node of each",
    ));
    run(name, builder.network(Network::Namespaces), &expected, |cluster, figures| {
        place(cluster, sites)?;
        type_row(cluster, make_leader(cluster, 1)?, "synchronous replication between sites")?;
        let oracle = start_writing(cluster)?;
        if cluster.nodes().len() == 4 {
            // A voter below the relay can take over, too.
            wait_cascade(cluster, 3, 4)?;
            let asked = Instant::now();
            make_leader(cluster, 4)?;
            figures.time("switchover to a node below the relay", asked.elapsed());
        }
        let site = |node: &Node| sites[node.id as usize - 1];
        for _ in 0..2 {
            let old = cluster.wait_healthy(LONG_ENOUGH)?;
            let forecast = format!(
                "SELECT result LIKE '%Without all of site {}, node _ takes over, and nothing is lost%' \
                 FROM biha.resilience() WHERE lost_id = {}",
                site(old),
                old.id
            );
            old.wait_biha_value("the cluster to survive a site", &forecast, "t", LONG_ENOUGH)?;
            oracle.wait_acks(10, LONG_ENOUGH)?;
            let (lost, left): (Vec<&Node>, Vec<&Node>) =
                cluster.nodes().iter().partition(|node| site(node) == site(old));
            cut_off(cluster, &lost)?;
            let cut = Instant::now();
            let next = wait_until("the other site to lead", LONG_ENOUGH, || cluster.leader_among(&left))?;
            Session::open(&next.address, "postgres", LONG_ENOUGH)?
                .query("COMMENT ON SCHEMA public IS 'written'")?;
            figures.time(&format!("without {} writes after", site(old)), cut.elapsed());
            next.wait_value("the number in force", "SHOW biha.sync_sites_now", while_away, LONG_ENOUGH)?;
            cluster.heal()?;
        }
        let verdict = judge(cluster, &oracle.stop()?)?;
        verdict.expect_one_leader()?;
        verdict.expect_nothing_lost()
    });
}

#[test]
fn either_site_goes_on_in_relaxed_mode() {
    let builder = Cluster::builder().nodes(4).referee().sync_standbys(1).sync_standbys_min(0);
    sites_are_lost_in_turn(test_name!(), builder, &["north", "north", "south", "south"], "0");
}

/// The referee receives WAL, so its place counts as a site.
#[test]
fn either_site_goes_on_in_synchronous_mode() {
    let builder = Cluster::builder().nodes(2).referee_with_wal();
    sites_are_lost_in_turn(test_name!(), builder, &["north", "south", "west"], "1");
}

/// With three sites a commit can wait for both other ones.
#[test]
fn a_commit_waits_for_two_other_sites() {
    run(test_name!(), Cluster::builder(), &expected_lines(), |cluster, _| {
        let leader = make_leader(cluster, 1)?;
        place(cluster, &["north", "south", "east"])?;
        leader.biha("SELECT biha.set_sync_sites(2)")?;
        wait_copies(cluster, "2")?;
        let east = leader
            .value("SELECT pid FROM pg_stat_replication WHERE application_name = 'biha_node_3'")?
            .parse()?;
        signal(east, Signal::STOP)?;
        std::thread::scope(|scope| {
            let create =
                || Session::open(&leader.address, "postgres", LONG_ENOUGH)?.query("CREATE TABLE t ()");
            let commit = scope.spawn(create);
            let has_it = "SELECT count(*) FROM pg_class WHERE relname = 't'";
            cluster.node(2).wait_value("south to have the commit", has_it, "1", LONG_ENOUGH)?;
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE query = 'CREATE TABLE t ()' AND state = 'active'";
            let waited = leader.value(waits)? == "1" && !commit.is_finished();
            signal(east, Signal::CONT)?;
            commit.join().ok().context("the client has panicked")??;
            ensure!(waited, "it was acknowledged without east");
            Ok(())
        })
    });
}

/// Only the site without votes has the last commits when the leader dies.
#[test]
fn an_election_fetches_commits_from_a_site_without_votes() {
    // At the default level, commits would wait for a voter too.
    run(test_name!(), Cluster::builder().nodes(4).asynchronous(), &expected_lines(), |cluster, figures| {
        let old = make_leader(cluster, 1)?;
        place(cluster, &["north", "north", "north", "south"])?;
        // After each of the first two the leader makes changes of its own. The election timeout is too long for a busy machine to miss.
        old.biha(
            "SELECT biha.set_voting_site('north'), biha.set_sync_sites(1), biha.set_heartbeat_max_lost(300)",
        )?;
        wait_votes(cluster, "1 2 3")?;
        wait_copies(cluster, "1")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let near =
            "SELECT pid FROM pg_stat_replication WHERE application_name IN ('biha_node_2', 'biha_node_3')";
        for sender in old.query(near)?.concat() {
            signal(sender.context("a WAL sender")?.parse()?, Signal::STOP)?;
        }
        old.query("CREATE TABLE only_south AS SELECT generate_series(1, 100000) AS n")?;
        let killed = Instant::now();
        old.kill_postmaster()?;
        let next = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("writes after", killed.elapsed());
        ensure!(next.value("SELECT count(*) FROM only_south")? == "100000", "rows are lost");
        let fetched =
            "SELECT count(*) FROM biha.history() WHERE event = 'FAILOVER' AND steps::text LIKE '%fetch%'";
        next.wait_biha_value("the fetch in the history", fetched, "1", LONG_ENOUGH)
    });
}

/// The second node of a new site copies the first one, though another follower has a lower number.
#[test]
fn a_new_site_joins_from_the_near_source() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        make_leader(cluster, 1)?;
        place(cluster, &["south", "south", "east"])?;
        write_magic(cluster)?;
        let new = cluster.next_node()?;
        let added = output(add_command(cluster, &new).args(["--site", "east", "--no-network-check"]))?;
        let text = both_streams(&added);
        ensure!(added.status.success() && text.contains("copying node 3"), "{text}");
        cluster.adopt(new)?;
        wait_cascade(cluster, 3, 4)?;
        let text = type_row(cluster, cluster.node(1), "a new site replaces the lost site")?;
        ensure!(text.contains("east") && text.contains("2 of the 3 votes"), "{text}");
        Ok(())
    });
}

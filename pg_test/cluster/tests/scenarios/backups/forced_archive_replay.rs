//! A forced quorum keeps the commits that the lost nodes have archived, unless the operator accepts their loss.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;

use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archive_all, archiving};
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader};
use crate::membership::sites::{place, wait_votes};

const ROWS: &str = "SELECT count(*) FROM t";
const TAKEOVER: [&str; 6] = ["switchover", "--to-site", "south", "--force", "--reason", "fire"];

fn expected_lines() -> Vec<Expected> {
    let own = vec![
        expect("WARNING:  commits that only node * had are lost", "the call says so"),
        expect("archived commits may be lost", "the archive cannot be replayed"),
    ];
    [fault_lines(), own].concat()
}

/// Returns the name of the archived file that has the commit.
fn insert(archive: &Archive, leader: &Node, rows: u32) -> Result<String> {
    leader.query(&format!("INSERT INTO t SELECT generate_series(1, {rows})"))?;
    let file = leader.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    archive.wait_for(&file).map(|()| file)
}

fn start_alone(survivors: &[&Node]) -> Result<()> {
    survivors.iter().try_for_each(|node| node.start())?;
    let (online, all) = ("SELECT count(*) FROM biha.status_v WHERE online", survivors.len().to_string());
    survivors.iter().try_for_each(|node| node.wait_biha_value("the survivors", online, &all, LONG_ENOUGH))
}

/// The lost site has changed its leader since the survivors have last heard of it.
#[test]
fn a_site_replays_the_archive_before_it_takes_over() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(4)), &expected_lines(), |cluster, _| {
        let leader = make_leader(cluster, 1)?;
        place(cluster, &["north", "north", "south", "south"])?;
        leader.biha("SELECT biha.set_voting_site('north')")?;
        wait_votes(cluster, "1 2")?;
        leader.query("CREATE TABLE t (n int)")?;
        insert(&archive, leader, 100)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let south = [cluster.node(3), cluster.node(4)];
        south.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        // These rows fill more files than one batch has.
        insert(&archive, leader, 200_000)?;
        leader.query("INSERT INTO t VALUES (0)")?;
        cluster.set_leader(leader, 2)?;
        insert(&archive, cluster.wait_leader_other_than(1, LONG_ENOUGH)?, 899)?;
        [1, 2].iter().try_for_each(|id| cluster.node(*id).kill_all())?;
        start_alone(&south)?;

        let hidden = archive.path().with_extension("hidden");
        fs::rename(archive.path(), &hidden)?;
        let refusals = [&["--dry-run"][..], &[]]
            .map(|more| expect_exit(cluster, south[1], &[&TAKEOVER, more].concat(), 1));
        fs::rename(hidden, archive.path())?;
        for said in refusals {
            let said = said?;
            ensure!(said.contains("--accept-archive-loss"), "{said}");
        }
        let said = expect_exit(cluster, south[1], &[&TAKEOVER[..], &["--dry-run"]].concat(), 0)?;
        ensure!(said.contains("the archive has WAL from") && south[1].value(ROWS)? == "100", "{said}");

        expect_exit(cluster, south[1], &TAKEOVER, 0)?;
        for id in [1, 2] {
            cluster.forget(id)?;
        }
        cluster.settle()?.query("INSERT INTO t VALUES (0)")?;
        cluster.nodes().iter().try_for_each(|node| node.wait_value("all rows", ROWS, "201001", LONG_ENOUGH))
    });
}

#[test]
fn a_gap_in_the_archive_must_be_accepted() {
    const FORCE: &str = "SELECT biha.force_quorum(ARRAY[3], 'fire')";
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &expected_lines(), |cluster, _| {
        let [leader, other, survivor] = cluster.nodes() else { bail!("not three nodes") };
        make_leader(cluster, leader.id)?.query("CREATE TABLE t (n int)")?;
        archive_all(&archive, leader)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        survivor.stop(StopMode::Fast)?;
        insert(&archive, leader, 1)?;
        let missing = insert(&archive, leader, 10)?;
        insert(&archive, leader, 100)?;
        [leader, other].iter().try_for_each(|node| node.kill_all())?;
        fs::remove_file(archive.path().join(&missing))?;
        start_alone(&[survivor])?;

        let refusal = survivor.biha(FORCE).err().context("the gap is accepted")?;
        ensure!(
            sqlstate(&refusal).as_deref() == Some("58030") && format!("{refusal:#}").contains(&missing),
            "{refusal:#}"
        );
        ensure!(
            survivor.biha_value("SELECT count(*) FROM biha.config()")? == "3",
            "the members have changed"
        );
        survivor.biha(&format!("SET biha.accept_archive_loss = on; {FORCE}"))?;
        for id in [1, 2] {
            cluster.forget(id)?;
        }
        let rows = cluster.settle()?.value(ROWS)?;
        ensure!(rows == "1", "{rows} rows");
        Ok(())
    });
}

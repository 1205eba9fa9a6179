//! Incremental backups of random nodes between random faults, and the effect of the WAL summarizer on the time of a failover.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::scenario::run;

use super::variable;
use crate::backups::archive::{Archive, REFUSED};
use crate::backups::backup_chain::{Chain, REFUSED_BACKUP, prepare_backup};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader};
use crate::repairs::replaced_data::reclone;
use crate::repairs::wal_trimming::stop_replication;

/// The index-only scans depend on the visibility maps, which have their own entries in the summaries.
const DIGEST: &str = "SET enable_seqscan = off; SET enable_bitmapscan = off; \
    SELECT (SELECT count(*) FROM a WHERE id > 0) || ' ' || (SELECT count(*) FROM b WHERE id > 0) || ' ' \
        || (SELECT md5(coalesce(string_agg(ctid::text || r::text, ' ' ORDER BY ctid), '')) FROM a r) || ' ' \
        || (SELECT md5(coalesce(string_agg(ctid::text || r::text, ' ' ORDER BY ctid), '')) FROM b r)";
const LONGEST_CHAIN: usize = 6;
/// The summarizer may add this much to the median time of a failover.
const TOLERANCE: Duration = Duration::from_millis(100);
const FAILOVERS: usize = 7;

fn archiving(archive: &Archive) -> Builder {
    require(Need::Postgres(17));
    archive.that_takes_all(Cluster::builder())
}

fn write(leader: &Node, random: &mut Random) -> Result<()> {
    for _ in 0..random.between(1, 6) {
        let (table, number) = (["a", "b"][random.index(2)], random.between(100, 3000));
        let statement = match random.below(12) {
            0..4 => format!("INSERT INTO {table} (n) SELECT generate_series(1, {number})"),
            4 | 5 => {
                format!("UPDATE {table} SET n = n + 1 WHERE id % 2999 = {number} % 2999 OR id % 997 = 0")
            }
            6 | 7 => {
                leader.query(&format!("DELETE FROM {table} WHERE id IN (SELECT id FROM {table} ORDER BY ctid DESC LIMIT {number})"))?;
                format!("VACUUM {table}")
            }
            8 if number < 700 => format!("TRUNCATE {table}"),
            8 => format!("VACUUM {table}"),
            _ => "CHECKPOINT".to_owned(),
        };
        leader.query(&statement)?;
    }
    Ok(())
}

fn inject_fault(cluster: &Cluster, random: &mut Random) -> Result<()> {
    let leader = cluster.settle()?;
    let follower = cluster.others(leader.id)[random.index(2)];
    match random.below(6) {
        0 | 1 => drop(make_leader(cluster, follower.id)?),
        2 | 3 => {
            // The lost WAL is trimmed, or rewound if it has a checkpoint or a truncation.
            stop_replication(cluster, leader)?;
            write(leader, random)?;
            leader.kill_all()?;
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.start()?;
        }
        4 => follower.restart(StopMode::Immediate)?,
        _ => reclone(cluster, follower)?,
    }
    write(cluster.settle()?, random)
}

#[test]
fn restored_chains_have_the_rows_of_the_cluster() -> Result<()> {
    let (archive, seed, wanted) = (Archive::make()?, variable("SEED", 1u64)?, variable("CHAINS", 200usize)?);
    let builder = archiving(&archive).small_segments().setting("summarize_wal", "on");
    run(
        test_name!(),
        builder,
        &[&fault_lines()[..], &REFUSED, &REFUSED_BACKUP].concat(),
        |cluster, figures| {
            let mut random = Random::new(seed);
            cluster.leader()?.query(
                "CREATE TABLE a (id serial PRIMARY KEY, n int); CREATE TABLE b (LIKE a INCLUDING ALL)",
            )?;
            let mut chain = Chain::begin(cluster, cluster.leader()?)?;
            let (mut compared, mut after_faults, mut refused) = (0, 0, 0);
            while compared < wanted {
                write(cluster.wait_healthy(LONG_ENOUGH)?, &mut random)?;
                let has_fault = random.below(4) == 0;
                if has_fault {
                    inject_fault(cluster, &mut random)?;
                }
                prepare_backup(cluster)?;
                let (source, leader) = (&cluster.nodes()[random.index(3)], cluster.leader()?);
                let result = chain.extend(source)?;
                match &result {
                    Ok(()) => {
                        let (restored, expected) = (chain.restored(leader, DIGEST)?, leader.value(DIGEST)?);
                        ensure!(
                            restored == expected,
                            "chain {compared} of SEED={seed} has {restored}, and the leader has {expected}"
                        );
                        compared += 1;
                        after_faults += usize::from(has_fault);
                    }
                    Err(refusal) => {
                        eprintln!("node {}: {}", source.id, refusal.lines().take(2).collect::<String>());
                        refused += 1;
                        ensure!(refused <= wanted, "most backups are refused: {refusal}");
                    }
                }
                if result.is_err() || chain.length() == LONGEST_CHAIN {
                    chain = Chain::begin(cluster, source)?;
                }
            }
            figures.note("chains", compared);
            figures.note("directly after a fault", after_faults);
            figures.note("refused", refused);
            Ok(())
        },
    );
    Ok(())
}

/// The time from the leader's crash until another node has committed.
fn time_failover(cluster: &Cluster, summarizes: bool) -> Result<Duration> {
    let value = if summarizes { "on" } else { "off" };
    for node in cluster.nodes() {
        node.set("summarize_wal", value)?;
        let processes = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsummarizer'";
        node.wait_value("the summarizer", processes, if summarizes { "1" } else { "0" }, LONG_ENOUGH)?;
    }
    let old = cluster.settle()?;
    let (others, began) = (cluster.others(old.id), Instant::now());
    old.kill_postmaster()?;
    // The pauses of `wait_until` would be as long as the tolerance.
    while others.iter().all(|node| node.query("CREATE TEMP TABLE probe ()").is_err()) {
        ensure!(began.elapsed() < LONG_ENOUGH, "no node accepts writes");
    }
    let time = began.elapsed();
    old.wait_gone(LONG_ENOUGH)?;
    old.start()?;
    cluster.settle().map(|_| time)
}

#[test]
fn the_summarizer_does_not_prolong_a_failover() -> Result<()> {
    let archive = Archive::make()?;
    run(
        test_name!(),
        archiving(&archive),
        &[fault_lines(), REFUSED.to_vec()].concat(),
        |cluster, figures| {
            for state in ["quiet", "busy"] {
                let load = (state == "busy")
                    .then(|| Oracle::start(cluster, Load { rate: None, ..Load::default() }))
                    .transpose()?;
                let mut times = [Vec::new(), Vec::new()];
                for round in 0..2 * FAILOVERS {
                    times[round % 2].push(time_failover(cluster, round % 2 == 1)?);
                }
                load.map(Oracle::stop).transpose()?;
                for (series, setting) in times.iter_mut().zip(["off", "on"]) {
                    series.sort();
                    let [least, median, most] =
                        [0, FAILOVERS / 2, FAILOVERS - 1].map(|index| series[index].as_millis());
                    figures.note(&format!("{state}, {setting}"), format!("{median} ms ({least} to {most})"));
                }
                let [without, with] = times.map(|series| series[FAILOVERS / 2]);
                ensure!(
                    with <= without + TOLERANCE,
                    "on a {state} cluster a failover takes {with:?} instead of {without:?}"
                );
            }
            Ok(())
        },
    );
    Ok(())
}

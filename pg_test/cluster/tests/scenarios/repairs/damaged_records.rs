//! The small files in which a node remembers something may be truncated or overwritten. The node keeps working, keeps the damaged
//! evidence, and reports it.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::lost_writes::damage;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::make_directory;
use biha_cluster_tests::scenario::run;
use biha_health::Code;
use biha_pgdata::paths;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader, wait_severity};
use crate::verification::data_in_doubt::wait_standings;

/// The evidence that a node reads at its start or as a new leader.
const EVIDENCE_IN_USE: [&str; 10] = [
    paths::INCIDENTS,
    paths::NEW_LOSSES,
    paths::UNVERIFIED,
    paths::DAMAGED_PAGES,
    paths::PROBATION,
    paths::SLOTS,
    paths::LOCAL_SLOTS,
    paths::LAST_VERIFICATION,
    paths::RULES_BEFORE_TRIAL,
    paths::VALUES_BEFORE_TRIAL,
];

/// The evidence that only certain features read.
const OTHER_EVIDENCE: [&str; 6] = [
    paths::LOGICAL_SLOTS,
    paths::REFUSED_PARAMETERS,
    paths::REMOVED_WAL,
    paths::UPGRADE_JOURNAL,
    paths::RESTORE_MARK,
    paths::RESTORE_JOURNAL,
];

const CACHES: [&str; 9] = [
    paths::ARCHIVE_PROGRESS,
    paths::ORIGIN_LIMIT,
    paths::HISTORY_COPY,
    paths::SECRETS,
    paths::UNUSABLE_DATABASES,
    paths::RECLONE_SPACE,
    paths::REPLAY_FAILURE,
    paths::PROPOSED_PARAMETERS,
    paths::NEXT_ARCHIVE_CHECK,
];

/// Makes a damaged file from the content of an intact file.
type Damage = fn(&[u8]) -> Vec<u8>;

fn truncated(content: &[u8]) -> Vec<u8> {
    content[..content.len() / 2].to_vec()
}

/// What a file system may leave after a power failure.
fn zeroed(content: &[u8]) -> Vec<u8> {
    vec![0; content.len()]
}

fn inverted(content: &[u8]) -> Vec<u8> {
    content.iter().map(|byte| !byte).collect()
}

/// The node's own file, or a sample if the node has had no reason to write that record.
fn intact_content(node: &Node, record: &str) -> Vec<u8> {
    let name = record.strip_prefix("pg_biha/").unwrap_or(record);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../golden/records").join(name);
    let mut contents = [node.data.join(record), golden].into_iter().filter_map(|path| fs::read(path).ok());
    contents.find(|content| content.len() > 1).unwrap_or_else(|| b"a_name_in_a_list\n".to_vec())
}

/// Returns the damaged content.
fn damage_record(node: &Node, record: &str, damage: Damage) -> Result<Vec<u8>> {
    let content = damage(&intact_content(node, record));
    let path = node.data.join(record);
    let directory = fs::metadata(&node.data)?;
    path.parent().filter(|parent| !parent.exists()).map_or(Ok(()), make_directory)?;
    fs::write(&path, &content)?;
    chown(&path, Some(directory.uid()), Some(directory.gid()))?;
    Ok(content)
}

fn kept_file(node: &Node, record: &str) -> PathBuf {
    node.data.join(format!("{record}{}", paths::KEPT_SUFFIX))
}

fn damage_every_record(name: &str, damage: Damage) {
    let reports = [expect("WARNING:  *cannot be read", "the records are damaged")];
    run(name, Cluster::builder(), &[fault_lines(), reports.to_vec()].concat(), |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE kept AS SELECT generate_series(1, 1000) n")?;
        expect_exit(cluster, leader, &["verify"], 0)?;

        // A restart with intact records reports nothing.
        node.restart(StopMode::Fast)?;
        cluster.settle()?;
        ensure!(biha_io::record::kept_files(&node.data)?.is_empty(), "an intact record was set aside");

        node.stop(StopMode::Fast)?;
        let mut evidence = Vec::new();
        for record in EVIDENCE_IN_USE.into_iter().chain(OTHER_EVIDENCE) {
            evidence.push((record, damage_record(node, record, damage)?));
        }
        for record in CACHES {
            damage_record(node, record, damage)?;
        }
        node.start()?;
        cluster.settle()?;
        wait_standings(&[leader, node], "{}")?;
        make_leader(cluster, node.id)?;
        node.query("INSERT INTO kept VALUES (0)")?;
        cluster.settle()?;
        expect_exit(cluster, node, &["verify"], 0)?;

        wait_severity(node, Code::RecordUnreadable, "warning", || Ok(()))?;
        let mut not_set_aside = Vec::new();
        for (record, content) in &evidence {
            let is_at = |path: PathBuf| fs::read(path).is_ok_and(|found| found == *content);
            let is_set_aside = is_at(kept_file(node, record));
            ensure!(is_set_aside || is_at(node.data.join(record)), "the damaged {record} is lost");
            if !is_set_aside && EVIDENCE_IN_USE.contains(record) {
                not_set_aside.push(record);
            }
        }
        ensure!(not_set_aside.is_empty(), "not reported: {not_set_aside:?}");
        for record in CACHES {
            ensure!(!kept_file(node, record).exists(), "the cache {record} is reported");
        }

        for file in biha_io::record::kept_files(&node.data)? {
            fs::remove_file(node.data.join(file))?;
        }
        wait_severity(node, Code::RecordUnreadable, "", || Ok(()))?;
        damage_records_of_repairs(cluster, leader, damage)
    });
}

/// Two records say whether the data files are usable, so a follower does not continue without them.
fn damage_records_of_repairs(cluster: &Cluster, follower: &Node, damage: Damage) -> Result<()> {
    follower.stop(StopMode::Fast)?;
    damage_record(follower, paths::DATABASE_COPIES, damage)?;
    let mark = follower.log_mark();
    follower.start_unawaited()?;
    follower.wait_log(
        mark,
        "replay waits: file \"biha_database_copies.json\" cannot be read",
        LONG_ENOUGH,
    )?;
    fs::remove_file(follower.data.join(paths::DATABASE_COPIES))?;
    cluster.settle()?;

    follower.stop(StopMode::Fast)?;
    let content = damage_record(follower, paths::REWIND_RESULT, damage)?;
    let mark = follower.log_mark();
    follower.start_unawaited()?;
    follower.wait_log(mark, "was replaced by a copy", LONG_ENOUGH)?;
    cluster.settle()?;
    ensure!(fs::read(kept_file(follower, paths::REWIND_RESULT))? == content, "the damaged result is lost");
    wait_severity(follower, Code::RecordUnreadable, "warning", || Ok(()))
}

#[test]
fn every_record_is_truncated() {
    damage_every_record(test_name!(), truncated);
}

#[test]
fn every_record_is_zeroed() {
    damage_every_record(test_name!(), zeroed);
}

#[test]
fn every_record_is_overwritten() {
    damage_every_record(test_name!(), inverted);
}

#[test]
fn a_node_that_has_lost_its_doubts_does_not_trust_its_data() {
    let reports = [expect("WARNING:  *cannot be read", "the record is damaged")];
    run(test_name!(), Cluster::builder(), &[fault_lines(), reports.to_vec()].concat(), |cluster, _| {
        let [first, damaged, third] = [1, 2, 3].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        expect_exit(cluster, third, &["verify"], 1)?;
        wait_standings(&[first, damaged, third], r#"{"2":"differs"}"#)?;
        for node in [damaged, third, first] {
            node.stop(StopMode::Fast)?;
        }
        damage_record(damaged, paths::INCIDENTS, truncated)?;

        damaged.start()?;
        wait_standings(&[damaged], r#"{"2":"pending"}"#)?;
        wait_severity(damaged, Code::RecordUnreadable, "warning", || Ok(()))?;
        damaged.restart(StopMode::Fast)?;
        wait_standings(&[damaged], r#"{"2":"pending"}"#)?;
        first.start()?;
        third.start()?;
        wait_standings(&[first, damaged, third], r#"{"2":"differs"}"#)?;
        ensure!(cluster.settle()?.id != damaged.id, "the node that differs leads");
        expect_exit(cluster, damaged, &["reclone", "--id", "2", "--yes"], 0)?;
        wait_standings(&[first, third], "{}")?;
        cluster.settle().map(drop)
    });
}

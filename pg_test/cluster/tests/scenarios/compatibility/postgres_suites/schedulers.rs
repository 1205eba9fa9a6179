//! pg_cron and pg_partman have background workers with their own signal handlers. In a synchronous cluster they work on each new leader,
//! and a commit of theirs does not keep a replaced leader from following.

use std::time::Duration;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::external;

use crate::common::{LONG_ENOUGH, fault_lines, make_leader};

/// The shortest interval of pg_cron 1.4 is a minute.
const JOB_TIMEOUT: Duration = Duration::from_secs(150);

const SCHEMA: &str = "
    CREATE EXTENSION pg_cron;
    CREATE EXTENSION pg_partman;
    CREATE TABLE runs (port text DEFAULT current_setting('port'));
    CREATE TABLE events (id bigint NOT NULL) PARTITION BY RANGE (id);
    SELECT cron.schedule('* * * * *', 'INSERT INTO runs DEFAULT VALUES')";

const PARTITIONS: &str = "SELECT count(*) FROM pg_inherits WHERE inhparent = 'events'::regclass";

/// A row in the next partition makes pg_partman's worker add a partition. The statement does not wait for standbys.
const NEXT_EVENT: &str =
    "SET synchronous_commit = local; INSERT INTO events SELECT coalesce(max(id), 0) + 10 FROM events";

/// The arguments of `create_parent` have changed in version 5.
fn partition_events(leader: &Node) -> Result<()> {
    let version = leader.value("SELECT extversion FROM pg_extension WHERE extname = 'pg_partman'")?;
    let kind = if version.starts_with("4.") { "native" } else { "range" };
    let call = format!(
        "SELECT create_parent(p_parent_table => 'public.events', p_control => 'id', p_type => '{kind}', p_interval => '10')"
    );
    leader.query(&call).map(drop)
}

fn expect_work(leader: &Node) -> Result<()> {
    let before = leader.value(PARTITIONS)?;
    leader.query(NEXT_EVENT)?;
    leader.wait_value("a new partition", &format!("SELECT ({PARTITIONS}) > {before}"), "t", LONG_ENOUGH)?;
    let has_run = "SELECT EXISTS (SELECT FROM runs WHERE port = current_setting('port'))";
    leader.wait_value("the job", has_run, "t", JOB_TIMEOUT)
}

#[test]
fn pg_cron_and_pg_partman_work_in_a_synchronous_cluster() {
    external("extensions");
    require(Need::Extension("pg_cron".into()));
    require(Need::Extension("pg_partman".into()));
    let builder = Cluster::builder()
        .sync_standbys(1)
        .setting("shared_preload_libraries", "biha, pg_cron, pg_partman_bgw")
        .setting("max_worker_processes", "14")
        .setting("cron.use_background_workers", "on")
        .setting("pg_partman_bgw.dbname", "postgres")
        .setting("pg_partman_bgw.interval", "1");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let first = cluster.settle()?;
        first.query(SCHEMA)?;
        partition_events(first)?;
        let old = make_leader(cluster, cluster.others(first.id)[0].id)?;
        expect_work(old)?;

        // biha would replace the frozen senders before the next job.
        let is_job_near = "SELECT extract(second FROM now()) BETWEEN 50 AND 57";
        old.wait_value("the end of a minute", is_job_near, "t", JOB_TIMEOUT)?;
        old.freeze_walsenders()?;
        old.query(NEXT_EVENT)?;
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND client_port IS NULL AND datname = 'postgres'";
        old.wait_value("the commits of both extensions", waiting, "2", JOB_TIMEOUT)?;
        old.freeze()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.thaw()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the replaced node leads again");
        new.query("DELETE FROM runs")?;
        expect_work(new)
    });
}

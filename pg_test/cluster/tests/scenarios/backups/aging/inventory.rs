//! What a real cluster has besides its rows: a tablespace, a slot, a subscription, a prepared transaction, an unlogged table, and a further database.

use anyhow::{Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::make_directory;

use crate::common::LONG_ENOUGH;

/// Its offset is no whole hour, and it has no ambiguous times.
pub const TIME_ZONE: &str = "Asia/Kathmandu";
/// The losses that an operator accepts in a restore.
pub const LOSSES: [&str; 3] = ["slot:reader", "subscription:feed", "database:extra"];
/// The objects that a restore must bring back as they were. A half-dropped database has another connection limit.
pub const OBJECTS: &str = "\
SELECT concat_ws(chr(32), (SELECT datname || datconnlimit FROM pg_database WHERE datname = $$extra$$), (SELECT gid FROM pg_prepared_xacts),
                 (SELECT count(*) FROM decided))";
const SLOT: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader'";
const FED_ROWS: &str = "SELECT count(*) FROM feed";

/// Gives a host its own volume at the path of the tablespace, from the server's next start on.
pub fn mount_tablespace(node: &mut Node) -> Result<()> {
    let (volume, place) = (node.data.with_extension("space"), node.data.with_file_name("space"));
    [&volume, &place].into_iter().filter(|path| !path.exists()).try_for_each(|path| make_directory(path))?;
    node.runner.covers.push((volume, place));
    Ok(())
}

pub struct Inventory {
    /// The plain server to which the cluster subscribes.
    pub publisher: Node,
    /// The expected value of [`OBJECTS`].
    pub objects: String,
    /// A procedure has ended the slot and the subscription, so the operator sets them up again.
    pub needs_new_consumers: bool,
}

impl Inventory {
    pub fn create(cluster: &Cluster, publisher: Node) -> Result<Inventory> {
        provision::plain_primary(cluster, &publisher)?;
        publisher.query("ALTER SYSTEM SET wal_level = logical")?;
        publisher
            .query("CREATE TABLE feed (id serial PRIMARY KEY); CREATE PUBLICATION feed FOR TABLE feed")?;
        publisher.restart(StopMode::Fast)?;
        let leader = cluster.settle()?;
        leader.query(&format!("CREATE TABLESPACE space LOCATION '{}/space'", cluster.directory.display()))?;
        leader.query(
            "CREATE TABLE feed (id int PRIMARY KEY); CREATE TABLE decided (n int) TABLESPACE space;
             CREATE UNLOGGED TABLE scratch (n serial PRIMARY KEY) TABLESPACE space",
        )?;
        Ok(Inventory { publisher, objects: leader.value(OBJECTS)?, needs_new_consumers: true })
    }

    pub fn create_or_drop_database(&mut self, leader: &Node) -> Result<()> {
        if self.objects.contains("extra") {
            leader.query("DROP DATABASE extra WITH (FORCE)")?;
        } else {
            leader.query("CREATE DATABASE extra")?;
            client::query(
                &leader.address,
                "extra",
                "CREATE TABLE marks TABLESPACE space AS SELECT 1 AS n",
                LONG_ENOUGH,
            )?;
        }
        self.objects = leader.value(OBJECTS)?;
        Ok(())
    }

    pub fn prepare_or_commit(&mut self, leader: &Node) -> Result<()> {
        leader.query(match self.has_prepared_transaction() {
            true => "COMMIT PREPARED 'pending'",
            false => "BEGIN; INSERT INTO decided VALUES (1); PREPARE TRANSACTION 'pending'",
        })?;
        self.objects = leader.value(OBJECTS)?;
        Ok(())
    }

    pub fn has_prepared_transaction(&self) -> bool {
        self.objects.contains("pending")
    }

    pub fn remove_consumers(&mut self, leader: &Node) -> Result<()> {
        leader.query(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'reader'",
        )?;
        leader.query("DROP SUBSCRIPTION IF EXISTS feed")?;
        self.needs_new_consumers = true;
        Ok(())
    }

    fn create_consumers(&mut self, leader: &Node) -> Result<()> {
        // A restore may bring back a subscription whose slot is gone, or leave a slot without a subscription.
        if leader.value("SELECT count(*) FROM pg_subscription")? != "0" {
            leader
                .query("ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE)")?;
        }
        self.remove_consumers(leader)?;
        self.publisher.wait_value(
            "the slot to be free",
            "SELECT count(*) FROM pg_replication_slots WHERE active",
            "0",
            LONG_ENOUGH,
        )?;
        self.publisher.query("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")?;
        leader.query("TRUNCATE feed; SELECT pg_create_physical_replication_slot('reader', true)")?;
        let client::Address { host, port } = &self.publisher.address;
        leader.query(&format!(
            "CREATE SUBSCRIPTION feed CONNECTION 'host={host} port={port} user=postgres dbname=postgres' PUBLICATION feed"
        ))?;
        self.needs_new_consumers = false;
        Ok(())
    }

    /// Uses every object, and fails if one is lost.
    pub fn check(&mut self, cluster: &Cluster, leader: &Node) -> Result<()> {
        let objects = leader.value(OBJECTS)?;
        ensure!(objects == self.objects, "the cluster has \"{objects}\" instead of \"{}\"", self.objects);
        if objects.contains("extra") {
            client::query(&leader.address, "extra", "SELECT n FROM marks", LONG_ENOUGH)?;
        }
        leader.query("INSERT INTO scratch DEFAULT VALUES")?;
        if self.needs_new_consumers {
            self.create_consumers(leader)?;
        }
        leader.query("SELECT pg_replication_slot_advance('reader', pg_current_wal_flush_lsn())")?;
        self.publisher.query("INSERT INTO feed DEFAULT VALUES")?;
        let published = self.publisher.value(FED_ROWS)?;
        let copying = "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'";
        leader.wait_value("the initial copy", copying, "0", LONG_ENOUGH)?;
        cluster.nodes().iter().try_for_each(|node| {
            node.wait_value("the published rows", FED_ROWS, &published, LONG_ENOUGH)?;
            node.wait_value("the copy of the slot", SLOT, "1", LONG_ENOUGH)
        })
    }
}

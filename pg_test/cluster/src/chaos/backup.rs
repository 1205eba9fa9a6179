//! A base backup from the beginning of a round, the WAL archive, and a consumer of WAL. At the end of the round PostgreSQL
//! without biha restores the backup from each of the two, and has to arrive at the leader's rows.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::chaos::timing::LONG_TIMEOUT;
use crate::chaos::varied::SLOTS;
use crate::client::Address;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::run::{Runner, make_directory, run};
use crate::tools::Running;
use crate::wait::{poll_servers, wait_for};

/// Directories in the cluster's directory.
const ARCHIVE: &str = "archive";
/// The archive refuses all files while this file exists in the cluster's directory.
const OUTAGE: &str = "archive-outage";
const RECEIVED: &str = "received";
const BASE_BACKUP: &str = "base-backup";
/// The replication slot of the consumer.
const SLOT: &str = "consumer";
/// The leader retries one refused file in a minute.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the replay of a whole round may take.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// The tables that the clients of a round write.
const TABLES: [&str; 8] = ["stock", "movement", "toasted", "shape", "oracle", "account", "register", "bulk"];

/// What a round can be restored from.
#[derive(Debug)]
pub struct Backup {
    /// pg_receivewal, which reconnects to each new leader.
    consumer: Option<Running>,
    /// The nodes that the consumer knows.
    addresses: Vec<Address>,
}

impl Backup {
    /// Starts archiving and the consumer, and takes the base backup. `archive_mode` must be on.
    pub fn start(cluster: &Cluster) -> Result<Backup> {
        let archive = cluster.directory.join(ARCHIVE);
        make_directory(&archive)?;
        // As PostgreSQL's manual requires, a file is accepted again only with the same content. Most of a segment that was
        // switched is zeros.
        let file = format!("{}/%f", archive.display());
        let outage = cluster.directory.join(OUTAGE).display().to_string();
        let command = format!(
            "test ! -e {outage} && if test -f {file}; then cmp -s %p {file}; else cp --sparse=always %p {file}.$$ && mv {file}.$$ {file}; fi"
        );
        for node in cluster.nodes() {
            // Nodes that are added later get this file with their base backup.
            node.append("postgresql.conf", &format!("archive_command = '{command}'\n"))?;
            node.query("SELECT pg_reload_conf()")?;
        }
        let leader = cluster.settle()?;
        leader.query(&format!("SELECT pg_create_physical_replication_slot('{SLOT}', true)"))?;
        make_directory(&cluster.directory.join(RECEIVED))?;
        let consumer = Some(start_consumer(cluster)?);
        let mut copy = leader.program("pg_basebackup");
        copy.args(["-h", &leader.address.host, "-p", &leader.address.port.to_string(), "-U", "postgres"]);
        run(copy.args(["-c", "fast", "-D"]).arg(cluster.directory.join(BASE_BACKUP)))?;
        cluster.settle()?;
        Ok(Backup { consumer, addresses: cluster.addresses() })
    }

    /// Begins or ends an outage of the archive and of the consumer.
    pub fn set_outage(&mut self, cluster: &Cluster, is_down: bool) -> Result<()> {
        let mark = cluster.directory.join(OUTAGE);
        if is_down {
            self.consumer = None;
            fs::write(mark, "")?;
            // This completes a file that is owed during the next faults.
            return cluster.wait_healthy(LONG_TIMEOUT)?.query("SELECT pg_switch_wal()").map(drop);
        }
        if mark.exists() {
            fs::remove_file(mark)?;
        }
        // pg_receivewal exits if a connection breaks before its stream has begun (`StreamLog` in pg_receivewal.c), and must learn
        // the addresses of new nodes.
        let is_running = self
            .consumer
            .as_mut()
            .is_some_and(|consumer| consumer.0.try_wait().is_ok_and(|end| end.is_none()));
        if !is_running || self.addresses != cluster.addresses() {
            self.consumer = None;
            (self.consumer, self.addresses) = (Some(start_consumer(cluster)?), cluster.addresses());
        }
        Ok(())
    }

    /// Restores the backup, and describes each restore that fails or has other rows than the leader. No client may be
    /// writing. The consumer ends here.
    pub fn violations(mut self, cluster: &Cluster) -> Result<Vec<String>> {
        self.set_outage(cluster, false)?;
        let leader = cluster.wait_healthy(LONG_TIMEOUT)?;
        let expected = digest(leader)?;
        // The archive refuses a placeholder if a leader that nobody followed has archived the real history file. This is the remedy
        // that the warning gives. A segment with other contents remains refused.
        let archive = cluster.directory.join(ARCHIVE);
        leader.append("postgresql.conf", &format!("restore_command = 'cp {}/%f %p'\n", archive.display()))?;
        leader.query("SELECT pg_reload_conf()")?;
        // The message ensures that the current segment is not empty.
        leader.query("SELECT pg_logical_emit_message(false, 'chaos', 'end')")?;
        let last_segment = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        // pg_receivewal has no history files for the numbers that no leader has used, so "latest" would stop early.
        let sources = [(ARCHIVE, "latest".to_owned()), (RECEIVED, leader.timeline()?.to_string())];
        let check = |(source, timeline): &(&str, String)| {
            let wal = cluster.directory.join(source);
            wait_for(&format!("segment {last_segment}"), LONG_TIMEOUT, || wal.join(&last_segment).exists())?;
            // Inherited files can reach the archive after later files.
            leader.wait_value("the archive", "SHOW biha.archive_behind", "0", ARCHIVE_TIMEOUT)?;
            let restored = restore(cluster, leader, &wal, timeline)?;
            ensure!(restored == expected, "the restored server has {restored}, and the leader {expected}");
            Ok(())
        };
        let failed =
            |source| check(source).err().map(|error| format!("restore from {}: {error:#}", source.0));
        let reported = leader
            .biha("SELECT detail FROM biha.problems() WHERE code IN ('archive_gap', 'slot_destroyed')")?;
        Ok(sources
            .iter()
            .filter_map(failed)
            .chain(reported.iter().map(|row| format!("a loss is reported: {row:?}")))
            .collect())
    }
}

fn start_consumer(cluster: &Cluster) -> Result<Running> {
    // pg_receivewal refuses a file that was still being filled with zeros when its predecessor was killed. Such a file has no WAL.
    for entry in fs::read_dir(cluster.directory.join(RECEIVED))? {
        let file = entry?.path();
        if file.extension() == Some("partial".as_ref()) && fs::read(&file)?.iter().all(|byte| *byte == 0) {
            fs::remove_file(file)?;
        }
    }
    let (hosts, ports): (Vec<String>, Vec<String>) =
        cluster.addresses().into_iter().map(|address| (address.host, address.port.to_string())).unzip();
    let conninfo = format!(
        "host={} port={} user=postgres target_session_attrs=read-write connect_timeout=2 tcp_user_timeout=8000 \
         keepalives_idle=2",
        hosts.join(","),
        ports.join(",")
    );
    // It runs beside the clients, so no fault of a node ends it.
    let mut command = Runner::default().command(cluster.nodes()[0].bindir.join("pg_receivewal"));
    command.args(["-S", SLOT, "-d", &conninfo, "-D"]).arg(cluster.directory.join(RECEIVED));
    Running::start(&mut command, &cluster.directory.join("consumer.log"))
}

/// The number of rows and a hash of each table.
fn digest(server: &Node) -> Result<String> {
    let of_table = |table| {
        let hash = "left(md5(coalesce(string_agg(t::text, ' ' ORDER BY t::text), '')), 8)";
        server.value(&format!("SELECT count(*) || ' rows (' || {hash} || ') in {table}' FROM {table} t"))
    };
    Ok(TABLES.into_iter().map(of_table).collect::<Result<Vec<_>>>()?.join(", "))
}

/// Restores a copy of the base backup in the network of `host`, with the WAL in `wal`. Returns the digest of its tables.
fn restore(cluster: &Cluster, host: &Node, wal: &Path, timeline: &str) -> Result<String> {
    let data = wal.with_extension("restored");
    run(Command::new("cp").arg("-a").arg(cluster.directory.join(BASE_BACKUP)).arg(&data))?;
    let address = Address { port: host.address.port + 5, ..host.address.clone() };
    // These settings replace all of the cluster's, so biha is not loaded.
    let settings = format!(
        "port = {}\nlisten_addresses = '*'\nunix_socket_directories = ''\nhot_standby = off\nmax_replication_slots = 20\n\
         max_prepared_transactions = {SLOTS}\nrestore_command = 'cp {}/%f %p'\nrecovery_target_timeline = '{timeline}'\n",
        address.port,
        wal.display(),
    );
    fs::write(data.join("postgresql.conf"), settings)?;
    fs::write(data.join("postgresql.auto.conf"), "")?;
    // The backup of a leader has this file too.
    fs::remove_file(data.join("standby.signal"))?;
    fs::write(data.join("recovery.signal"), "")?;
    let server = Node { address, log: wal.with_extension("log"), data, ..host.clone() };
    let result = server.start().and_then(|()| {
        poll_servers("the end of recovery", RESTORE_TIMEOUT, || match server.postmaster() {
            Some(_) => digest(&server).map(Some),
            None => Ok(None),
        })
    });
    server.quit();
    server.kill_all()?;
    result?.with_context(|| format!("the recovery has failed, see {}", server.log.display()))
}

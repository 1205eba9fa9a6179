//! Clusters made from a copy of an earlier one, which takes a second instead of ten.
//!
//! The first scenario that needs such a cluster makes it with bihactl, stops it, and leaves its files to the others. The
//! directory for them is `BIHA_TEMPLATES`; where it is not set, every scenario makes its own cluster with bihactl.

use std::env;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::fs::{FlockOperation, flock, syncfs};

use crate::cheap_logins;
use crate::cluster::{Builder, Cluster, Replication};
use crate::node::{Node, StopMode};
use crate::provision;
use crate::run::run;
use crate::wait::LONG_ENOUGH;

/// A standby refuses to start with less of these than its WAL was written with, so they must be right from the beginning. No value of
/// `max_prepared_transactions` is less than the default.
const SIZES: [&str; 4] =
    ["max_connections", "max_locks_per_transaction", "max_wal_senders", "max_worker_processes"];
/// Written into a template when it is whole.
const WHOLE: &str = "whole";

impl Builder {
    /// Makes and starts all nodes, and waits until the cluster has settled. Node 1 leads.
    pub fn start(self) -> Result<Cluster> {
        let mut cluster = self.prepare()?;
        let Some(template) = Template::find(&cluster)? else { return cluster.create_nodes() };
        cluster.copy_nodes(&template)?;
        cluster.set_synchronous_standbys()?;
        cluster.complete()
    }
}

impl Cluster {
    /// Makes and starts all nodes as copies.
    fn copy_nodes(&mut self, template: &Template) -> Result<()> {
        for _ in 1..=self.builder.nodes {
            let node = self.next_node()?;
            template.copy(self, &node)?;
            self.nodes.push(node);
        }
        if self.builder.referee.is_some() {
            let referee = self.next_node()?;
            template.copy(self, &referee)?;
            self.referee = Some(referee);
        }
        template.start(self, &self.servers().cloned().collect::<Vec<_>>())?;
        let leader = self.wait_healthy(LONG_ENOUGH)?;
        // On a busy machine node 1 may be the last to start.
        if leader.id != 1 {
            self.set_leader(leader, 1)?;
            ensure!(self.wait_healthy(LONG_ENOUGH)?.id == 1, "node 1 does not lead");
        }
        Ok(())
    }

    /// The templates have the default level, so that one template serves all clusters of a shape.
    fn set_synchronous_standbys(&self) -> Result<()> {
        let Builder { sync_standbys, sync_standbys_min, .. } = self.builder;
        let Some(sync_standbys) = sync_standbys.filter(|_| !has_synchronous_template(&self.builder)) else {
            return Ok(());
        };
        let mut calls = vec![format!("set_sync_standbys({sync_standbys})")];
        if sync_standbys_min >= 0 {
            calls.push(format!("set_sync_standbys_min({sync_standbys_min})"));
        }
        for call in calls {
            self.settle()?.biha(&format!("SELECT biha.{call}"))?;
        }
        Ok(())
    }
}

/// Only `bihactl init` accepts more synchronous standbys than a cluster has.
fn has_synchronous_template(builder: &Builder) -> bool {
    let receives_wal = builder.referee == Some("referee_with_wal");
    builder.sync_standbys >= Some(builder.nodes + u32::from(receives_wal))
}

/// A stopped cluster that others are copied from.
#[derive(Debug)]
pub struct Template {
    directory: PathBuf,
}

impl Template {
    /// The template for such a cluster. Makes it if no other process has. None if the cluster must be made with bihactl.
    pub fn find(cluster: &Cluster) -> Result<Option<Template>> {
        let builder = &cluster.builder;
        let Some(templates) = env::var_os("BIHA_TEMPLATES").map(PathBuf::from) else { return Ok(None) };
        let ordinary = builder.replication == Replication::Biha
            && builder.release.is_none()
            && builder.nodes > 0
            && builder.initdb.is_none()
            && !builder.own_address_only;
        if !ordinary {
            return Ok(None);
        }
        // The name is a hash because the path of a socket below it may have only 107 bytes.
        let mut hasher = DefaultHasher::new();
        let Builder { nodes, referee, sync_standbys, sync_standbys_min, encrypted, small_segments, .. } =
            builder;
        (nodes, referee, encrypted, small_segments).hash(&mut hasher);
        if has_synchronous_template(builder) {
            (sync_standbys, sync_standbys_min).hash(&mut hasher);
        }
        // The nodes know their addresses, so each block of ports on loopback has its own templates.
        (builder.network, cluster.first_port()).hash(&mut hasher);
        sizes(builder).for_each(|size| size.hash(&mut hasher));
        let name = format!("{:016x}", hasher.finish());
        fs::create_dir_all(&templates)?;
        let lock = File::create(templates.join(format!("{name}.lock")))?;
        flock(&lock, FlockOperation::LockExclusive)?;
        let template = Template { directory: templates.join(name) };
        if !template.directory.join(WHOLE).exists() {
            // The template's cluster moves the thread into another network namespace.
            thread::scope(|scope| scope.spawn(|| template.make(cluster)).join())
                .map_err(|_| anyhow!("making a template panicked"))??;
        }
        Ok(Some(template))
    }

    fn make(&self, like: &Cluster) -> Result<()> {
        let wanted = &like.builder;
        // An attempt that has failed may have left files.
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        let mut builder = Cluster::builder().nodes(wanted.nodes).directory(&self.directory);
        if has_synchronous_template(wanted) {
            builder.sync_standbys = wanted.sync_standbys;
            builder.sync_standbys_min = wanted.sync_standbys_min;
        }
        builder.referee = wanted.referee;
        builder.network = wanted.network;
        builder.first_port = Some(like.first_port());
        builder.encrypted = wanted.encrypted;
        builder.small_segments = wanted.small_segments;
        builder.settings = sizes(wanted).cloned().collect();
        let cluster = builder.start_anew()?;
        let leader = cluster.leader()?;
        ensure!(leader.id == 1, "node {} leads a new cluster", leader.id);
        cheap_logins::install(leader)?;
        // The leader stops last. So it has the most WAL, and leads each copy.
        cluster.wait_caught_up(LONG_ENOUGH)?;
        // Without the referee, relaxed mode cannot take the vote of a follower that stops.
        cluster.referee.iter().try_for_each(|referee| referee.stop(StopMode::Fast))?;
        cluster.others(leader.id).iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        leader.stop(StopMode::Fast)?;
        for node in cluster.servers() {
            // Every process of a server parses the whole file at each reload, and initdb's comments are most of the file.
            node.edit("postgresql.conf", without_comments)?;
            // Most WAL files are empty for the most part, and each copy would have to write that.
            let files = fs::read_dir(node.data.join("pg_wal"))?.collect::<Result<Vec<_>, _>>()?;
            let files = files.iter().map(fs::DirEntry::path).filter(|path| path.is_file());
            files.for_each(|path| drop(Command::new("fallocate").arg("--dig-holes").arg(path).status()));
        }
        fs::write(self.directory.join(WHOLE), "").context("could not finish a template")
    }

    /// Gives a node its files.
    pub fn copy(&self, cluster: &Cluster, node: &Node) -> Result<()> {
        let from = self.directory.join(format!("n{}", node.id));
        // On a disk of its own a node's WAL files have their room from the beginning, as in a real cluster.
        let holes = if cluster.builder.disks { "--sparse=never" } else { "--sparse=auto" };
        run(Command::new("cp").args(["-a", holes]).arg(from).arg(&node.data))?;
        let (old, new) = (text(&self.directory)?, text(&cluster.directory)?);
        // The settings of a test come after biha's include line on each node. Otherwise wal_keep_size would count on the first one only.
        let provision::Settings { first, last } = match cluster.builder.referee {
            Some(_) if node.id == cluster.builder.nodes + 1 => provision::Settings::of_referee(cluster),
            _ => provision::Settings::of(cluster),
        };
        node.edit("postgresql.conf", |lines| first + &lines.replace(old, new) + &last)?;
        // A disk that loses its power keeps what was synced.
        Ok(syncfs(File::open(&node.data)?)?)
    }

    /// Starts copied nodes, which elect node 1. Others can be added to them.
    pub fn start(&self, cluster: &Cluster, nodes: &[Node]) -> Result<()> {
        let magic = [provision::magic_file(&self.directory), provision::magic_file(&cluster.directory)];
        run(Command::new("cp").arg("-p").args(magic))?;
        thread::scope(|scope| {
            let starts: Vec<_> = nodes.iter().map(|node| scope.spawn(|| node.start())).collect();
            starts.into_iter().try_for_each(|start| start.join().expect("starting a node does not panic"))
        })
    }
}

fn without_comments(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with('#')).collect()
}

fn sizes(builder: &Builder) -> impl Iterator<Item = &(String, String)> {
    builder.settings.iter().filter(|(name, _)| SIZES.contains(&name.as_str()))
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is no text", path.display()))
}

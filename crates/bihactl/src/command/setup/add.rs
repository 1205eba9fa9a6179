//! `bihactl add`.

use anyhow::Result;
use clap::Args;

use crate::ops::setup::add::{self, AddOptions};

/// clap does not wrap the usage line that it derives.
pub const USAGE: &str = "bihactl add [OPTIONS] --pgdata <DIR> --host <HOST> --biha-node-id <N>
           <--magic-string <STRING>|--magic-file <FILE>|--use-leader <CONNINFO>>
       bihactl add [OPTIONS] --pgdata <DIR> --host <HOST> --biha-node-id <N>
           --convert-standby --dry-run";

/// Add a node to a cluster.
///
/// The data directory is cloned from a follower, to spare the leader, or from the leader if no follower qualifies.
/// Meanwhile the node's replication slot on the leader retains its WAL. The node gets its own ID, certificate and
/// settings. With --convert-standby, an existing standby of the leader is used without a base backup. With
/// --from-backup, a backup is restored and catches up from the archive.
///
/// With "--mode referee", nothing is copied. A referee (witness) is a small separate server that votes, so that a
/// cluster with two data nodes survives the loss of either. Run it on a third host, which can be very small. With
/// "--mode referee_with_wal" it also receives WAL: the loss of either data node then loses no
/// commit, and writes continue.
///
/// Nodes are added one at a time: a second "bihactl add" waits until the first node is a full member. The new node
/// votes once the leader has seen it stream.
///
/// Before anything is copied, this host connects to the members' ports, and the members connect to both ports at
/// --host. The node is briefly registered in the cluster for this check.
#[derive(Debug, Args)]
pub struct Add {
    #[command(flatten)]
    pub options: AddOptions,
}

pub fn run(args: &Add) -> Result<()> {
    add::run(&args.options)
}

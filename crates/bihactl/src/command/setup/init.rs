//! `bihactl init`.

use anyhow::Result;
use clap::Args;

use crate::ops::setup::init::{self, InitOptions};

/// Create the first node of a new cluster.
///
/// By default, initdb creates a new server with data checksums and SCRAM passwords.
///
/// With --convert, an existing server, running or stopped, becomes the first node. It keeps its databases, settings and
/// libraries, and is restarted once. If it has standbys, convert each of them afterward with "bihactl add
/// --convert-standby".
///
/// With --from-backup, a lost cluster is rebuilt: the backup is restored, recovered from the archive, and becomes the
/// first node.
///
/// Prints the magic string (join token) for further nodes. It contains the cluster's secrets, so treat it as a
/// password.
#[derive(Debug, Args)]
pub struct Init {
    #[command(flatten)]
    pub options: InitOptions,
}

pub fn run(args: &Init) -> Result<()> {
    init::run(&args.options)
}

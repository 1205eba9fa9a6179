//! Creates the first node of a cluster, for `bihactl init`, `clone` and `run`.
//!
//! The server comes from one of three sources: initdb (`new_server.rs`), an existing server (`convert.rs`), or a backup
//! (`from_backup.rs`). A standby is promoted like a backup (`promotion.rs`). Each source goes through the same stages:
//!
//! 1. **Check.** The checks add their errors and warnings to [`Findings`], so that the operator sees many at once. `Findings::report`
//!    ends the command if there is an error. Before that, the command only finishes the work of an interrupted run, and restores a
//!    backup, whose server cannot be checked otherwise.
//! 2. **Plan.** [`crate::plan`] lists the steps: create biha's role, database and extension, write the node's identity and
//!    configuration files, and start or restart the server if that is wanted. A server that does not run is started privately for the
//!    SQL commands.
//! 3. **Execute** (`create.rs`). The new cluster gets a random ID, a certificate authority and a password. A failure before the step
//!    `Commit` undoes the earlier steps. A later failure keeps the node.
//!
//! The command elects nobody. The server starts as a standby like every member, and elects itself as the only voter. The *magic string*
//! that the command prints contains the address and the secrets with which further nodes join.

mod convert;
mod create;
mod from_backup;
mod new_server;
mod options;
mod promotion;

use std::rc::Rc;

use anyhow::Result;
use biha_core::{Mode, NodeId};

use self::options::check_cluster_options;
pub use self::options::{DEFAULT_NODE_ID, InitOptions};
use crate::checks::{self, Findings};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::ops::setup::existing_node::ExistingNode;
use crate::ops::setup::patroni::{self, Patroni};
use crate::ops::setup::shared;
use crate::ui;

/// Creates the first node.
pub fn run(args: &InitOptions) -> Result<()> {
    for note in args.node.without_effect.notes().iter().chain(&args.without_effect.notes()) {
        ui::note(note);
    }
    let has_resumed_conversion = match &args.from_patroni {
        Some(path) => patroni::resume(path, &args.node, &args.accept)?,
        None => false,
    };
    if (args.if_not_exists || has_resumed_conversion)
        && let Some(node) = ExistingNode::find(&args.node, NodeId(args.biha_node_id), Mode::Regular)?
    {
        return repeat_output(args, &node);
    }
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.node.pgdata);
    findings.report()?;

    let mut args = args.clone();
    let patroni = adopt_patronis_options(&mut findings, &mut args)?;
    let (dir, server) = shared::probe(&args.node)?;
    check_host(&mut findings, &args, &dir, &server);
    check_cluster_options(&mut findings, &args);
    if args.recovery.backup.from_backup.is_some() {
        findings.report()?;
        from_backup::run(&args)
    } else if args.promote {
        findings.report()?;
        promotion::run(&args, &dir, &server)
    } else if args.convert {
        convert::run(&args, &dir, server, findings, patroni.as_ref())
    } else {
        new_server::run(&args, &dir, server, findings)
    }
}

/// A repeated command prints the magic string again, because a script that redirects the output would otherwise empty its file.
fn repeat_output(args: &InitOptions, node: &ExistingNode) -> Result<()> {
    node.confirm(None)?;
    if args.node.dry_run {
        return Ok(());
    }
    shared::give_magic(&node.magic()?.encode()?, args.magic_file.as_deref(), None)
}

/// With `--from-patroni`, inspects Patroni and completes the options from its configuration.
fn adopt_patronis_options(findings: &mut Findings, args: &mut InitOptions) -> Result<Option<Rc<Patroni>>> {
    let Some(path) = &args.from_patroni else { return Ok(None) };
    let stays_asynchronous = args.is_asynchronous();
    let patroni =
        Patroni::inspect(path, &mut args.node, args.conninfo.as_ref(), &args.accept, stays_asynchronous)?;
    // The conversion of a standby carries Patroni's mode over, so the level cannot stay `async`.
    if patroni.is_synchronous() && (stays_asynchronous || !args.chooses_durability()) {
        checks::unconverted_standbys(findings, "Patroni's replication is synchronous");
    }
    Ok(Some(patroni))
}

/// Checks what every source needs: the host name, PostgreSQL's programs, and a way to start the server.
fn check_host(findings: &mut Findings, args: &InitOptions, dir: &DataDir, server: &LocalServer) {
    checks::host(findings, &args.node.host);
    checks::tools(findings, &server.tools, &server.tools.missing_files());
    if let Some(file) = &args.magic_file {
        checks::writable(findings, file);
    }
    shared::check_start(findings, &args.node, dir, server, args.no_restart);
    if dir.running.is_none() && !args.node.start {
        // The extension is created in a temporary server.
        checks::start_paths(findings, server);
    }
}

//! A backup becomes a standby of the cluster, so that no member is copied.

use anyhow::Result;
use biha_core::Lsn;

use super::{AddOptions, add, magic, referee};
use crate::checks::{self, Findings};
use crate::local_server::debian::DebianCluster;
use crate::ops::setup::options::{Backup, NodeOptions, Recovery};
use crate::ops::setup::restore::{Purpose, Restoration};
use crate::ops::setup::{former_doubt, shared};
use crate::sql::{Client, os_user, require_leader, server_error};
use crate::{files, ui};

pub fn run(args: &AddOptions) -> Result<()> {
    referee::check_options(args)?;
    let mut findings = Findings::default();
    checks::user(&mut findings, &args.node.pgdata);
    findings.report()?;
    let recovery = Recovery { backup: args.backup.clone(), ..Recovery::default() };
    let restoration = Restoration {
        pgdata: &args.node.pgdata,
        config_file: args.node.config_file.as_deref(),
        bindir: args.node.bindir.as_deref(),
        user: os_user(),
        timeout: shared::timeout(&args.node),
        recovery: &recovery,
        fallback_restore_command: None,
        purpose: Purpose::Standby,
    };
    restoration.check_directory()?;
    // The backup has the port of the member from which it was made.
    let port =
        args.node.server_port(DebianCluster::of(&args.node.pgdata).and_then(|cluster| cluster.port()))?;
    let node = NodeOptions { port: Some(port), ..args.node.clone() };
    // What does not need the backup is found out before hours are spent on it.
    add(&AddOptions { node: NodeOptions { dry_run: true, ..node.clone() }, ..args.clone() })?;
    if args.node.dry_run {
        return restoration.show();
    }
    let magic = magic::read(&args.source)?;
    let login = magic::login(&magic, None);
    let reached = restoration.restore_as_standby(|| {
        former_doubt::refuse(&args.node.pgdata, magic.cluster, &require_leader(&login)?.1)
    })?;
    let (mut client, _) = require_leader(&login)?;
    let convert_standby = has_wal_since(&mut client, reached)?;
    drop(client);
    if !convert_standby {
        ui::warn(
            &format!(
                "the archive's WAL ends at {reached}, and the leader no longer has the WAL that \
                 follows: the restored copy is deleted"
            ),
            "A member is copied instead.",
        );
        files::empty(&std::path::absolute(&args.node.pgdata)?, false)?;
    }
    let backup = Backup { from_backup: None, restore_command: None };
    add(&AddOptions { node, convert_standby, backup, is_restored: true, ..args.clone() })
        .inspect_err(|_| restoration.note_copy())
}

/// Has the leader the WAL after this position? What it has not archived yet it never removes.
fn has_wal_since(client: &mut Client, position: Lsn) -> Result<bool> {
    // The end of a WAL file may be the end of what the archive has, so the file after it is enough.
    let row = client.query_one(
        "SELECT min(right(file, 16)) <= right(pg_walfile_name($1::text::pg_lsn + setting::bigint), 16) \
         FROM pg_ls_dir('pg_wal', true, false) file, pg_settings \
         WHERE file ~ '^[0-9A-F]{24}$' AND name = 'wal_segment_size' GROUP BY setting",
        &[&position.to_string()],
    );
    Ok(row.map_err(|e| server_error(&e))?.get::<_, Option<bool>>(0) == Some(true))
}

//! The control file of a temporary copy.

use std::fs;

use anyhow::{Context, Result, ensure};
use biha_core::{Lsn, Position};

use crate::local_server::LocalServer;

/// Offsets in `ControlFileData` (pg_control.h) on 64-bit machines.
const STATE: usize = 16;
const MIN_RECOVERY_POINT: usize = 136;
const MIN_RECOVERY_POINT_SINCE_19: usize = 144;
const DB_IN_ARCHIVE_RECOVERY: u32 = 5;

/// Turns a copy into a base backup, whose recovery begins with an earlier checkpoint, and is consistent at `end`.
pub fn replay_from(server: &LocalServer, checkpoint: Lsn, redo: Position, end: Position) -> Result<()> {
    let file = server.control_data()?.segment_size()?.file_containing(redo.timeline, redo.lsn);
    let label = format!(
        "START WAL LOCATION: {} (file {file})\nCHECKPOINT LOCATION: {checkpoint}\nBACKUP METHOD: pg_rewind\nBACKUP FROM: standby\n",
        redo.lsn
    );
    fs::write(server.pgdata.join("backup_label"), label)?;
    set_consistent_at(server, end)
}

/// Lets a recovery admit sessions from this position on, as pg_rewind does for its target. No program of PostgreSQL can do that, so
/// pg_controldata checks the result.
fn set_consistent_at(server: &LocalServer, position: Position) -> Result<()> {
    const UNKNOWN: &str = "the control file has an unknown layout; use --from-backup";
    let point = if server.tools.version < 19 { MIN_RECOVERY_POINT } else { MIN_RECOVERY_POINT_SINCE_19 };
    let path = server.pgdata.join("global/pg_control");
    let mut bytes = fs::read(&path)?;
    let is_checksum = |at: &usize| {
        bytes.get(*at..at + 4).is_some_and(|stored| stored == crc32c::crc32c(&bytes[..*at]).to_ne_bytes())
    };
    let end = (point + 12..512).find(is_checksum).context(UNKNOWN)?;
    bytes[STATE..][..4].copy_from_slice(&DB_IN_ARCHIVE_RECOVERY.to_ne_bytes());
    bytes[point..][..8].copy_from_slice(&position.lsn.0.to_ne_bytes());
    bytes[point + 8..][..4].copy_from_slice(&position.timeline.to_ne_bytes());
    let checksum = crc32c::crc32c(&bytes[..end]);
    bytes[end..][..4].copy_from_slice(&checksum.to_ne_bytes());
    fs::write(path, bytes)?;
    ensure!(
        server.control_data()?.value::<Lsn>("Minimum recovery ending location")? == position.lsn,
        UNKNOWN
    );
    Ok(())
}

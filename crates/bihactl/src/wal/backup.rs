//! Finds out where a restored backup ends, and which transactions have ended by then.

use std::fs;

use anyhow::{Context, Result};
use biha_core::Position;
use biha_core::wal::{SegmentSize, backup_end, backup_history_file};

use super::archive::Archive;
use super::dump::{DumpEnd, WalDump};
use super::plan::Contents;
use super::records::Record;
use super::times::{self, UtcTime};
use crate::files;
use crate::host::datadir;
use crate::host::tools::{Show, run};
use crate::local_server::LocalServer;

/// The last position that the files of this copy are known to include.
///
/// The control file has the end of a standby's backup, and the backup history file that of a primary's backup. Without that file the
/// result is the backup's checkpoint, and PostgreSQL refuses to stop between the checkpoint and the true end.
pub fn end(server: &LocalServer, archive: &Archive, checkpoint: Position) -> Result<Position> {
    let control = datadir::wal_end(&server.tools, &server.pgdata)?;
    let mut end = checkpoint.max(Position { timeline: control.timeline, lsn: control.end });
    let label = files::read_text(&server.pgdata.join("backup_label"))?.unwrap_or_default();
    if let Some(name) = backup_history_file(&label, control.segment_size)
        && let Some(history) = archive.try_read(&name)?
        && let Some(recorded) = backup_end(&String::from_utf8_lossy(&history))
    {
        end = end.max(recorded);
    }
    Ok(end)
}

/// The transactions of a copy that ends at `end`. Their last time is determined only if `needs_time`, because that reads WAL.
pub fn contents(
    server: &LocalServer,
    archive: &Archive,
    end: Position,
    needs_time: bool,
) -> Result<Contents<UtcTime>> {
    let control = server.control_data()?;
    // A shutdown checkpoint has the value 0, although prepared transactions may be open.
    let oldest_running = Some(control.value("Latest checkpoint's oldestActiveXID")?).filter(|xid| *xid != 0);
    if !needs_time {
        return Ok(Contents { last_end: None, oldest_running });
    }
    let last_end = match last_end_in_wal(server, archive, end, control.segment_size()?)? {
        Some(time) => time,
        None => checkpoint_time(server)?,
    };
    Ok(Contents { last_end: Some(last_end), oldest_running })
}

/// The time of the last transaction in the last two segments of the backup. Each backup begins a new segment.
fn last_end_in_wal(
    server: &LocalServer,
    archive: &Archive,
    end: Position,
    size: SegmentSize,
) -> Result<Option<UtcTime>> {
    let directory = tempfile::tempdir()?;
    let last = size.ending_at(end.lsn);
    let mut first = None;
    for number in (last.saturating_sub(1)..=last).rev() {
        let name = size.file_name(end.timeline, number);
        let place = directory.path().join(&name);
        let own = server.pgdata.join("pg_wal").join(&name);
        if !archive.fetch_to(&name, &place)? && fs::copy(own, &place).is_err() {
            break;
        }
        first = Some(number);
    }
    let Some(first) = first else { return Ok(None) };
    let dump = WalDump::new(&server.tools, directory.path(), size.start(first))
        .on_timeline(end.timeline)
        .until(end.lsn)
        .of_resource_manager("Transaction");
    let mut newest = None;
    let dump_end =
        dump.list(|line| newest = newest.take().max(Record::parse(line).and_then(times::time_of_record)))?;
    // A later transaction may follow an invalid record.
    Ok(newest.filter(|_| matches!(dump_end, DumpEnd::Complete)))
}

/// The transactions before the backup's checkpoint have ended by this time. PostgreSQL itself examines the later transactions.
fn checkpoint_time(server: &LocalServer) -> Result<UtcTime> {
    let mut command = server.tools.command("pg_controldata");
    let output = run(command.env("TZ", "UTC").arg("-D").arg(&server.pgdata), Show::Failure)?;
    let shown: String = biha_pgdata::ControlData::from(output).value("Time of latest checkpoint")?;
    UtcTime::end_of_second(&shown)
        .with_context(|| format!("pg_controldata shows an unexpected time: {shown}"))
}

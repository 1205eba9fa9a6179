//! PostgreSQL's control file, `global/pg_control`. It is read from disk, because PostgreSQL's copy in shared memory is
//! gone when the postmaster exits.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::mem::{offset_of, size_of};
use std::os::unix::fs::FileExt;

use biha_core::{Lsn, Position};
use pgrx::pg_sys;

const PATH: &str = "global/pg_control";

/// Whether the server runs, or how it has ended (`DBState` in catalog/pg_control.h).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// "shut down": it ended cleanly as a primary.
    ShutDown,
    /// "shut down in recovery": it ended cleanly as a standby.
    ShutDownInRecovery,
    /// "in production" or "shutting down": it is a primary, or was one and ended without a shutdown checkpoint.
    Primary,
    /// Any other: it is in recovery, or was and did not end cleanly.
    Recovery,
}

impl State {
    /// Whether the server has left recovery since it was started last.
    pub fn was_primary(self) -> bool {
        matches!(self, State::ShutDown | State::Primary)
    }
}

/// The parts of the control file that biha reads.
#[derive(Clone, Copy, Debug)]
pub struct ControlFile {
    /// The database system's identifier.
    pub system_identifier: u64,
    /// Whether the server runs, or how it has ended.
    pub state: State,
    /// Start of the last checkpoint's record.
    pub checkpoint: Lsn,
    /// Where that checkpoint began. The data files have all changes before this position.
    pub redo: Lsn,
    pub checkpoint_timeline: u32,
    /// The number, with the epoch, that the next transaction was to get at that checkpoint.
    pub next_transaction: u64,
    /// How far replay must come before the data is consistent; 0 until crash recovery has ended.
    pub min_recovery: Lsn,
    /// The LSN that the next page of an unlogged index was to get at that checkpoint.
    pub unlogged_lsn: u64,
    /// The data is a copy, and replay has not come to the end of the backup yet.
    pub in_backup: bool,
    /// The newest timeline whose WAL was replayed or written.
    pub timeline: u32,
    /// `track_commit_timestamp` is on, but was off at the last checkpoint.
    pub enables_commit_timestamps_later: bool,
    /// Whether data pages have checksums.
    pub checksums: bool,
    /// As of the last checkpoint, the first change of a page writes a full-page image, even if it only sets a hint bit.
    pub logs_page_images: bool,
    /// The primary's max_connections, max_worker_processes, max_wal_senders, max_prepared_transactions and
    /// max_locks_per_transaction: a standby must not have less.
    pub limits: [i32; 5],
}

impl ControlFile {
    /// Whether the server has crashed as a primary, and has not yet replayed its WAL to the end. The data files may then have changes
    /// from any part of that WAL.
    pub fn needs_crash_recovery(&self) -> bool {
        self.state == State::Primary || self.state != State::ShutDown && self.min_recovery == Lsn(0)
    }

    /// Whether a standby's data is consistent once it has replayed WAL up to `replayed`. This is PostgreSQL's own rule
    /// (`CheckRecoveryConsistency` in xlogrecovery.c).
    pub fn is_consistent_at(&self, replayed: Lsn) -> bool {
        self.min_recovery != Lsn(0) && !self.in_backup && self.min_recovery <= replayed
    }
}

/// Reads the control file of this server's data directory, which is the working directory. Returns `None` if its
/// checksum is wrong. Raises an ERROR if the file cannot be read; in a postmaster that is exiting, this ends the exit
/// at once.
pub fn read() -> Option<ControlFile> {
    read_in(c".")
}

/// Whether the control file says that the shutdown checkpoint is written. Unlike [`read`], any thread may call this.
pub fn is_shut_down() -> bool {
    const STATE: usize = offset_of!(pg_sys::ControlFileData, state);
    let ends = [pg_sys::DBState::DB_SHUTDOWNED, pg_sys::DBState::DB_SHUTDOWNED_IN_RECOVERY];
    let file = std::fs::read(PATH).unwrap_or_default();
    file.get(STATE..)
        .and_then(<[u8]>::first_chunk)
        .is_some_and(|state| ends.contains(&u32::from_ne_bytes(*state)))
}

/// Like [`read`], for another data directory.
pub fn read_in(data: &CStr) -> Option<ControlFile> {
    let mut crc_ok = false;
    // SAFETY: the path is NUL-terminated. The call returns a palloc'd copy, or raises an ERROR.
    let raw = unsafe { pg_sys::get_controlfile(data.as_ptr(), &mut crc_ok) };
    // SAFETY: the pointer is valid until it is freed here, after the content was copied.
    let file = unsafe {
        let file = raw.read();
        pg_sys::pfree(raw.cast());
        file
    };
    let state = match file.state {
        pg_sys::DBState::DB_SHUTDOWNED => State::ShutDown,
        pg_sys::DBState::DB_SHUTDOWNED_IN_RECOVERY => State::ShutDownInRecovery,
        pg_sys::DBState::DB_IN_PRODUCTION | pg_sys::DBState::DB_SHUTDOWNING => State::Primary,
        _ => State::Recovery,
    };
    crc_ok.then_some(ControlFile {
        system_identifier: file.system_identifier,
        state,
        checkpoint: Lsn(file.checkPoint),
        redo: Lsn(file.checkPointCopy.redo),
        checkpoint_timeline: file.checkPointCopy.ThisTimeLineID,
        next_transaction: file.checkPointCopy.nextXid.value,
        min_recovery: Lsn(file.minRecoveryPoint),
        unlogged_lsn: file.unloggedLSN,
        in_backup: file.backupEndRequired || (file.backupStartPoint, file.backupEndPoint) != (0, 0),
        timeline: file.checkPointCopy.ThisTimeLineID.max(file.minRecoveryPointTLI),
        enables_commit_timestamps_later: file.track_commit_timestamp
            && file.checkPointCopy.oldestCommitTsXid == pg_sys::InvalidTransactionId,
        checksums: file.data_checksum_version != 0,
        logs_page_images: file.checkPointCopy.fullPageWrites
            && (file.wal_log_hints || file.data_checksum_version != 0),
        limits: [
            file.MaxConnections,
            file.max_worker_processes,
            file.max_wal_senders,
            file.max_prepared_xacts,
            file.max_locks_per_xact,
        ],
    })
}

/// Makes the next recovery replay all local WAL before the data counts as consistent (`InitWalRecovery` in xlogrecovery.c). To be called
/// in the postmaster when shared memory has been made. The startup process writes the change together with its new state.
pub fn require_crash_recovery() {
    let mut exists = false;
    // SAFETY: xlog.c has created the structure with this name and size, and no other process uses shared memory yet.
    unsafe {
        let shared = pg_sys::ShmemInitStruct(
            c"Control File".as_ptr(),
            size_of::<pg_sys::ControlFileData>(),
            &raw mut exists,
        );
        assert!(exists, "the control file is not in shared memory");
        (*shared.cast::<pg_sys::ControlFileData>()).minRecoveryPoint = 0;
    }
}

/// Sets the minimum recovery point of a server that has been shut down. Like PostgreSQL, this relies on the atomic write of a sector.
pub fn set_min_recovery(position: Position) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(PATH)?;
    let mut bytes = [0; size_of::<pg_sys::ControlFileData>()];
    file.read_exact_at(&mut bytes, 0)?;
    set_field(&mut bytes, MIN_RECOVERY, &position.lsn.0.to_ne_bytes());
    set_field(&mut bytes, MIN_RECOVERY_TIMELINE, &position.timeline.to_ne_bytes());
    file.write_all_at(&bytes, 0)?;
    file.sync_all()
}

/// Changes a field in the bytes of a complete control file, and corrects the checksum.
fn set_field(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..][..value.len()].copy_from_slice(value);
    let crc = crc32c::crc32c(&bytes[..CRC]).to_ne_bytes();
    bytes[CRC..][..crc.len()].copy_from_slice(&crc);
}

const MIN_RECOVERY: usize = offset_of!(pg_sys::ControlFileData, minRecoveryPoint);
const CRC: usize = offset_of!(pg_sys::ControlFileData, crc);
const MIN_RECOVERY_TIMELINE: usize = offset_of!(pg_sys::ControlFileData, minRecoveryPointTLI);
const CHECKPOINT_TIMELINE: usize =
    offset_of!(pg_sys::ControlFileData, checkPointCopy) + offset_of!(pg_sys::CheckPoint, ThisTimeLineID);

/// Changes the bytes of a control file so that its last checkpoint lies on the newest timeline that was replayed
/// (minRecoveryPointTLI). Returns `None` if it does already, or if the checksum is wrong.
///
/// PostgreSQL does not start with the changed file (xlogrecovery.c, "requested timeline is not a child of this server's
/// history"). It is for pg_rewind only.
pub fn on_newest_timeline(bytes: &[u8]) -> Option<Vec<u8>> {
    let number = |at: usize| bytes.get(at..at + size_of::<u32>())?.try_into().ok().map(u32::from_ne_bytes);
    let (checkpoint, newest) = (number(CHECKPOINT_TIMELINE)?, number(MIN_RECOVERY_TIMELINE)?);
    if number(CRC)? != crc32c::crc32c(&bytes[..CRC]) || checkpoint >= newest {
        return None;
    }
    let mut edited = bytes.to_vec();
    set_field(&mut edited, CHECKPOINT_TIMELINE, &newest.to_ne_bytes());
    Some(edited)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn file(checkpoint: u32, recovered: u32) -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..8192_usize).map(|n| n.to_le_bytes()[0]).collect();
        for (place, value) in [(CHECKPOINT_TIMELINE, checkpoint), (MIN_RECOVERY_TIMELINE, recovered)] {
            bytes[place..place + 4].copy_from_slice(&value.to_ne_bytes());
        }
        let crc = crc32c::crc32c(&bytes[..CRC]);
        bytes[CRC..CRC + 4].copy_from_slice(&crc.to_ne_bytes());
        bytes
    }

    #[test]
    fn data_is_consistent_where_replay_has_reached_all_that_it_needs() {
        let file = |min_recovery, in_backup| ControlFile {
            system_identifier: 1,
            state: State::Recovery,
            checkpoint: Lsn(50),
            redo: Lsn(50),
            checkpoint_timeline: 1,
            next_transaction: 700,
            min_recovery: Lsn(min_recovery),
            unlogged_lsn: 1000,
            in_backup,
            timeline: 1,
            enables_commit_timestamps_later: false,
            checksums: false,
            logs_page_images: true,
            limits: [0; 5],
        };
        assert!(file(100, false).is_consistent_at(Lsn(100)));
        assert!(!file(100, false).is_consistent_at(Lsn(99)), "as after a rewind");
        assert!(!file(100, true).is_consistent_at(Lsn(200)), "a copy before the end of its backup");
        assert!(!file(0, false).is_consistent_at(Lsn(200)), "crash recovery must replay all WAL");
    }

    #[test]
    fn a_checkpoint_on_an_older_timeline_is_put_on_the_newest() {
        assert_eq!(on_newest_timeline(&file(2, 3)), Some(file(3, 3)));
    }

    #[test]
    fn what_is_newest_already_torn_or_short_stays() {
        // minRecoveryPointTLI is 0 where crash recovery has not ended.
        for whole in [file(3, 3), file(3, 0)] {
            assert_eq!(on_newest_timeline(&whole), None);
        }
        let mut torn = file(2, 3);
        torn[0] ^= 1;
        assert_eq!(on_newest_timeline(&torn), None);
        assert_eq!(on_newest_timeline(&file(2, 3)[..CRC]), None);
    }
}

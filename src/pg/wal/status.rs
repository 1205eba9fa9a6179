//! The state of the local server. The controller reads it at each turn of its loop, so this waits for no lock that may
//! be held for long.

use biha_core::{Lsn, Position, ServerStatus};
use pgrx::pg_sys;

use crate::pg::wal::{slots, walreceiver};
use crate::pg::{compat, control, recovery, xlog};

/// PostgreSQL's system identifier, which all nodes of a cluster have in common.
pub fn system_identifier() -> u64 {
    // SAFETY: the function reads the control file's copy in shared memory, which is there from the start.
    unsafe { pg_sys::GetSystemIdentifier() }
}

/// The server's state. Fields that PostgreSQL knows nothing of keep their defaults. `last` is what this process was told
/// last: data that was consistent stays so, and so does the checkpoint, and the control file need not be read again.
pub fn read(last: &ServerStatus) -> ServerStatus {
    // SAFETY: this is a plain variable, which does not change while the server runs.
    let decodes = unsafe { pg_sys::wal_level } >= pg_sys::WalLevel::WAL_LEVEL_LOGICAL as i32
        || compat::DECODES_ON_DEMAND && !slots::logical().is_empty();
    if recovery::in_progress() {
        let consistent = last.consistent || recovery::is_consistent();
        // SAFETY: WalRcv lives as long as shared memory, and this only reads single words of it.
        let (streaming, start, asked) = unsafe {
            let receiver = pg_sys::WalRcv;
            let state = compat::receiver_state((*receiver).walRcvState);
            // A receiver is in state "streaming" as soon as it has started. It is ready to be displayed in
            // pg_stat_wal_receiver only once it has a connection.
            let streaming = state == pg_sys::WalRcvState::WALRCV_STREAMING && (*receiver).ready_to_display;
            (streaming, (*receiver).receiveStart, (*receiver).receiveStartTLI)
        };
        let end_on_file = match recovery::replayed() {
            Some(replayed) if consistent => replayed.lsn,
            _ => control::read().map_or(Lsn(0), |file| file.min_recovery),
        };
        let hint = standby_hint(streaming.then_some(Lsn(start)));
        ServerStatus {
            consistent,
            streaming,
            min_recovery_point: end_on_file,
            requested_timeline: asked,
            position_hint: hint,
            written: walreceiver::written(),
            replay: recovery::activity(),
            // Before replay has begun the core is told nothing at all.
            decodes: decodes && hint.is_some(),
            ..ServerStatus::default()
        }
    } else {
        let mut timeline = 0;
        // SAFETY: the function may only be called after recovery, which is the case here.
        let lsn = unsafe { pg_sys::GetFlushRecPtr(&mut timeline) };
        ServerStatus {
            in_production: true,
            decodes,
            consistent: true,
            checkpointed: last.checkpointed
                || control::read().is_some_and(|file| file.checkpoint_timeline == timeline),
            flushed: Lsn(lsn),
            position_hint: Some(Position { timeline, lsn: Lsn(lsn) }),
            ..ServerStatus::default()
        }
    }
}

/// How far a standby has WAL: the later one of the positions that were replayed and received. It is only a hint,
/// because the position received may be ahead of what is on disk. `stream_start` is where the receiver began, if it streams.
fn standby_hint(stream_start: Option<Lsn>) -> Option<Position> {
    let replayed = recovery::replayed();
    let mut timeline = 0;
    // SAFETY: the function reads shared memory under its spinlock. It takes a null pointer for what the caller does not
    // need.
    let received = unsafe { pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), &mut timeline) };
    let (replayed, segment) = (replayed?, xlog::segment_size());
    // Replay of a segment switch jumps to the end of the segment while its padding is still arriving. That must count as progress.
    let is_in_padding = segment.is_boundary(replayed.lsn)
        && received + segment.bytes() > replayed.lsn.0
        && stream_start.is_some_and(|start| received > start.0);
    // The receiver's timeline is the one that was requested, and nothing of it may have come yet.
    Some(if received > replayed.lsn.0 || is_in_padding {
        Position { lsn: Lsn(received), ..replayed }
    } else {
        replayed
    })
}

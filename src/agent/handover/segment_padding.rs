//! Sends the padding of the last WAL segment before a switchover, while the leader still accepts writes.
//!
//! With `archive_mode` on, a shutdown switches to the next segment before its checkpoint (`ShutdownXLOG` in xlog.c), and the WAL senders send
//! the unused rest of the segment as zeros. On a slow link these up to 16 MB would take many seconds in which nobody can write.

use std::time::{Duration, Instant};

use biha_core::wal::SegmentSize;
use biha_core::{Lsn, NodeId, OrderId};

use crate::agent::order::is_superseded;
use crate::pg::processes::wait;
use crate::pg::wal::{slots, walsender};
use crate::pg::xlog;

/// This many bytes of the segment are left for the last commits. If more is written before the shutdown, the next segment is padded in full,
/// but a link that keeps up with such a load sends that quickly.
const RESERVE: u64 = 256 * 1024;
/// Bounds of the size of a filler record. A synchronous commit may have to wait behind one record.
const RECORD_MIN: u64 = 64 * 1024;
const RECORD_MAX: u64 = 2 * 1024 * 1024;
/// The size of the records is adjusted so that the target receives one in about this time.
const RECORD_TIME: Duration = Duration::from_millis(100);
/// The filling ends if the target has received nothing for so long. The core then judges the target.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Fills the current segment with records that have no effect, as fast as the target receives them.
pub fn send_in_advance(id: OrderId, target: NodeId) {
    if !xlog::archiving() {
        return;
    }
    let slot = slots::list().into_iter().find(|slot| slot.name == target.server_name());
    let Some(sender) = slot.and_then(|slot| slot.user) else { return };
    let mut size = RECORD_MIN;
    // The bound ends the loop where concurrent writes carry the WAL past the reserve of one segment after another.
    let mut budget = xlog::segment_size().bytes();
    while let Some(length) = next_record(xlog::inserted(), xlog::segment_size(), size.min(budget)) {
        let started = Instant::now();
        xlog::write_filler(length);
        budget -= length;
        if !await_receipt(id, sender, xlog::flush()) {
            return;
        }
        size =
            if started.elapsed() < RECORD_TIME { size * 2 } else { size / 2 }.clamp(RECORD_MIN, RECORD_MAX);
    }
}

/// The length of the next filler record, at most `size`, if the WAL ends at `end`. `None` if no padding is left that matters.
fn next_record(end: Lsn, segment_size: SegmentSize, size: u64) -> Option<u64> {
    // A switch at the start of a segment writes nothing, but any further record would be followed by padding.
    let unused = segment_size.bytes() - segment_size.offset(end);
    Some(unused.saturating_sub(RESERVE).min(size)).filter(|length| *length >= xlog::PAGE)
}

/// Waits until the client of this WAL sender has flushed the WAL up to `end`. Returns false if it makes no progress.
fn await_receipt(id: OrderId, sender: i32, end: Lsn) -> bool {
    let flushed = || walsender::flushed().get(&sender).copied();
    loop {
        let before = flushed();
        if before.is_none() || is_superseded(id) {
            return false;
        }
        if before >= Some(end) {
            return true;
        }
        if !wait::until(STALL_TIMEOUT, || flushed() != before || is_superseded(id)) {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_of_the_segment_is_not_filled() {
        const SEGMENT: u64 = 16 << 20;
        let next = |offset| next_record(Lsn(3 * SEGMENT + offset), SegmentSize::DEFAULT, RECORD_MAX);
        assert_eq!(next(0), Some(RECORD_MAX));
        assert_eq!(next(SEGMENT - RESERVE - RECORD_MIN), Some(RECORD_MIN));
        assert_eq!(next(SEGMENT - RESERVE), None);
        assert_eq!(next(SEGMENT - 8), None);
    }
}

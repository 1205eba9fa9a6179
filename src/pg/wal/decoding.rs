//! The record that this WAL sender decodes.

use std::cell::Cell;

use biha_core::Lsn;
use pgrx::pg_sys;

use super::wal_page;

thread_local! {
    /// Where the last record begins that [`record_end`] was asked for, and its answer. Only the main thread decodes.
    static LAST: Cell<(Lsn, Lsn)> = const { Cell::new((Lsn(0), Lsn(0))) };
}

/// Where the record ends that is being decoded, or a little later, but not later than this server's WAL. To be called in a WAL sender
/// while it makes messages from the record, which may be millions.
pub fn record_end() -> Lsn {
    // The WAL sender writes down where a record ends once it has been decoded. There the next one begins.
    // SAFETY: a WAL sender has such an entry, and only the process itself writes this field.
    let begin = Lsn(unsafe { (*pg_sys::MyWalSnd).sentPtr });
    let (last, end) = LAST.get();
    if last == begin {
        return end;
    }
    // A record is decoded only once it is flushed or, on a standby, replayed.
    let limit = wal_page::end_of_wal().map_or(Lsn(u64::MAX), |end| end.lsn);
    let end = wal_page::latest_end(begin).map_or(limit, |end| end.min(limit));
    LAST.set((begin, end));
    end
}

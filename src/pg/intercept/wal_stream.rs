//! Lets this WAL sender hold back WAL that its client must not have yet.
//!
//! PostgreSQL has no hook for that. But a process sends its messages through functions that a library may replace, as
//! parallel workers do (`PqCommMethods` in libpq.h). So a message with such WAL is kept here, and the WAL sender is told that
//! it has not been sent yet, as if the socket took no more. Meanwhile the WAL sender's loop continues: it reads what the client
//! says, keeps the connection alive, and ends when it is told to (`WalSndLoop` in walsender.c).
//!
//! In the same way the client gets a stream that ends at once where PostgreSQL has nothing to stream: it asks for WAL of an older
//! timeline from where that ends. PostgreSQL then answers with the next timeline alone, which pg_receivewal takes for an error, and
//! asks again for ever. At the end of a stream it understands that answer.
//!
//! A client of logical decoding gets changes instead of WAL. They belong to the record that is being decoded.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::{c_char, c_int};
use std::time::Duration;

use biha_core::Lsn;
use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use super::comm_methods::{self, Methods};
use crate::pg::processes::{timer, wait};
use crate::pg::wal::decoding;

/// Pause between two checks whether held WAL may go.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Pause until a keepalive is repeated whose position was withheld.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(50);

/// The bytes before the WAL in a message with WAL: its kind, where it begins, where the server's WAL ends, and the time
/// (XLogData in the chapter on the streaming replication protocol).
const HEADER: usize = 1 + 8 + 8 + 8;
const COPY_DATA: c_char = b'd' as c_char;
const COPY_DONE: c_char = b'c' as c_char;
const COPY_BOTH: c_char = b'W' as c_char;
const ROW_DESCRIPTION: c_char = b'T' as c_char;
/// What COPY_BOTH says: the format is text, and there are no columns.
const NO_COLUMNS: [u8; 3] = [0; 3];
/// The first column of the answer at the end of a timeline (`StartReplication` in walsender.c), after the number of columns.
const NEXT_TIMELINE: &[u8] = b"next_tli\0";

/// What `pq_flush_if_writable` returns if the connection is lost. The WAL sender then exits (`WalSndShutdown` in walsender.c).
const EOF: c_int = -1;

/// Decides what the client receives.
#[derive(Clone, Copy)]
pub struct Policy {
    /// Says whether the client may have WAL from the first position to the second.
    pub may_have: fn(Lsn, Lsn) -> bool,
    /// Only for logical decoding: says up to where the client may know of WAL that ends here. Keepalives tell such a client how far
    /// decoding has come, and the client confirms that position.
    pub may_know: Option<fn(Lsn) -> Lsn>,
    /// Called while something is withheld from the client. Says whether the WAL sender is to exit.
    pub must_disconnect: fn() -> bool,
}

struct Replaced {
    usual: Methods,
    ours: Methods,
    policy: Policy,
}

/// A message that is held back, and the WAL in it.
struct Message {
    begin: Lsn,
    end: Lsn,
    bytes: Vec<u8>,
}

static REPLACED: OnceCell<Replaced> = OnceCell::new();

thread_local! {
    /// The messages that are held back, oldest first. Only the main thread sends any.
    static HELD: RefCell<VecDeque<Message>> = const { RefCell::new(VecDeque::new()) };
    /// The last keepalive has reported an earlier position than PostgreSQL meant to.
    static WITHHOLDS_POSITION: Cell<bool> = const { Cell::new(false) };
    /// A stream was begun, and the next timeline not told since.
    static STREAMS: Cell<bool> = const { Cell::new(false) };
}

/// From now on this process sends WAL only as the policy allows. To be called in a WAL sender, before it sends any.
pub fn hold_back(policy: Policy) {
    let usual = comm_methods::current();
    let put_message = if policy.may_know.is_none() { put_message } else { usual.put_message };
    let ours = Methods { flush_if_writable, is_send_pending, put_message, put_message_noblock, ..usual };
    if let Ok(replaced) = REPLACED.try_insert(Replaced { usual, ours, policy }) {
        comm_methods::replace(&replaced.ours);
    }
}

/// Where the WAL in a CopyData message begins and ends; `None` if it has none.
fn wal_in(message: &[u8]) -> Option<(Lsn, Lsn)> {
    let begin = message.strip_prefix(b"w")?.first_chunk().map(|begin| u64::from_be_bytes(*begin))?;
    let length = message.len().checked_sub(HEADER)?;
    Some((Lsn(begin), Lsn(begin + length as u64)))
}

/// Where the WAL ends of which a keepalive tells the client.
fn end_in_keepalive(message: &[u8]) -> Option<Lsn> {
    message.strip_prefix(b"k")?.first_chunk().map(|end| Lsn(u64::from_be_bytes(*end)))
}

/// The same keepalive with another end.
fn keepalive_to(message: &[u8], end: Lsn) -> Vec<u8> {
    [b"k", &end.0.to_be_bytes()[..], message.get(9..).unwrap_or_default()].concat()
}

/// Is this the answer at the end of a timeline?
fn tells_next_timeline(row_description: &[u8]) -> bool {
    row_description.get(2..).is_some_and(|columns| columns.starts_with(NEXT_TIMELINE))
}

#[pg_guard]
unsafe extern "C-unwind" fn put_message(kind: c_char, data: *const c_char, length: usize) -> c_int {
    let Some(replaced) = REPLACED.get() else { return 0 };
    // SAFETY: the function copies the message.
    let send = |kind, data, length| unsafe {
        pg_guard_ffi_boundary(|| (replaced.usual.put_message)(kind, data, length))
    };
    if kind == COPY_BOTH {
        STREAMS.set(true);
    } else if kind == ROW_DESCRIPTION {
        // SAFETY: PostgreSQL passes a message of this length, which is not empty.
        let message = unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length) };
        if tells_next_timeline(message) && !STREAMS.replace(false) {
            send(COPY_BOTH, NO_COLUMNS.as_ptr().cast(), NO_COLUMNS.len());
            send(COPY_DONE, std::ptr::null(), 0);
        }
    }
    send(kind, data, length)
}

#[pg_guard]
unsafe extern "C-unwind" fn put_message_noblock(kind: c_char, data: *const c_char, length: usize) {
    let Some(replaced) = REPLACED.get() else { return };
    // SAFETY: the function copies the message.
    let send = |kind, data, length| unsafe {
        pg_guard_ffi_boundary(|| (replaced.usual.put_message_noblock)(kind, data, length));
    };
    if kind == COPY_DATA {
        // SAFETY: PostgreSQL passes a message of this length.
        let message = unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length) };
        let wal = match replaced.policy.may_know {
            None => wal_in(message),
            Some(_) => message.starts_with(b"w").then(|| (Lsn(0), decoding::record_end())),
        };
        if let Some((begin, end)) = wal
            && (is_holding() || !(replaced.policy.may_have)(begin, end))
        {
            let message = Message { begin, end, bytes: message.to_vec() };
            return HELD.with_borrow_mut(|held| held.push_back(message));
        }
        if let (Some(may_know), Some(end)) = (replaced.policy.may_know, end_in_keepalive(message)) {
            let known = may_know(end);
            WITHHOLDS_POSITION.set(known < end);
            if known < end {
                // The followers' progress does not wake this process. `WalSndWaitForWal` repeats the keepalive at each wakeup.
                timer::wake_after(KEEPALIVE_INTERVAL);
            }
            let message = keepalive_to(message, known);
            return send(kind, message.as_ptr().cast(), message.len());
        }
    } else if kind == COPY_DONE {
        // The client has ended the stream, and takes no more WAL.
        HELD.with_borrow_mut(VecDeque::clear);
    }
    send(kind, data, length);
}

#[pg_guard]
unsafe extern "C-unwind" fn is_send_pending() -> bool {
    // SAFETY: the function has no arguments.
    is_holding()
        || REPLACED
            .get()
            .is_some_and(|replaced| unsafe { pg_guard_ffi_boundary(|| (replaced.usual.is_send_pending)()) })
}

#[pg_guard]
unsafe extern "C-unwind" fn flush_if_writable() -> c_int {
    let Some(replaced) = REPLACED.get() else { return 0 };
    release(replaced);
    if is_holding() {
        // The socket could take more, so the WAL sender's loop would not wait for anything.
        wait::latch_left_set(POLL_INTERVAL);
        release(replaced);
    }
    if (is_holding() || WITHHOLDS_POSITION.get()) && (replaced.policy.must_disconnect)() {
        return EOF;
    }
    // SAFETY: the function has no arguments.
    unsafe { pg_guard_ffi_boundary(|| (replaced.usual.flush_if_writable)()) }
}

fn is_holding() -> bool {
    HELD.with_borrow(|held| !held.is_empty())
}

/// Sends the messages that may go now.
fn release(replaced: &Replaced) {
    let may_go = |message: &mut Message| (replaced.policy.may_have)(message.begin, message.end);
    while let Some(Message { bytes, .. }) = HELD.with_borrow_mut(|held| held.pop_front_if(may_go)) {
        // SAFETY: the function copies the message.
        unsafe {
            pg_guard_ffi_boundary(|| {
                (replaced.usual.put_message_noblock)(COPY_DATA, bytes.as_ptr().cast(), bytes.len());
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_says_where_its_wal_is() {
        let message = [b"w", &0x300_0000_u64.to_be_bytes()[..], &[0; 16], b"12345"].concat();
        assert_eq!(wal_in(&message), Some((Lsn(0x300_0000), Lsn(0x300_0005))));
        let keepalive = [b"k", &[0; 17][..]].concat();
        assert_eq!(wal_in(&keepalive), None);
        assert_eq!((end_in_keepalive(&keepalive), end_in_keepalive(&message)), (Some(Lsn(0)), None));
        let changed = keepalive_to(&keepalive, Lsn(0x300_0000));
        assert_eq!((end_in_keepalive(&changed), changed.len()), (Some(Lsn(0x300_0000)), keepalive.len()));
        assert_eq!(wal_in(b"w"), None);
    }

    #[test]
    fn the_end_of_a_timeline_is_told_from_other_answers() {
        assert!(tells_next_timeline(b"\0\x02next_tli\0\0\0"));
        assert!(!tells_next_timeline(b"\0\x04systemid\0\0\0") && !tells_next_timeline(b"\0"));
    }
}

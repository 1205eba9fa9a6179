//! Lets the WAL receiver begin a stream within a segment.
//!
//! PostgreSQL always requests the start of a segment (`RequestXLogStreaming` in walreceiverfuncs.c), and has no hook for that request. But
//! the receiver makes it through the functions of libpqwalreceiver, and writes WAL at whatever position a message names.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use biha_core::{Lsn, Position, Timeline};
use once_cell::sync::OnceCell;
use pgrx::pg_guard;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, WalRcvStreamOptions, WalReceiverConn, WalReceiverFunctionsType};

use crate::pg::compat;

/// Gets the requested position and the newest timeline of the source, and returns where the stream is to begin.
pub type Policy = fn(Position, Timeline) -> Lsn;

struct Replaced {
    usual: WalReceiverFunctionsType,
    ours: WalReceiverFunctionsType,
    policy: Policy,
}

static REPLACED: OnceCell<Replaced> = OnceCell::new();
/// The timeline that the source has reported last. The receiver asks for it before each stream.
static SOURCE_TIMELINE: AtomicU32 = AtomicU32::new(0);

/// To be called in the postmaster's `_PG_init`. The library is loaded here, because the receiver calls no hook between loading and using it.
pub fn install(policy: Policy) {
    // SAFETY: this process has one thread. The library sets the pointer to a static table, through which PostgreSQL never writes.
    unsafe {
        pg_sys::load_file(c"libpqwalreceiver".as_ptr(), false);
        let Some(&usual) = pg_sys::WalReceiverFunctions.as_ref() else { return };
        let ours = WalReceiverFunctionsType {
            walrcv_identify_system: compat::watch_identify_system(
                usual.walrcv_identify_system,
                note_timeline,
            ),
            walrcv_startstreaming: Some(start_streaming),
            ..usual
        };
        if let Ok(replaced) = REPLACED.try_insert(Replaced { usual, ours, policy }) {
            pg_sys::WalReceiverFunctions = (&raw const replaced.ours).cast_mut();
        }
    }
}

fn note_timeline(timeline: Timeline) {
    SOURCE_TIMELINE.store(timeline, Relaxed);
}

#[pg_guard]
unsafe extern "C-unwind" fn start_streaming(
    connection: *mut WalReceiverConn,
    options: *const WalRcvStreamOptions,
) -> bool {
    let Some(replaced) = REPLACED.get() else { return false };
    let Some(usual) = replaced.usual.walrcv_startstreaming else { return false };
    // SAFETY: PostgreSQL passes valid options, whose flag says which variant of the union they have. The copy outlives the call.
    unsafe {
        let mut options = *options;
        if !options.logical {
            let requested =
                Position { timeline: options.proto.physical.startpointTLI, lsn: Lsn(options.startpoint) };
            options.startpoint = (replaced.policy)(requested, SOURCE_TIMELINE.load(Relaxed)).0;
        }
        pg_guard_ffi_boundary(|| usual(connection, &raw const options))
    }
}

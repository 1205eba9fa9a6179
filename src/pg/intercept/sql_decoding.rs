//! Lets biha delay the commits that `pg_logical_slot_get_changes()` and the related functions decode.
//!
//! These functions read all flushed WAL, and no hook limits that. But each record is decoded through `RmgrTable`.

use biha_core::Lsn;
use once_cell::sync::OnceCell;
use pgrx::pg_sys::RmgrIds::{RM_LOGICALMSG_ID, RM_XACT_ID};
use pgrx::{pg_guard, pg_sys};

type Decode = unsafe extern "C-unwind" fn(*mut pg_sys::LogicalDecodingContext, *mut pg_sys::XLogRecordBuffer);

struct Replaced {
    before: fn(Lsn),
    transactions: Option<Decode>,
    messages: Option<Decode>,
}

static REPLACED: OnceCell<Replaced> = OnceCell::new();

/// Has `before` called with the end of each record that may release changes to the caller of such a function. An ERROR in it leaves the
/// slot where it was. Called once, in `_PG_init` of the postmaster.
pub fn install(before: fn(Lsn)) {
    // SAFETY: the table has an entry for every ID. This process has one thread, and PostgreSQL never unloads the library.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let (transactions, messages) = (table.add(RM_XACT_ID as usize), table.add(RM_LOGICALMSG_ID as usize));
        let replaced =
            Replaced { before, transactions: (*transactions).rm_decode, messages: (*messages).rm_decode };
        if REPLACED.set(replaced).is_ok() {
            (*transactions).rm_decode = Some(decode);
            (*messages).rm_decode = Some(decode);
        }
    }
}

/// Calls PostgreSQL's function without pgrx's error boundary, which would lose an ERROR's context. Nothing in here has a destructor.
unsafe extern "C-unwind" fn decode(
    context: *mut pg_sys::LogicalDecodingContext,
    record: *mut pg_sys::XLogRecordBuffer,
) {
    let Some(replaced) = REPLACED.get() else { return };
    // SAFETY: PostgreSQL passes its context and a decoded record, which are passed on as they came.
    unsafe {
        // Only those functions set this field (logicalfuncs.c). A WAL sender can call them too.
        if !(*context).output_writer_private.is_null() {
            before_record((*record).endptr);
        }
        let manager = (*(*(*record).record).record).header.xl_rmid;
        let usual = if u32::from(manager) == RM_XACT_ID { replaced.transactions } else { replaced.messages };
        if let Some(usual) = usual {
            usual(context, record);
        }
    }
}

#[pg_guard]
extern "C-unwind" fn before_record(end: pg_sys::XLogRecPtr) {
    REPLACED.get().inspect(|replaced| (replaced.before)(Lsn(end)));
}

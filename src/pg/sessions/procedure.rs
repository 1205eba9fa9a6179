//! What a procedure can do and a function cannot: end the transaction in which it is called.

use pgrx::pg_sys;

/// Whether a procedure that PostgreSQL has called with `call` may end its transaction. In a transaction block it may not, nor
/// if a function has called it.
///
/// # Safety
/// `call` must be valid.
pub unsafe fn may_commit(call: pg_sys::FunctionCallInfo) -> bool {
    // SAFETY: by this function's own condition. The context is null or a node, whose tag says which struct it is.
    unsafe {
        let context = (*call).context;
        !context.is_null()
            && (*context).type_ == pg_sys::NodeTag::T_CallContext
            && !(*context.cast::<pg_sys::CallContext>()).atomic
    }
}

/// Commits this procedure's transaction and begins a new one, which has no snapshot yet. To be called only if it
/// [`may_commit`].
pub fn commit() {
    // SAFETY: the caller has checked that the transaction may be ended. The connection to SPI, which the commit needs, is closed
    // again; an ERROR closes it as well.
    unsafe {
        pg_sys::SPI_connect_ext(pg_sys::SPI_OPT_NONATOMIC as i32);
        pg_sys::SPI_commit();
        pg_sys::SPI_finish();
    }
}

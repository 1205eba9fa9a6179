//! Passes a [`Diagnostic`] to PostgreSQL, which logs it and sends it to the client.

use biha_core::Diagnostic;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

/// Only the main thread may call these functions.
pub trait ToPostgres {
    /// With the level ERROR or a higher level, this does not return.
    fn report(self, level: PgLogLevel, code: PgSqlErrorCode);

    /// Raises an ERROR.
    fn raise(self, code: PgSqlErrorCode) -> !;
}

impl ToPostgres for Diagnostic {
    #[track_caller]
    fn report(self, level: PgLogLevel, code: PgSqlErrorCode) {
        let mut report = ErrorReport::new(code, self.message, "biha");
        if let Some(detail) = self.detail {
            report = report.set_detail(detail);
        }
        if !self.hints.is_empty() {
            report = report.set_hint(self.hints.join(" "));
        }
        report.report(level);
    }

    #[track_caller]
    fn raise(self, code: PgSqlErrorCode) -> ! {
        self.report(PgLogLevel::ERROR, code);
        unreachable!("an ERROR does not return")
    }
}

//! `biha.version`. PostgreSQL's views show only the installed files, which differ from the loaded library until the next restart.

use pgrx::GucFlags;

use crate::pg::shown_setting::Shown;

struct Version;

impl Shown for Version {
    fn value() -> String {
        env!("CARGO_PKG_VERSION").to_owned()
    }
}

/// Called in `_PG_init`.
pub fn register() {
    Version::define(
        c"biha.version",
        c"Shows the version of biha that this server runs.",
        c"",
        GucFlags::empty(),
    );
}

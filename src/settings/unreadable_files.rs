//! The setting `biha.unreadable_files`. It is not a function, so that `SHOW` works in every database and over a replication connection.

use pgrx::GucFlags;

use super::programs;
use crate::pg::shown_setting::Shown;
use crate::pg::unreadable;

struct UnreadableFiles;

impl Shown for UnreadableFiles {
    fn value() -> String {
        if programs::is_scan() { String::new() } else { unreadable::list() }
    }
}

/// Called in `_PG_init`.
pub(super) fn register() {
    programs::define_marker(c"biha.unreadable_file");
    // The data directory is searched each time that the setting is shown. SHOW ALL must not take that long.
    UnreadableFiles::define(
        c"biha.unreadable_files",
        c"Shows the files in the data directory that the server cannot read.",
        c"While such files exist, this server cannot be copied.",
        GucFlags::NO_SHOW_ALL | GucFlags::SUPERUSER_ONLY,
    );
}

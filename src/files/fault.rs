//! Named safeguards that a test can disable, to show that the next safeguard catches the fault.
//!
//! Only builds with debug assertions have these switches. In other builds the compiler removes them.

use std::path::Path;

use super::paths;

/// Whether the file `pg_biha/fault.NAME` exists.
pub fn is_injected(name: &str) -> bool {
    cfg!(debug_assertions) && Path::new(paths::DIR).join(format!("fault.{name}")).exists()
}

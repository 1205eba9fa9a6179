//! Places for biha's background workers, of which a server has `max_worker_processes`. Each library registers its workers
//! when it is loaded, and biha is loaded first: with a small number the others would find no place left.

use crate::pg::settings;

const SETTING: &std::ffi::CStr = c"max_worker_processes";

/// Adds biha's workers to a number below PostgreSQL's default. To be called in `_PG_init` of a member, before anything depends on the
/// setting.
pub fn add() {
    let configured = settings::get(SETTING).and_then(|value| value.parse().ok());
    if let Some(number) = configured.and_then(with_own) {
        settings::set_at_start(SETTING, &number.to_string());
    }
}

/// The number with biha's workers; `None` if it is enough as it is.
fn with_own(configured: u32) -> Option<u32> {
    Some(biha_core::effective_workers(configured)).filter(|raised| *raised != configured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_number_grows_and_stays_in_order() {
        assert_eq!([0, 1, 5, 7, 8, 20].map(with_own), [Some(6), Some(7), Some(8), Some(8), None, None]);
    }
}

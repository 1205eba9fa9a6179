//! Faults of minor releases of PostgreSQL that a cluster meets more often than a single server. Versions are given as `server_version_num`.

/// The first releases for which [`has_faulty_incremental_backups`] is false, for messages.
pub const CORRECT_INCREMENTAL_BACKUPS: &str = "17.12, 18.7, 19.1";

/// Whether an incremental backup can restore wrong rows. Version 19.0 is included because it has the number of its prereleases.
pub fn has_faulty_incremental_backups(version: u32) -> bool {
    matches!(version, 170_000..170_012 | 180_000..180_007 | 190_000)
}

/// Whether a promotion waits for a slot synchronization worker that is itself waiting for the former primary.
pub fn promotion_awaits_slot_sync(version: u32) -> bool {
    matches!(version, 170_000..170_010 | 180_000..180_004)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_faulty_release_is_followed_by_a_correct_one() {
        for last in [170_011, 180_006, 190_000] {
            assert!(has_faulty_incremental_backups(last) && !has_faulty_incremental_backups(last + 1));
        }
        assert!(!has_faulty_incremental_backups(160_010));
    }
}

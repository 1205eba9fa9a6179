//! The result of the last comparison of all nodes' data. Every node that took part has a copy.

use std::io;

pub use biha_health::verification::Summary;
use biha_io::record::{Class, Record};

use super::paths;
use crate::board;

const RECORD: Record<Summary> = Record::json(paths::LAST_VERIFICATION, Class::Evidence);

/// `None` if no result is known.
pub fn read() -> Option<Summary> {
    RECORD.load_or_set_aside().unwrap_or_default()
}

/// Stores a result, unless that result is incomplete and would hide a stored difference.
pub fn record(summary: &Summary) -> io::Result<()> {
    if summary.different == 0 && summary.not_compared > 0 && read().is_some_and(|last| last.different > 0) {
        return Ok(());
    }
    RECORD.store(summary)?;
    board::verification::set_last_comparison(summary);
    Ok(())
}

/// Copies the stored result to shared memory.
pub fn publish() {
    if let Some(summary) = read() {
        board::verification::set_last_comparison(&summary);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../pg_test/golden/records/last_verification.json");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}

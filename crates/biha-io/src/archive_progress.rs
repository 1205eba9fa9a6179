//! A leader's report of how far the archive is complete, as each node stores it.

use std::fs;
use std::path::Path;

use biha_core::{NodeId, Timeline};
use biha_pgdata::paths;

/// A leader's report on the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveProgress {
    /// The node that has made the report.
    pub leader: NodeId,
    /// The timeline that this leader has opened.
    pub term: Timeline,
    /// The archive has all history files up to that of this timeline.
    pub history: Timeline,
    /// The archive has all segments up to this number.
    pub segment: u64,
}

impl ArchiveProgress {
    /// `None` if the data directory has no valid report.
    pub fn read(directory: &Path) -> Option<ArchiveProgress> {
        ArchiveProgress::parse(&fs::read_to_string(directory.join(paths::ARCHIVE_PROGRESS)).ok()?)
    }

    /// The text always has the same length, so that it can be overwritten in place.
    pub fn text(self) -> String {
        format!("{:08X} {:08X} {:08X} {:016X}\n", self.leader.0, self.term, self.history, self.segment)
    }

    fn parse(text: &str) -> Option<ArchiveProgress> {
        let mut fields = text.split_whitespace();
        let mut next = || u32::from_str_radix(fields.next()?, 16).ok();
        let (leader, term, history) = (NodeId(next()?), next()?, next()?);
        Some(ArchiveProgress {
            leader,
            term,
            history,
            segment: u64::from_str_radix(fields.next()?, 16).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_back_and_a_damaged_one_is_ignored() {
        let progress = ArchiveProgress { leader: NodeId(3), term: 26, history: 25, segment: 0x1_0000_0002 };
        assert_eq!(progress.text(), "00000003 0000001A 00000019 0000000100000002\n");
        assert_eq!(ArchiveProgress::parse(&progress.text()), Some(progress));
        for damaged in ["", "\0\0\0\0", "00000003 0000001A 00000019"] {
            assert_eq!(ArchiveProgress::parse(damaged), None);
        }
    }
}

//! A leader's report of how far the archive is complete, as each node stores it.

use std::path::Path;

use biha_core::{NodeId, Timeline};
use biha_pgdata::paths;

use crate::record::{self, Class, Record};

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
    /// Without the file, some WAL is archived a second time.
    pub const RECORD: Record<ArchiveProgress> = Record::with_format(
        paths::ARCHIVE_PROGRESS,
        Class::Cache,
        |progress| Ok(progress.text().into_bytes()),
        |content| ArchiveProgress::parse(record::decode_text(content)?).ok_or_else(record::malformed),
    );

    /// `None` if the data directory has no valid report.
    pub fn read(directory: &Path) -> Option<ArchiveProgress> {
        ArchiveProgress::RECORD.within(directory).load_or_set_aside().unwrap_or_default()
    }

    /// The text always has the same length, so that it can be overwritten in place.
    pub fn text(self) -> String {
        format!("{:08X} {:08X} {:08X} {:016X}\n", self.leader.0, self.term, self.history, self.segment)
    }

    fn parse(text: &str) -> Option<ArchiveProgress> {
        let mut fields = text.strip_suffix('\n')?.split_whitespace();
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
        for damaged in ["", "\0\0\0\0", "00000003 0000001A 00000019", "00000003 0000001A 00000019 000000010"]
        {
            assert_eq!(ArchiveProgress::parse(damaged), None);
        }
    }
}

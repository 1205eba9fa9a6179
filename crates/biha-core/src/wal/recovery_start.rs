//! Where the recovery of a backup begins, and where the backup ends.

use super::{SegmentSize, timeline_of_file};
use crate::{Lsn, Position, Timeline};

/// The checkpoint at which recovery begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryStart {
    /// The timeline of the checkpoint.
    pub timeline: Timeline,
    /// Where its record begins.
    pub checkpoint: Lsn,
    /// The first WAL file that is needed.
    pub segment: String,
}

impl RecoveryStart {
    /// From a `backup_label`. The label of pg_rewind has no `START TIMELINE`, so the timeline is taken from the file name.
    pub fn of_label(text: &str) -> Option<Self> {
        let (_, segment) = location(text, "START WAL LOCATION")?;
        Self::new(field(text, "CHECKPOINT LOCATION")?, segment)
    }

    /// From the output of pg_controldata, for a copy that was made without PostgreSQL's help, or was recovered in part.
    pub fn of_control(text: &str) -> Option<Self> {
        Self::new(
            field(text, "Latest checkpoint location")?,
            field(text, "Latest checkpoint's REDO WAL file")?,
        )
    }

    fn new(checkpoint: &str, segment: &str) -> Option<Self> {
        Some(RecoveryStart {
            timeline: timeline_of_file(segment)?,
            checkpoint: checkpoint.parse().ok()?,
            segment: segment.to_owned(),
        })
    }
}

/// The name of the backup history file that a primary archives at the end of the backup with this `backup_label`.
pub fn backup_history_file(label: &str, size: SegmentSize) -> Option<String> {
    let (start, segment) = location(label, "START WAL LOCATION")?;
    Some(format!("{segment}.{:08X}.backup", size.offset(start)))
}

/// Where a backup has ended, according to its backup history file.
pub fn backup_end(history: &str) -> Option<Position> {
    let (lsn, segment) = location(history, "STOP WAL LOCATION")?;
    Some(Position { timeline: timeline_of_file(segment)?, lsn })
}

/// A field with a position and the name of its segment.
fn location<'a>(text: &'a str, name: &str) -> Option<(Lsn, &'a str)> {
    let (lsn, segment) = field(text, name)?.split_once(" (file ")?;
    Some((lsn.parse().ok()?, segment.trim_end_matches(')')))
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::trim))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_history_file_has_the_end() {
        let label = "START WAL LOCATION: 1/2000028 (file 000000050000000100000002)\n";
        let name = backup_history_file(label, SegmentSize::DEFAULT);
        assert_eq!(name.as_deref(), Some("000000050000000100000002.00000028.backup"));
        let history = format!("{label}STOP WAL LOCATION: 1/3000100 (file 000000050000000100000003)\n");
        assert_eq!(backup_end(&history), Some(Position { timeline: 5, lsn: Lsn(0x1_0300_0100) }));
        assert_eq!(backup_end(label), None);
    }

    #[test]
    fn a_label_and_a_control_file_name_the_checkpoint() {
        let expected = Some(RecoveryStart {
            timeline: 5,
            checkpoint: Lsn(0x1_0200_0060),
            segment: "000000050000000100000002".into(),
        });
        let label = "START WAL LOCATION: 1/2000028 (file 000000050000000100000002)\nCHECKPOINT LOCATION: 1/2000060\n\
                     BACKUP METHOD: pg_rewind\n";
        assert_eq!(RecoveryStart::of_label(label), expected);
        let control = "Latest checkpoint location:           1/2000060\n\
                       Latest checkpoint's REDO location:    1/2000028\n\
                       Latest checkpoint's REDO WAL file:    000000050000000100000002\n";
        assert_eq!(RecoveryStart::of_control(control), expected);
        assert_eq!(RecoveryStart::of_label("LABEL: x\n"), None);
    }
}

//! Where the recovery of a backup begins.

use super::timeline_of_file;
use crate::{Lsn, Timeline};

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
        let (_, segment) = field(text, "START WAL LOCATION")?.split_once("(file ")?;
        Self::new(field(text, "CHECKPOINT LOCATION")?, segment.trim_end_matches(')'))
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

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::trim))
}

#[cfg(test)]
mod tests {
    use super::*;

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

//! The layout of the WAL: segments, their file names, and timeline histories. The extension and bihactl share these pure functions.

pub mod history;
mod page_header;
mod recovery_start;
pub mod retention;
mod segment;

pub use self::page_header::{LONG_PAGE_HEADER, PageHeader, SHORT_PAGE_HEADER, SegmentHeader, record_end};
pub use self::recovery_start::{RecoveryStart, backup_end, backup_history_file};
pub use self::segment::{PARTIAL, SegmentName, SegmentSize, timeline_of_file};
use crate::{Lsn, Position, Timeline};

/// How far received WAL is on disk. Unlike a [`Position`], this may lie within a record, which is then useless without its remainder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flushed {
    /// The timeline that was being received.
    pub timeline: Timeline,
    /// The first byte that is not on disk.
    pub lsn: Lsn,
}

impl From<Position> for Flushed {
    fn from(Position { timeline, lsn }: Position) -> Self {
        Flushed { timeline, lsn }
    }
}

//! Segment numbers and file names. A name consists of the timeline and of the number in two parts, each as eight hexadecimal digits
//! (`XLogFileName` in xlog_internal.h).

use crate::{Lsn, Timeline};

/// The suffix of a segment that is incomplete.
pub const PARTIAL: &str = ".partial";
const NAME_LENGTH: usize = 24;

/// `wal_segment_size`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSize(u64);

/// The parts of a segment's file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The newest timeline in the file.
    pub timeline: Timeline,
    /// The number of the segment.
    pub number: u64,
    /// The name ends with [`PARTIAL`].
    pub is_partial: bool,
}

impl SegmentSize {
    /// The smallest size that initdb accepts. Every valid file name is valid at this size.
    pub const SMALLEST: Self = SegmentSize(1 << 20);
    /// The default of initdb.
    pub const DEFAULT: Self = SegmentSize(16 << 20);

    /// `None` unless `bytes` is a power of two of at most 1 GB.
    pub const fn new(bytes: u64) -> Option<Self> {
        if bytes.is_power_of_two() && bytes <= 1 << 30 { Some(SegmentSize(bytes)) } else { None }
    }

    /// The length of a segment file.
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// The segment with the byte at `lsn`.
    pub fn containing(self, lsn: Lsn) -> u64 {
        lsn.0 / self.0
    }

    /// The segment with the last byte before `end`.
    pub fn ending_at(self, end: Lsn) -> u64 {
        end.0.saturating_sub(1) / self.0
    }

    /// The first segment that has no byte before `end`.
    pub fn following(self, end: Lsn) -> u64 {
        end.0.div_ceil(self.0)
    }

    /// Where a segment begins.
    pub fn start(self, number: u64) -> Lsn {
        Lsn(number.saturating_mul(self.0))
    }

    /// Where a segment ends, and the next segment begins.
    pub fn end(self, number: u64) -> Lsn {
        self.start(number.saturating_add(1))
    }

    /// The offset of `lsn` in its file.
    pub fn offset(self, lsn: Lsn) -> u64 {
        lsn.0 % self.0
    }

    /// Whether a segment begins at `lsn`.
    pub fn is_boundary(self, lsn: Lsn) -> bool {
        self.offset(lsn) == 0
    }

    /// Where the segment with the byte at `lsn` begins.
    pub fn round_down(self, lsn: Lsn) -> Lsn {
        self.start(self.containing(lsn))
    }

    /// The part of a file name that follows the timeline.
    pub fn number_text(self, number: u64) -> String {
        format!("{:08X}{:08X}", number / self.per_4_gb(), number % self.per_4_gb())
    }

    /// The name of a complete segment.
    pub fn file_name(self, timeline: Timeline, number: u64) -> String {
        format!("{timeline:08X}{}", self.number_text(number))
    }

    /// The name of the timeline's segment with the byte at `lsn`.
    pub fn file_containing(self, timeline: Timeline, lsn: Lsn) -> String {
        self.file_name(timeline, self.containing(lsn))
    }

    /// The inverse of [`SegmentSize::parse`].
    pub fn format(self, name: SegmentName) -> String {
        self.file_name(name.timeline, name.number) + if name.is_partial { PARTIAL } else { "" }
    }

    /// `None` unless PostgreSQL could have given this name to a complete or partial segment.
    pub fn parse(self, name: &str) -> Option<SegmentName> {
        let part = |range| u64::from_str_radix(name.get(range)?, 16).ok();
        let number = part(8..16)? * self.per_4_gb() + part(16..NAME_LENGTH)?;
        let parsed =
            SegmentName { timeline: timeline_of_file(name)?, number, is_partial: name.ends_with(PARTIAL) };
        (self.format(parsed) == name).then_some(parsed)
    }

    /// The number of the complete segment with this name.
    pub fn number_of(self, name: &str) -> Option<u64> {
        self.parse(name).filter(|parsed| !parsed.is_partial).map(|parsed| parsed.number)
    }

    /// The number with which a name begins, such as that of a backup history file.
    pub fn number_in(self, name: &str) -> Option<u64> {
        self.number_of(name.get(..NAME_LENGTH)?)
    }

    fn per_4_gb(self) -> u64 {
        (1 << 32) / self.0
    }
}

/// The timeline in the name of a segment, a timeline history file or a backup history file.
pub fn timeline_of_file(name: &str) -> Option<Timeline> {
    Timeline::from_str_radix(name.get(..8)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: SegmentSize = SegmentSize::DEFAULT;

    #[test]
    fn names_are_those_of_postgresql() {
        assert_eq!(SIZE.file_containing(3, Lsn(0x2_0500_0028)), "000000030000000200000005");
        assert_eq!(SegmentSize::SMALLEST.file_containing(3, Lsn(0x2_0500_0028)), "000000030000000200000050");
        assert_eq!(SIZE.number_in("000000030000000200000005.00000028.backup"), Some(2 * 256 + 5));
        assert_eq!(SIZE.number_of("000000030000000200000005.partial"), None);
        for other in [
            "00000003.history",
            "00000003000000020000000a",
            "000000030000000200000100",
            "+00000030000000200000005",
            "ääääääääääää",
            "",
        ] {
            assert_eq!(SIZE.parse(other), None, "{other}");
        }
    }

    #[test]
    fn each_name_is_parsed_at_each_size() {
        for size in (20..=30).map(|bits| SegmentSize(1 << bits)) {
            for (lsn, is_partial) in [(0, false), (u32::MAX.into(), true), (1 << 32, false), (u64::MAX, true)]
            {
                let name = SegmentName { timeline: 0xAB, number: size.containing(Lsn(lsn)), is_partial };
                assert_eq!(size.parse(&size.format(name)), Some(name));
                assert!(SegmentSize::SMALLEST.parse(&size.format(name)).is_some());
            }
        }
    }

    #[test]
    fn an_end_at_a_boundary_belongs_to_the_previous_segment() {
        let numbers = |lsn| [SIZE.ending_at(lsn), SIZE.containing(lsn), SIZE.following(lsn)];
        assert_eq!(numbers(SIZE.start(3)), [2, 3, 3]);
        assert_eq!(numbers(Lsn(SIZE.start(3).0 + 1)), [3, 3, 4]);
    }
}

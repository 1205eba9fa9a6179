//! Which files a referee removes from the WAL that it has received. The caller executes each list in order, and may be interrupted.

use super::history::{HistoryEntry, switch_points};
use super::{Flushed, SegmentName, SegmentSize};
use crate::{Lsn, Position};

/// An operation that discards diverged WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Remove the file.
    Remove,
    /// Write zeros from this offset on, and mark the file as partial.
    ClearFrom(u64),
}

/// The operations that discard the WAL outside `history`. Nothing else may be lost, because the referee may have confirmed it.
pub fn cut(segments: &[SegmentName], history: &[HistoryEntry], size: SegmentSize) -> Vec<(SegmentName, Cut)> {
    let operation =
        |segment: &SegmentName| match switch_points(history).find(|end| end.timeline == segment.timeline) {
            Some(end) if end.lsn >= size.end(segment.number) => None,
            Some(end) if end.lsn > size.start(segment.number) => Some(Cut::ClearFrom(size.offset(end.lsn))),
            None if history.last().is_some_and(|newest| newest.timeline == segment.timeline) => None,
            _ => Some(Cut::Remove),
        };
    segments.iter().filter_map(|segment| Some((*segment, operation(segment)?))).collect()
}

/// What limits the removal of old WAL.
#[derive(Clone, Copy, Debug)]
pub struct Trim {
    /// The end of the referee's WAL. Its segment always remains, as do later segments.
    pub end: Position,
    /// How far all other members have the WAL, if that is known.
    pub slowest: Option<Flushed>,
    /// Beyond so many bytes, even WAL that another member lacks is removed.
    pub limit: u64,
}

impl Trim {
    /// The segments to remove, oldest first. `first_end` returns the first record boundary in a segment, if it has any.
    pub fn obsolete<E>(
        self,
        mut segments: Vec<SegmentName>,
        size: SegmentSize,
        mut first_end: impl FnMut(SegmentName) -> Result<Option<Lsn>, E>,
    ) -> Result<Vec<SegmentName>, E> {
        segments.sort_by_key(|segment| segment.number);
        let mut first_needed = 0;
        if let Some(Flushed { lsn: flushed, .. }) = self.slowest {
            // A member that has a part of a record fetches that record from its beginning.
            for segment in segments.iter().rev().filter(|segment| size.start(segment.number) <= flushed) {
                if first_end(*segment)?.is_some_and(|end| end <= flushed) {
                    first_needed = segment.number;
                    break;
                }
            }
        }
        let excess = (segments.len() as u64).saturating_sub(self.limit / size.bytes());
        let is_obsolete = |(index, segment): &(u64, SegmentName)| {
            segment.number < size.ending_at(self.end.lsn)
                && (*index < excess || segment.number < first_needed)
        };
        Ok((0..).zip(segments).take_while(is_obsolete).map(|(_, segment)| segment).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::Timeline;

    const SIZE: SegmentSize = SegmentSize::new(4).unwrap();
    const LENGTH: u64 = 12;

    fn segments(timeline: Timeline) -> Vec<SegmentName> {
        (0..LENGTH / 4).map(|number| SegmentName { timeline, number, is_partial: false }).collect()
    }

    #[test]
    fn a_trim_keeps_each_needed_record_whole_in_every_layout() {
        // Each bit says whether a record begins at that byte.
        for layout in (1..2_u64 << LENGTH).step_by(2) {
            let boundaries = || (0..=LENGTH).filter(|at| layout >> at & 1 == 1).map(Lsn);
            let end = Position { timeline: 1, lsn: boundaries().max().unwrap() };
            for flushed in (0..=LENGTH).map(Lsn) {
                let kept_from = |limit| {
                    let trim = Trim { end, slowest: Some(Flushed { timeline: 1, lsn: flushed }), limit };
                    let first_end = |segment: SegmentName| {
                        Ok::<_, Infallible>(boundaries().find(|at| SIZE.containing(*at) == segment.number))
                    };
                    let Ok(removed) = trim.obsolete(segments(1), SIZE, first_end);
                    assert!(segments(1).starts_with(&removed), "an interruption would leave a gap");
                    removed.len() as u64
                };
                let needed = boundaries().rfind(|at| *at <= flushed && at.0 < LENGTH).unwrap();
                assert_eq!(kept_from(LENGTH), SIZE.containing(needed).min(SIZE.ending_at(end.lsn)));
                assert_eq!(kept_from(0), SIZE.ending_at(end.lsn));
            }
        }
    }

    #[test]
    fn a_cut_discards_exactly_the_bytes_outside_the_history() {
        let all = [1, 2, 3, 4].map(segments).concat();
        for (first, second) in
            (0..=LENGTH).flat_map(|first| (first..=LENGTH).map(move |second| (first, second)))
        {
            let history = [(1, 0), (3, first), (4, second)]
                .map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) });
            let operations = cut(&all, &history, SIZE);
            for segment in &all {
                let kept = match operations.iter().find(|(name, _)| name == segment) {
                    None => SIZE.bytes(),
                    Some((_, Cut::Remove)) => 0,
                    Some((_, Cut::ClearFrom(offset))) => *offset,
                };
                let end = [first, 0, second, LENGTH][segment.timeline as usize - 1];
                assert_eq!(kept, end.saturating_sub(SIZE.start(segment.number).0).min(SIZE.bytes()));
            }
        }
    }
}

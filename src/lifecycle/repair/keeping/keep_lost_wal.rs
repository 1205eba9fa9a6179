//! Keeps a copy of the WAL that only this node has, before a rewind or a re-clone discards it (`biha.keep_lost_wal`).
//!
//! It runs in an exiting postmaster: there is no shared memory, and no ERROR may be raised. The files are copied, not
//! linked: pg_rewind truncates those that the source has as well, and PostgreSQL recycles the others.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use biha_core::wal::SegmentSize;
use biha_core::{Diagnostic, HistoryEntry, Position, Timeline, failure};
use biha_io::files;
use pgrx::PgLogLevel;

use super::lost_commits;
use crate::files::{create_private_directory, free_bytes, space, sync_directory, sync_parent, with_suffix};
use crate::lifecycle::messages::{log, report, warn_could_not};
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::pg::progress::Scan;
use crate::pg::xlog;
use crate::settings::guc;
use crate::wal::lost::{self, Set};
use crate::wal::{self, history};

/// The greatest number of sets that are kept at a time.
const MAX_SETS: usize = 5;

/// An operator has stopped the server meanwhile.
pub struct Stopped;

/// `biha.keep_lost_wal` in bytes.
fn limit() -> u64 {
    u64::try_from(guc::KEEP_LOST_WAL.get()).unwrap_or(0) << 20
}

/// Keeps the WAL after `fork` up to its end on this timeline, and records its commits. `what` is about to discard it: "the
/// rewind". WAL that cannot be kept stops nothing.
pub fn keep_before(
    what: &str,
    data: &Path,
    timeline: Timeline,
    fork: Position,
) -> Result<Option<Kept>, Stopped> {
    let kept = if limit() > 0 { keep(what, data, timeline, fork)? } else { None };
    lost_commits::record(timeline, fork, kept.is_some());
    Ok(kept)
}

/// To be called if the repair has discarded nothing.
pub fn remove_unneeded(kept: Option<&Kept>) {
    if let Some(Err(error)) = kept.map(Kept::remove) {
        warn_could_not("remove the saved WAL", &error);
    }
}

fn keep(what: &str, data: &Path, timeline: Timeline, fork: Position) -> Result<Option<Kept>, Stopped> {
    let keeper = Keeper { data, segment_size: xlog::segment_size(), limit: limit() };
    let own = history::read_in(&data.join(wal::DIR), timeline).map_err(Diagnostic::of);
    match own.and_then(|own| keeper.copy_after(&own, fork)) {
        Ok(kept) => {
            for path in kept.removed() {
                log(&format!("removed the oldest saved WAL, \"{}\"", path.display()), None);
            }
            log(&kept.text(), Some("SELECT * FROM biha.lost_transactions() lists what was lost."));
            Ok(Some(kept))
        }
        Err(_) if operator_stop_came() => Err(Stopped),
        Err(text) => {
            let text =
                format!("could not save the WAL that only this node has, which {what} discards: {text}");
            report(PgLogLevel::WARNING, text, None);
            Ok(None)
        }
    }
}

/// Copies WAL of one data directory into a new set.
pub struct Keeper<'a> {
    /// The data directory.
    pub data: &'a Path,
    pub segment_size: SegmentSize,
    /// Most bytes that all sets may have together.
    pub limit: u64,
}

/// The new set.
#[derive(Debug)]
pub struct Kept {
    set: Set,
    /// Names of the first and last segment.
    segments: (String, String),
    bytes: u64,
    /// Older sets that were removed to free disk space.
    removed: Vec<PathBuf>,
    /// An interrupted repair has made the set, and has discarded a part of its WAL.
    is_only_copy: bool,
}

impl Kept {
    pub fn directory(&self) -> &Path {
        &self.set.path
    }

    /// Describes the set, for the log.
    pub fn text(&self) -> String {
        let (first, last) = &self.segments;
        format!(
            "saved the WAL that only this node has, from {} on timeline {}, in \"{}\": segments {first} to {last}, {} bytes",
            self.set.fork,
            self.set.timeline,
            self.set.path.display(),
            self.bytes,
        )
    }

    /// Older sets that were removed to free disk space.
    pub fn removed(&self) -> &[PathBuf] {
        &self.removed
    }

    /// Says what is missing if the rewind has gone back further than to the fork from which WAL was kept. That happens
    /// if the source has got another history since the fork was looked for.
    pub fn gap(&self, rewound_to: Position) -> Option<String> {
        let is_earlier = rewound_to.lsn < self.set.fork;
        is_earlier.then(|| format!("the WAL from {} to {} was not saved", rewound_to.lsn, self.set.fork))
    }

    /// Removes the set again if its WAL is still in pg_wal. To be called if this repair has discarded nothing.
    pub fn remove(&self) -> io::Result<()> {
        if self.is_only_copy { Ok(()) } else { files::remove_tree(&self.set.path) }
    }
}

impl Keeper<'_> {
    /// Copies, durably, the WAL after `fork` up to its end on the last timeline of `own`, this node's history. After an
    /// error nothing new is left.
    pub fn copy_after(&self, own: &[HistoryEntry], fork: Position) -> Result<Kept, Diagnostic> {
        let timeline = own.last().map_or(fork.timeline, |last| last.timeline);
        if !history::contains(own, fork) {
            return Err(failure!("the history of timeline {timeline} does not contain {fork}"));
        }
        let segments = self.segments(&self.data.join(wal::DIR), own, fork);
        let (Some(first), Some(last)) = (segments.first().cloned(), segments.last().cloned()) else {
            return Err(failure!("the WAL after {fork} is not in pg_wal any more"));
        };
        let mut files = segments.clone();
        files.extend(own.iter().map(|entry| history::file_name(entry.timeline)));
        files.retain(|name| self.wal_file(name).exists());
        let directory = lost::directory_for_new(self.data);
        let set = Set::new(&directory, timeline, fork.lsn);
        if let Some(kept) = self.find_longer_copy(&set, &self.segments(&set.path, own, fork), &segments) {
            return Ok(kept);
        }
        let text = |error: io::Error| error.to_string();
        let bytes =
            files.iter().map(|name| Ok(self.wal_file(name).metadata()?.len())).sum::<io::Result<u64>>();
        let bytes = bytes.map_err(text)?;
        if bytes > self.limit {
            return Err(failure!("it has {bytes} bytes, more than biha.keep_lost_wal allows"));
        }
        let removed = self.free_disk_space(&directory, &set, bytes)?;
        self.copy(&directory, &set, &files).map_err(text)?;
        Ok(Kept { set, segments: (first, last), bytes, removed, is_only_copy: false })
    }

    /// Returns the existing set, whose segments are `saved`, if those in pg_wal are only what an interrupted trimming has left of them.
    fn find_longer_copy(&self, set: &Set, saved: &[String], in_pg_wal: &[String]) -> Option<Kept> {
        let mut is_longer = !saved.strip_prefix(in_pg_wal)?.is_empty();
        for name in in_pg_wal {
            match compare(&self.wal_file(name), &set.path.join(name)).ok()? {
                Segment::Same => {}
                Segment::PartlyZeroed => is_longer = true,
                Segment::Different => return None,
            }
        }
        let (segments, bytes) = ((saved.first()?.clone(), saved.last()?.clone()), set.bytes().ok()?);
        is_longer.then(|| Kept { set: set.clone(), segments, bytes, removed: Vec::new(), is_only_copy: true })
    }

    fn wal_file(&self, name: &str) -> PathBuf {
        self.data.join(wal::DIR).join(name)
    }

    /// Names of a directory's segments from the fork to the end, in order.
    fn segments(&self, directory: &Path, own: &[HistoryEntry], fork: Position) -> Vec<String> {
        let size = self.segment_size;
        (size.containing(fork.lsn)..)
            .map_while(|number| {
                let name = history::file_of(own, number, size)?;
                let header = biha_io::segment_file::header_at(&directory.join(&name), size.start(number));
                matches!(header, Ok(Some(_))).then_some(name)
            })
            .collect()
    }

    /// Removes what earlier attempts have left, and as many of the oldest sets as the new one needs. They stay if there
    /// would be too little disk space without them, too. Returns the sets that were removed.
    fn free_disk_space(&self, directory: &Path, new: &Set, bytes: u64) -> Result<Vec<PathBuf>, Diagnostic> {
        let text = |error: io::Error| error.to_string();
        for leftover in [new.path.clone(), unfinished(new)] {
            if leftover.exists() {
                files::remove_tree(&leftover).map_err(text)?;
            }
        }
        let sets = lost::all(self.data).map_err(text)?;
        let sizes: io::Result<Vec<u64>> = sets.iter().map(Set::bytes).collect();
        let sizes = sizes.map_err(text)?;
        let (oldest, _) = sizes.split_at(surplus(&sizes, bytes, self.limit));
        let is_on_same_disk = |(set, _): &(&Set, &u64)| set.path.starts_with(directory);
        let freed = sets.iter().zip(oldest).filter(is_on_same_disk).map(|(_, size)| size).sum();
        self.check_space(directory, bytes, freed)?;
        let removed: Vec<PathBuf> = sets.into_iter().take(oldest.len()).map(|old| old.path).collect();
        removed.iter().try_for_each(|set| files::remove_tree(set)).map_err(text)?;
        Ok(removed)
    }

    /// Fails if pg_rewind could run out of disk space because of the new set. It copies the source's pg_wal before it removes
    /// this node's, and the source's may be as large.
    fn check_space(&self, directory: &Path, bytes: u64, freed: u64) -> Result<(), Diagnostic> {
        let measured = lost::bytes_in(&self.data.join(wal::DIR)).and_then(|wal| {
            let parent = directory.parent().unwrap_or(self.data);
            space::make_room(parent, (bytes + wal).saturating_sub(freed), "the discarded WAL", |line| {
                log(&line, None)
            })?;
            let free = free_bytes(parent)?;
            Ok((wal, free.saturating_add(freed)))
        });
        match measured {
            Ok((wal, free)) if free < bytes.saturating_add(wal) => {
                Err(failure!("it has {bytes} bytes, the rewind may need {wal}, and {free} are free for it"))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(Diagnostic::of(error)),
        }
    }

    /// Copies the files into a directory with another name, which then becomes the set: so no set is ever incomplete.
    fn copy(&self, directory: &Path, set: &Set, files: &[String]) -> io::Result<()> {
        let unfinished = unfinished(set);
        let done = self
            .copy_files(directory, &unfinished, files)
            .and_then(|()| fs::rename(&unfinished, &set.path))
            .and_then(|()| sync_directory(directory));
        if done.is_err() {
            // The first error is the one to report. What cannot be removed now, the next attempt removes.
            let _ = files::remove_tree(&unfinished);
        }
        done
    }

    fn copy_files(&self, directory: &Path, unfinished: &Path, files: &[String]) -> io::Result<()> {
        if !directory.exists() {
            create_private_directory(directory)?;
            sync_parent(directory)?;
        }
        create_private_directory(unfinished)?;
        let mut scan = Scan::new("keeping the discarded WAL", "files");
        for name in files {
            if operator_stop_came() {
                return Err(io::Error::other("the server is being stopped"));
            }
            let to = unfinished.join(name);
            fs::copy(self.wal_file(name), &to)?;
            File::open(to)?.sync_all()?;
            scan.advance();
        }
        sync_directory(unfinished)
    }
}

/// How a segment in pg_wal relates to its saved copy.
enum Segment {
    Same,
    /// It differs only where it has zeros.
    PartlyZeroed,
    Different,
}

fn compare(segment: &Path, copy: &Path) -> io::Result<Segment> {
    let (mut segment, mut copy) = (BufReader::new(File::open(segment)?), File::open(copy)?);
    let (mut saved, mut result) = (Vec::new(), Segment::Same);
    loop {
        let current = segment.fill_buf()?;
        if current.is_empty() {
            return Ok(result);
        }
        saved.resize(current.len(), 0);
        copy.read_exact(&mut saved)?;
        if current != saved {
            if current.iter().zip(&saved).any(|(current, saved)| current != saved && *current != 0) {
                return Ok(Segment::Different);
            }
            result = Segment::PartlyZeroed;
        }
        segment.consume(saved.len());
    }
}

/// Where the files of a set are until all have been copied.
fn unfinished(set: &Set) -> PathBuf {
    with_suffix(&set.path, ".partial")
}

/// How many of the oldest sets must go, so that together with a new one neither `limit` bytes nor [`MAX_SETS`] are
/// exceeded.
fn surplus(sizes: &[u64], new: u64, limit: u64) -> usize {
    let fits = |kept: &[u64]| kept.len() < MAX_SETS && kept.iter().sum::<u64>().saturating_add(new) <= limit;
    (0..sizes.len()).find(|gone| fits(&sizes[*gone..])).unwrap_or(sizes.len())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::FileExt;

    use biha_core::Lsn;

    use super::*;

    /// PostgreSQL allows none smaller.
    const SEGMENT: u64 = 1 << 20;

    struct Node(tempfile::TempDir);

    impl Node {
        /// On timeline 1 until 2.5 segments, then on 3 until 4.5, then on 6. Segment 7 was recycled.
        fn new() -> Self {
            let node = Node(tempfile::tempdir().unwrap());
            fs::create_dir_all(node.data().join("pg_wal")).unwrap();
            for (timeline, number, holds) in [
                (1, 1, 1),
                (1, 2, 2),
                (3, 2, 2),
                (3, 3, 3),
                (3, 4, 4),
                (6, 4, 4),
                (6, 5, 5),
                (6, 6, 6),
                (6, 7, 0),
            ] {
                node.segment(timeline, number, holds);
            }
            for name in ["00000003.history", "00000005.history", "00000006.history"] {
                fs::write(node.data().join("pg_wal").join(name), name).unwrap();
            }
            node
        }

        fn segment(&self, timeline: u32, number: u64, holds: u64) {
            let mut content = vec![0; usize::try_from(SEGMENT).unwrap()];
            content[8..16].copy_from_slice(&(holds * SEGMENT).to_ne_bytes());
            fs::write(self.data().join(format!("pg_wal/{timeline:08X}{:08X}{number:08X}", 0)), content)
                .unwrap();
        }

        fn data(&self) -> PathBuf {
            self.0.path().join("data")
        }

        fn own() -> Vec<HistoryEntry> {
            [(1, 0), (3, 5 * SEGMENT / 2), (6, 9 * SEGMENT / 2)]
                .map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) })
                .to_vec()
        }

        fn keep(&self, fork: Position, limit: u64) -> Result<Kept, Diagnostic> {
            Keeper { data: &self.data(), segment_size: SegmentSize::SMALLEST, limit }
                .copy_after(&Self::own(), fork)
        }

        fn sets(&self) -> Vec<Set> {
            lost::all(&self.data()).unwrap()
        }
    }

    fn at(timeline: u32, lsn: u64) -> Position {
        Position { timeline, lsn: Lsn(lsn) }
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn from_the_fork_to_the_end_and_the_histories() {
        let node = Node::new();
        let kept = node.keep(at(3, 7 * SEGMENT / 2), u64::MAX).unwrap();
        let [set] = &node.sets()[..] else { panic!("not one set") };
        assert_eq!(
            names(&set.path),
            [
                "00000003.history",
                "000000030000000000000003",
                "00000006.history",
                "000000060000000000000004",
                "000000060000000000000005",
                "000000060000000000000006",
            ]
        );
        assert_eq!((set.timeline, set.fork), (6, Lsn(7 * SEGMENT / 2)));
        assert_eq!(kept.bytes, 4 * SEGMENT + 32);
        assert!(
            kept.text().contains("000000030000000000000003 to 000000060000000000000006"),
            "{}",
            kept.text()
        );
        kept.remove().unwrap();
        assert_eq!(node.sets(), []);
    }

    #[test]
    fn a_fork_that_is_not_on_the_own_history_is_refused() {
        let node = Node::new();
        assert!(
            node.keep(at(3, 9 * SEGMENT / 2 + 1), u64::MAX).unwrap_err().message.contains("does not contain")
        );
        assert!(node.keep(at(6, 20 * SEGMENT), u64::MAX).unwrap_err().message.contains("not in pg_wal"));
        assert_eq!(node.sets(), []);
    }

    #[test]
    fn what_is_larger_than_the_limit_is_not_kept_and_nothing_gives_way() {
        let node = Node::new();
        node.keep(at(6, 6 * SEGMENT), u64::MAX).unwrap();
        let before = node.sets();
        assert!(
            node.keep(at(6, 5 * SEGMENT), 2 * SEGMENT).unwrap_err().message.contains("biha.keep_lost_wal")
        );
        assert_eq!(node.sets(), before);
    }

    #[test]
    fn the_oldest_give_way() {
        let node = Node::new();
        let oldest = node.keep(at(3, 4 * SEGMENT), u64::MAX).unwrap();
        node.keep(at(6, 5 * SEGMENT), u64::MAX).unwrap();
        let kept = node.keep(at(6, 6 * SEGMENT), 4 * SEGMENT).unwrap();
        assert_eq!(kept.removed(), [oldest.set.path]);
        assert_eq!(node.sets().iter().map(|set| set.fork.0 / SEGMENT).collect::<Vec<_>>(), [5, 6]);
    }

    #[test]
    fn a_second_attempt_replaces_the_first_and_what_was_not_finished() {
        let node = Node::new();
        let kept = node.keep(at(6, 6 * SEGMENT), u64::MAX).unwrap();
        fs::write(kept.set.path.join("stale"), "").unwrap();
        fs::create_dir(unfinished(&kept.set)).unwrap();
        node.keep(at(6, 6 * SEGMENT), SEGMENT + 100).unwrap();
        assert_eq!(names(&lost::directory_for_new(&node.data())).len(), 1);
        assert!(!names(&kept.set.path).contains(&"stale".to_string()));
    }

    #[test]
    fn a_set_outlives_the_removal_of_its_last_segment_and_a_failed_rewind() {
        let node = Node::new();
        let first = node.keep(at(6, 5 * SEGMENT), u64::MAX).unwrap();
        fs::remove_file(node.data().join("pg_wal").join(&first.segments.1)).unwrap();
        let second = node.keep(at(6, 5 * SEGMENT), u64::MAX).unwrap();
        assert_eq!(second.text(), first.text());
        second.remove().unwrap();
        assert!(names(&first.set.path).contains(&first.segments.1));
    }

    #[test]
    fn a_set_is_replaced_by_other_wal_but_not_by_zeros() {
        let (node, name) = (Node::new(), "000000060000000000000006");
        let segment = File::options().write(true).open(node.data().join("pg_wal").join(name)).unwrap();
        let saved = [0, 1, 0, 2].map(|byte| {
            segment.write_all_at(&[byte], SEGMENT - 1).unwrap();
            let kept = node.keep(at(6, 6 * SEGMENT), u64::MAX).unwrap();
            fs::read(kept.set.path.join(name)).unwrap().pop().unwrap()
        });
        assert_eq!(saved, [0, 1, 1, 2]);
    }

    #[test]
    fn a_rewind_to_an_earlier_fork_leaves_a_gap() {
        let kept = Node::new().keep(at(6, 6 * SEGMENT), u64::MAX).unwrap();
        assert_eq!(kept.gap(at(6, 6 * SEGMENT)), None);
        let text = kept.gap(at(6, 5 * SEGMENT)).unwrap();
        assert_eq!(text, "the WAL from 0/500000 to 0/600000 was not saved");
    }

    #[test]
    fn no_more_than_the_limits() {
        assert_eq!(surplus(&[], 10, 10), 0);
        assert_eq!(surplus(&[3, 3, 3], 1, 10), 0);
        assert_eq!(surplus(&[3, 3, 3], 2, 10), 1);
        assert_eq!(surplus(&[3, 3, 3], 10, 10), 3);
        assert_eq!(surplus(&[1; 4], 1, 100), 0);
        assert_eq!(surplus(&[1; 5], 1, 100), 1);
    }
}

//! The events that `biha.history()` shows, in a file to which they are appended. It is shortened when it is
//! opened.
//!
//! The file begins with `BIHAHIST` and a format version (2 bytes, little-endian). Each record is its length
//! (4 bytes), the crc32c of its body (4 bytes), and the body. An incomplete end, as a crash leaves it, is
//! dropped.
//!
//! Recording an event must never wait for a disk that hangs. So [`History`] is in memory only, and
//! [`HistoryFile`] belongs to a thread that may wait.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use biha_core::{EventRecord, Incarnation, NodeId, private_text, wire};
use parking_lot::{Condvar, Mutex};

use crate::durable_write;

/// So many of the newest records are kept when there are too many.
const KEPT_RECORDS: usize = 1000;
/// With more records than this there are too many, in memory as well as in the file when it is opened.
const MAX_RECORDS: usize = 2000;
/// After a write error the next attempt is made after this time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A file that several processes append to is shortened when it has grown to this length.
const SHARED_LENGTH: u64 = 1 << 20;

const HEADER: [u8; 10] = *b"BIHAHIST\x01\0";

type EventId = (NodeId, Incarnation, u32);

/// The events in the order in which this node learned of them.
#[derive(Debug)]
pub struct History {
    records: VecDeque<EventRecord>,
    ids: BTreeSet<EventId>,
    queue: Arc<Queue>,
}

/// The file to which the events are written. Writing may wait for the disk.
#[derive(Debug)]
pub struct HistoryFile {
    file: File,
    /// Length of the part of the file that was written completely.
    valid_length: u64,
    queue: Arc<Queue>,
}

/// The records that are not in the file yet.
#[derive(Debug, Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    records: VecDeque<Vec<u8>>,
    /// A record has been taken from the queue and is being written.
    writing: bool,
    failing: bool,
    failure: Option<io::Error>,
}

impl Queue {
    /// Waits for the next record to be written.
    fn next(&self) -> Vec<u8> {
        let mut waiting = self.waiting.lock();
        loop {
            if let Some(bytes) = waiting.records.pop_front() {
                waiting.writing = true;
                return bytes;
            }
            self.changed.wait(&mut waiting);
        }
    }

    /// Takes the result of writing a record. If it failed, the record is put back, unless too many are
    /// waiting.
    fn done(&self, bytes: Vec<u8>, result: io::Result<()>) {
        let mut waiting = self.waiting.lock();
        waiting.writing = false;
        let failed = result.is_err();
        if let Err(error) = result {
            if !waiting.failing {
                waiting.failure = Some(error);
            }
            if waiting.records.len() < MAX_RECORDS {
                waiting.records.push_front(bytes);
            }
        }
        waiting.failing = failed;
        self.changed.notify_all();
    }
}

impl History {
    /// Opens the file, or makes it. Records that cannot be read are dropped, since no decision depends on
    /// them.
    pub fn open(path: &Path) -> io::Result<(History, HistoryFile)> {
        let content = match fs::read(path) {
            Ok(content) => content,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };
        let (mut records, valid_length) = parse(&content);
        let mut had_private_text = false;
        for record in &mut records {
            had_private_text |= private_text::remove_from_event(&mut record.event.cause);
        }
        let mut history = History {
            ids: records.iter().map(event_id).collect(),
            records: records.into(),
            queue: Arc::default(),
        };
        if history.drop_oldest() || had_private_text {
            let mut kept = HEADER.to_vec();
            for record in &history.records {
                kept.extend(encode(record)?);
            }
            durable_write(path, &kept)?;
        } else if content.len() > valid_length || valid_length == 0 {
            durable_write(path, if valid_length == 0 { &HEADER } else { &content[..valid_length] })?;
        }
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        file.sync_data()?;
        let valid_length = file.metadata()?.len();
        let queue = history.queue.clone();
        Ok((history, HistoryFile { file, valid_length, queue }))
    }

    /// Reads the events of another process's file. Nothing is repaired, so that process may continue to write.
    pub fn read(path: &Path) -> io::Result<Vec<EventRecord>> {
        match fs::read(path) {
            Ok(content) => Ok(parse(&content).0),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(e) => Err(e),
        }
    }

    /// Adds an event to a file that several processes write, each event with one write. Such a file is never kept
    /// open.
    pub fn append_to_shared(path: &Path, record: &EventRecord) -> io::Result<()> {
        if fs::metadata(path).map_or(true, |file| file.len() > SHARED_LENGTH) {
            History::open(path)?;
        }
        OpenOptions::new().append(true).open(path)?.write_all(&encode(record)?)
    }

    /// The events that are kept, oldest first.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = &EventRecord> + ExactSizeIterator {
        self.records.iter()
    }

    /// Records an event, which is written to the file later. Returns false if it was known already.
    pub fn append(&mut self, mut record: EventRecord) -> io::Result<bool> {
        if self.ids.contains(&event_id(&record)) {
            return Ok(false);
        }
        private_text::remove_from_event(&mut record.event.cause);
        let bytes = encode(&record)?;
        self.ids.insert(event_id(&record));
        self.records.push_back(record);
        self.drop_oldest();
        let mut waiting = self.queue.waiting.lock();
        if waiting.records.len() >= MAX_RECORDS {
            waiting.records.pop_front();
        }
        waiting.records.push_back(bytes);
        self.queue.changed.notify_all();
        Ok(true)
    }

    /// Waits until all events are in the file, for at most `limit`. Returns whether they are.
    pub fn written(&self, limit: Duration) -> bool {
        let unfinished = |waiting: &mut Waiting| waiting.writing || !waiting.records.is_empty();
        let mut waiting = self.queue.waiting.lock();
        self.queue.changed.wait_while_for(&mut waiting, unfinished, limit);
        !unfinished(&mut waiting)
    }

    /// The reason why the file could not be written. It is returned once, until writing has worked again.
    pub fn failure(&self) -> Option<io::Error> {
        self.queue.waiting.lock().failure.take()
    }

    fn drop_oldest(&mut self) -> bool {
        if self.records.len() <= MAX_RECORDS {
            return false;
        }
        while self.records.len() > KEPT_RECORDS {
            if let Some(record) = self.records.pop_front() {
                self.ids.remove(&event_id(&record));
            }
        }
        true
    }
}

impl HistoryFile {
    /// Writes all events that are recorded from now on, and repeats what the disk refuses. Never returns.
    pub fn write_for_ever(mut self) {
        loop {
            if !self.write_next() {
                std::thread::sleep(RETRY_PAUSE);
            }
        }
    }

    /// Waits for the next event and writes it. Returns false if that failed.
    pub fn write_next(&mut self) -> bool {
        let bytes = self.queue.next();
        let result = self.write(&bytes);
        let well = result.is_ok();
        self.queue.done(bytes, result);
        well
    }

    /// First cuts off what a failed attempt has left. Behind it no record could be read.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.file.metadata()?.len() != self.valid_length {
            self.file.set_len(self.valid_length)?;
        }
        self.file.write_all(bytes)?;
        self.valid_length += bytes.len() as u64;
        Ok(())
    }
}

fn event_id(record: &EventRecord) -> EventId {
    (record.node, record.incarnation, record.seq)
}

fn encode(record: &EventRecord) -> io::Result<Vec<u8>> {
    let body = wire::pack(record).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(8 + body.len());
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

/// The records in `content` without repetitions, and the length of the part that could be read.
fn parse(content: &[u8]) -> (Vec<EventRecord>, usize) {
    let (mut records, mut ids) = (Vec::new(), BTreeSet::new());
    let Some(mut rest) = content.strip_prefix(&HEADER) else { return (records, 0) };
    while let Some((record, after)) = next_record(rest) {
        if ids.insert(event_id(&record)) {
            records.push(record);
        }
        rest = after;
    }
    (records, content.len() - rest.len())
}

fn next_record(bytes: &[u8]) -> Option<(EventRecord, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let intact = crc32c::crc32c(body) == u32::from_le_bytes(*crc);
    if !intact {
        return None;
    }
    Some((wire::unpack(body).ok()?, rest))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use biha_core::{Event, EventKind, Term};

    use super::*;

    fn record(seq: u32) -> EventRecord {
        EventRecord {
            node: NodeId(1),
            incarnation: Incarnation(1),
            seq,
            at: 1_700_000_000_000_000 + i64::from(seq),
            event: Event {
                kind: EventKind::Started,
                term: Term(1),
                leader: None,
                position: None,
                cause: "because".to_owned(),
                steps: Vec::new(),
            },
        }
    }

    fn seqs(history: &History) -> Vec<u32> {
        history.records().map(|r| r.seq).collect()
    }

    fn opened(path: &Path) -> History {
        History::open(path).unwrap().0
    }

    #[test]
    fn events_outlive_the_process_and_are_kept_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        let (mut history, mut file) = History::open(&path).unwrap();
        assert!(history.append(record(1)).unwrap());
        assert!(history.append(record(2)).unwrap());
        assert!(!history.append(record(1)).unwrap(), "known already");
        assert!(file.write_next() && file.write_next());
        let (mut history, mut file) = History::open(&path).unwrap();
        assert_eq!(seqs(&history), [1, 2]);
        assert!(!history.append(record(2)).unwrap(), "known from the file");
        assert!(history.append(record(3)).unwrap());
        assert!(file.write_next());
        assert_eq!(seqs(&opened(&path)), [1, 2, 3]);
    }

    #[test]
    fn every_torn_end_is_dropped_and_the_file_goes_on() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        let (mut history, mut file) = History::open(&path).unwrap();
        for seq in 1..=3 {
            history.append(record(seq)).unwrap();
            assert!(file.write_next());
        }
        let whole = fs::read(&path).unwrap();
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut history, mut file) = History::open(&path).unwrap();
            let kept = seqs(&history);
            assert!(kept == [1, 2, 3][..kept.len()] && kept.len() < 3, "cut at {cut}: {kept:?}");
            history.append(record(9)).unwrap();
            assert!(file.write_next());
            let again = opened(&path);
            assert_eq!(seqs(&again).last(), Some(&9), "cut at {cut}");
            assert_eq!(again.records().len(), kept.len() + 1, "cut at {cut}");
        }
    }

    #[test]
    fn what_a_failed_write_has_left_is_cut_off() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        let (mut history, mut file) = History::open(&path).unwrap();
        history.append(record(1)).unwrap();
        assert!(file.write_next());
        file.file.write_all(&[7; 5]).unwrap();
        history.append(record(2)).unwrap();
        assert!(file.write_next());
        assert_eq!(seqs(&opened(&path)), [1, 2]);
    }

    #[test]
    fn nobody_waits_for_a_disk_that_takes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        let (mut history, mut file) = History::open(&path).unwrap();
        let well = std::mem::replace(&mut file.file, File::open(&path).unwrap());
        for seq in 0..=MAX_RECORDS as u32 {
            history.append(record(seq)).unwrap();
        }
        assert!(!history.written(Duration::from_millis(1)));
        assert!(!file.write_next() && !file.write_next());
        assert!(history.failure().is_some());
        assert!(history.failure().is_none(), "told once");
        file.file = well;
        for _ in 0..MAX_RECORDS {
            assert!(file.write_next());
        }
        assert!(history.written(Duration::ZERO));
        assert_eq!(
            seqs(&opened(&path)),
            (1..=MAX_RECORDS as u32).collect::<Vec<_>>(),
            "the oldest is dropped"
        );
    }

    #[test]
    fn the_newest_thousand_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        let (mut history, mut file) = History::open(&path).unwrap();
        for seq in 0..2000 {
            history.append(record(seq)).unwrap();
            assert!(file.write_next());
        }
        assert_eq!(history.records().len(), 2000);
        history.append(record(2000)).unwrap();
        assert!(file.write_next());
        assert_eq!(seqs(&history), (1001..=2000).collect::<Vec<_>>());
        assert_eq!(parse(&fs::read(&path).unwrap()).0.len(), 2001, "appending does not rewrite the file");
        assert_eq!(seqs(&opened(&path)), (1001..=2000).collect::<Vec<_>>());
        assert_eq!(parse(&fs::read(&path).unwrap()).0.len(), 1000);
    }

    #[test]
    fn a_file_of_another_kind_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("biha.history");
        fs::write(&path, b"something else").unwrap();
        assert_eq!(opened(&path).records().len(), 0);
    }
}

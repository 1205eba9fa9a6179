//! What pg_waldump shows of the WAL: which transactions were lost, and which blocks they have changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use biha_core::Lsn;

use super::row_history::{RelationFile, RowHistory, RowLocation, Xid};
use crate::conf::STANDBY_LIMITS;
use crate::host::tools::Tools;
use crate::outcome::{Advice, failed, refused};
use crate::wal::dump::{DumpEnd, WalDump};

#[derive(Clone, Copy, Debug)]
pub struct Checkpoint {
    pub location: Lsn,
    pub redo: Lsn,
    next_xid: u32,
}

/// One line of pg_waldump.
struct Record<'a> {
    manager: &'a str,
    xid: u32,
    lsn: Lsn,
    kind: &'a str,
    /// The description after the kind.
    text: &'a str,
}

impl<'a> Record<'a> {
    fn parse(line: &'a str) -> Option<Record<'a>> {
        let (head, description) = line.split_once(", desc: ")?;
        let (kind, text) = description.split_once(' ').unwrap_or((description, ""));
        let (manager, kind) = (word_after(head, "rmgr:")?, kind.trim_end_matches("+INIT"));
        Some(Record {
            manager,
            xid: word_after(head, "tx:")?.parse().ok()?,
            lsn: word_after(head, "lsn:")?.parse().ok()?,
            kind,
            text,
        })
    }

    fn checkpoint(&self) -> Option<Checkpoint> {
        matches!((self.manager, self.kind), ("XLOG", "CHECKPOINT_ONLINE" | "CHECKPOINT_SHUTDOWN"))
            .then_some(())?;
        let next_xid = word_after(self.text, "; xid")?.rsplit(':').next()?.parse().ok()?;
        Some(Checkpoint { location: self.lsn, redo: word_after(self.text, "redo")?.parse().ok()?, next_xid })
    }

    /// The items of a list in a commit record.
    fn list(&self, label: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.text.split("; ").find_map(|part| part.strip_prefix(label)).unwrap_or_default().split_whitespace()
    }

    /// The offsets of row versions, of which an update names the old one first.
    fn offsets(&self) -> Vec<u16> {
        let words: Vec<&str> =
            self.text.split([' ', ',', ';', ':']).filter(|word| !word.is_empty()).collect();
        words
            .windows(2)
            .filter(|pair| pair[0].ends_with("off"))
            .filter_map(|pair| pair[1].parse().ok())
            .collect()
    }

    fn blocks(&self) -> impl Iterator<Item = (RelationFile, u32)> {
        let references = self
            .text
            .split("blkref #")
            .skip(1)
            .filter(|reference| word_after(reference, "fork").is_none_or(|fork| fork == "main"));
        references.filter_map(|reference| {
            Some((file(word_after(reference, "rel")?)?, word_after(reference, "blk")?.parse().ok()?))
        })
    }
}

fn word_after<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.split_once(label)?.1.trim_start().split([' ', ',', ';']).next()
}

/// Both a path and the form tablespace/database/number end with the same two numbers.
fn file(name: &str) -> Option<RelationFile> {
    let mut numbers = name.rsplit('/').map(str::parse);
    Some(RelationFile { number: numbers.next()?.ok()?, database: numbers.next()?.ok()? })
}

/// The segments of one history, all under the names of timeline 1, because pg_waldump follows no change of timeline.
pub struct Wal {
    pub tools: Tools,
    pub directory: PathBuf,
}

impl Wal {
    /// Visits the records up to the first invalid record, at which pg_waldump always fails.
    fn scan(&self, from: Lsn, mut visit: impl FnMut(&Record<'_>)) -> Result<()> {
        self.dump(from).list(|line| Record::parse(line).iter().for_each(&mut visit))?;
        Ok(())
    }

    /// Where a recovery from the checkpoint at this position begins.
    pub fn redo_of(&self, checkpoint: Lsn) -> Result<Lsn> {
        const MISSING: &str = "the backup's checkpoint is not in the WAL";
        let mut found = None;
        let end = self.dump(checkpoint).first_record_only().list(|line| {
            found = found.or(Record::parse(line).and_then(|record| record.checkpoint()));
        })?;
        if let DumpEnd::InvalidRecord(record) = end {
            bail!("{MISSING}: {}", record.message);
        }
        Ok(found.context(MISSING)?.redo)
    }

    fn dump(&self, from: Lsn) -> WalDump {
        WalDump::new(&self.tools, &self.directory, from)
    }

    /// The last checkpoint in this range.
    pub fn last_checkpoint(&self, from: Lsn, fork: Lsn) -> Result<Option<Checkpoint>> {
        let mut last = None;
        self.scan(from, |record| {
            last = record.checkpoint().filter(|found| found.location < fork && found.redo >= from).or(last)
        })?;
        Ok(last)
    }
}

#[derive(Debug, Default)]
pub struct Records {
    /// The commit and prepare records after the fork.
    pub commits: u64,
    /// The transactions and subtransactions that those records commit, each with its top-level transaction.
    pub committed: HashMap<u32, Xid>,
    /// The transactions that were prepared after the fork, and have not ended.
    pub prepared: Vec<u32>,
    /// The transactions of which only COMMIT PREPARED is lost.
    pub prepared_before_fork: Vec<Xid>,
    pub history: RowHistory,
    /// The sequences that were advanced after the fork.
    pub sequences: BTreeSet<RelationFile>,
    /// The blocks in which the lost transactions have changed rows.
    pub blocks: BTreeMap<RelationFile, BTreeSet<u32>>,
    /// The files that the lost transactions have dropped or replaced.
    pub removed: BTreeSet<RelationFile>,
    /// The files in which old row versions were removed or frozen after the fork, in blocks that the earlier WAL does not restore.
    pub vacuumed: BTreeSet<RelationFile>,
    /// A lost transaction is older than the available WAL, or a record was not understood. So any row may have changed.
    pub is_unbounded: bool,
    /// The highest value of each of the [`STANDBY_LIMITS`].
    pub limits: [u32; STANDBY_LIMITS.len()],
    /// Replay must end before this record, which would write into the directory of a real tablespace.
    pub stop: Option<Lsn>,
    /// The last record.
    pub last: Lsn,
}

impl Records {
    /// Reads the WAL of a recovery that begins at `redo`. Earlier WAL, from `oldest` on, is read only if a lost transaction needs that.
    pub fn read(wal: &Wal, oldest: Lsn, redo: Lsn, fork: Lsn) -> Result<Records> {
        match Records::read_from(wal, redo, redo, fork)? {
            found if found.is_unbounded && oldest < redo => Records::read_from(wal, oldest, redo, fork),
            found => Ok(found),
        }
    }

    fn read_from(wal: &Wal, start: Lsn, redo: Lsn, fork: Lsn) -> Result<Records> {
        let (mut found, mut vacuumed) = (Records::default(), BTreeSet::new());
        wal.scan(fork, |record| match (record.manager, record.kind) {
            ("Transaction", _) => found.add_outcome(record),
            ("Sequence", _) => found.sequences.extend(record.blocks().map(|(file, _)| file)),
            ("Heap2", kind) if kind.starts_with("PRUNE") || kind == "FREEZE_PAGE" => {
                vacuumed.extend(record.blocks())
            }
            _ => {}
        })?;
        let mut first_checkpoint = None;
        wal.scan(start, |record| {
            found.last = record.lsn;
            first_checkpoint = first_checkpoint.or(record.checkpoint().filter(|first| first.redo >= start));
            found.add_rows(record);
            if record.lsn < redo {
                return;
            }
            if record.lsn < fork && !vacuumed.is_empty() {
                for block in record.blocks() {
                    vacuumed.remove(&block);
                }
            }
            found.add_requirement(record);
        })?;
        if found.last < fork && !found.committed.is_empty() {
            return Err(failed(format!(
                "the WAL cannot be read beyond {}, before the fork at {fork}",
                found.last
            ))
            .hint("Name the archive with --restore-command."));
        }
        if let Some(at) = found.stop.filter(|at| *at < fork) {
            return Err(refused(format!(
                "the WAL creates a tablespace at {at}, and its replay would write into that tablespace"
            ))
            .hint("Name a later backup with --from-backup."));
        }
        let is_older = |first: Checkpoint| {
            found.committed.keys().any(|xid| xid.wrapping_sub(first.next_xid).cast_signed() < 0)
        };
        found.is_unbounded |= first_checkpoint.is_none_or(is_older);
        found.vacuumed = vacuumed.into_iter().map(|(file, _)| file).collect();
        Ok(found)
    }

    fn add_outcome(&mut self, record: &Record<'_>) {
        // The record that ends a prepared transaction names it in its description.
        let xid = record
            .text
            .split(':')
            .next()
            .and_then(|xid| xid.parse().ok())
            .filter(|_| record.kind.ends_with("_PREPARED"))
            .unwrap_or(record.xid);
        if record.kind == "COMMIT_PREPARED" && !self.prepared.contains(&xid) {
            self.prepared_before_fork.push(xid);
        }
        self.prepared.retain(|prepared| *prepared != xid);
        self.prepared.extend((record.kind == "PREPARE").then_some(xid));
        self.commits += u64::from(matches!(record.kind, "COMMIT" | "COMMIT_PREPARED" | "PREPARE"));
        if record.kind.starts_with("COMMIT") {
            self.removed.extend(record.list("rels:").filter_map(file));
            let parts = record.list("subxacts:").filter_map(|xid| xid.parse().ok()).chain([xid]);
            self.committed.extend(parts.map(|part| (part, xid)));
        }
    }

    /// Notes the rows that a lost transaction changes with this record.
    fn add_rows(&mut self, record: &Record<'_>) {
        let changes_rows = matches!(record.manager, "Heap" | "Heap2")
            && matches!(record.kind, "INSERT" | "MULTI_INSERT" | "UPDATE" | "HOT_UPDATE" | "DELETE");
        let Some(&xid) = self.committed.get(&record.xid).filter(|_| changes_rows) else { return };
        let blocks: Vec<(RelationFile, u32)> = record.blocks().collect();
        for (file, block) in &blocks {
            self.blocks.entry(*file).or_default().insert(*block);
        }
        let slot =
            |&(file, block): &(RelationFile, u32), offset: &u16| RowLocation { file, block, offset: *offset };
        match (record.kind, &blocks[..], &record.offsets()[..]) {
            ("MULTI_INSERT", [(file, block)], _) => self.history.copy(*file, *block, xid),
            ("INSERT", [block], [offset]) => self.history.create(slot(block, offset), xid),
            ("DELETE", [block], [offset]) => self.history.end(slot(block, offset), xid),
            // The block of the new version comes first.
            ("UPDATE" | "HOT_UPDATE", [first, ..], [old, new]) => {
                self.history.end(slot(blocks.last().unwrap_or(first), old), xid);
                self.history.create(slot(first, new), xid);
            }
            _ => self.is_unbounded = true,
        }
    }

    /// Notes what the server that replays this record must respect.
    fn add_requirement(&mut self, record: &Record<'_>) {
        match (record.manager, record.kind) {
            ("XLOG", "PARAMETER_CHANGE") => {
                for (limit, (name, _)) in self.limits.iter_mut().zip(STANDBY_LIMITS) {
                    *limit = word_after(record.text, &format!("{name}="))
                        .and_then(|value| value.parse().ok())
                        .unwrap_or(0)
                        .max(*limit);
                }
            }
            // A tablespace within the data directory has an empty path.
            ("Tablespace", "CREATE") if record.text.contains('/') => {
                self.stop = self.stop.or(Some(record.lsn))
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_is_understood_in_both_formats_of_pg_waldump() {
        for description in [
            "off 7 xmax 9 flags 0x00 ; new off 2 xmax 0",
            "old_xmax: 9, old_off: 7, old_infobits: [], flags: 0x00, new_xmax: 0, new_off: 2",
        ] {
            let line = format!(
                "rmgr: Heap len (rec/tot): 71/71, tx: 9, lsn: 0/01000028, prev 0/01000000, desc: UPDATE+INIT {description}, \
                 blkref #0: rel 1663/5/16384 blk 4, blkref #1: rel 1663/5/16384 blk 3"
            );
            let mut records = Records { committed: [(9, 8)].into(), ..Records::default() };
            Record::parse(&line).iter().for_each(|record| records.add_rows(record));
            let file = RelationFile { database: 5, number: 16384 };
            records.history.end(RowLocation { file, block: 4, offset: 2 }, 10);
            assert_eq!(records.history.endings[&RowLocation { file, block: 3, offset: 7 }].xid, 8);
            assert_eq!((records.history.links, records.is_unbounded), ([[8, 10]].into(), false));
        }
    }
}

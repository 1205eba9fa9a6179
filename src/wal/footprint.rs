//! Everything that the WAL after a fork could have changed. A repair saves this list before it discards that WAL, and the file exists
//! until the repair has been verified.
//!
//! The list comes from the WAL files alone. It does not depend on how far the server is believed to have replayed or written.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::{io, iter};

use biha_core::{Diagnostic, Lsn, Position, failure};
use biha_io::record::{Class, Loaded, Record};
use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use super::lost_outcomes::Discarded;
use crate::files::paths;
use crate::pg::control::{self, ControlFile};
use crate::pg::pages::wal_effects::Decoded;
use crate::pg::pages::xact_log::FIRST_NORMAL;
use crate::pg::place::{Locator, Place};
use crate::pg::progress::Scan;

const RECORD: Record<Footprint> = Record::json(paths::UNVERIFIED, Class::Evidence);

/// What must be compared to verify the repairs since the last verification.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Footprint {
    /// The latest fork. The node receives all WAL after this position from a leader.
    pub fork: Lsn,
    /// Why all data must be compared, if the WAL could not be read completely.
    pub unknown: Option<String>,
    #[serde(with = "pairs")]
    pub relations: BTreeMap<Locator, Touched>,
    /// The databases that were created, moved or dropped.
    pub databases: BTreeSet<u32>,
    pub transactions: RangeInclusiveSet<u32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Touched {
    pub blocks: RangeInclusiveSet<u32>,
}

impl Footprint {
    pub fn exists() -> bool {
        RECORD.exists()
    }

    /// The saved list; `None` if no repair awaits its verification.
    pub fn load() -> Option<Footprint> {
        match RECORD.load() {
            Loaded::Present(footprint) => Some(footprint),
            Loaded::Absent => None,
            Loaded::Unreadable(error) => {
                error.report_damage();
                Some(Footprint { unknown: Some(error.to_string()), ..Footprint::default() })
            }
        }
    }

    /// Ends the verification.
    pub fn remove() -> io::Result<()> {
        RECORD.remove()
    }

    pub fn save(&self) -> io::Result<()> {
        RECORD.store(self)
    }

    /// The saved list with the WAL after `fork` added. The server must be down. There is no [`Discarded`] if that WAL cannot be read, in
    /// which case all data will be compared.
    pub fn extended(fork: Position) -> (Footprint, Option<Discarded>) {
        let mut footprint = Footprint::load().unwrap_or_default();
        footprint.fork = footprint.fork.max(fork.lsn);
        let control = control::read().ok_or_else(|| Diagnostic::new("the control file is corrupt"));
        let discarded = control.and_then(|control| footprint.read_wal(&control, fork));
        let discarded = discarded.map_err(|reason| footprint.unknown = Some(reason.to_string())).ok();
        (footprint, discarded)
    }

    /// Notes that the data files may have changes from unreadable WAL after `end`.
    pub fn record_unknown(end: Lsn, reason: String) -> io::Result<()> {
        let saved = Footprint::load().unwrap_or_default();
        Footprint { fork: saved.fork.max(end), unknown: Some(reason), ..saved }.save()
    }

    fn read_wal(&mut self, control: &ControlFile, fork: Position) -> Result<Discarded, Diagnostic> {
        let unreadable = |lsn| format!("the WAL at {lsn} cannot be read");
        let timeline = control.timeline.max(fork.timeline);
        let mut reader = super::own_reader(control, timeline)?;
        let (mut end, mut ended, mut revocable) = (fork.lsn, HashSet::new(), HashSet::new());
        let mut pruned = HashSet::new();
        reader.seek(end).ok_or_else(|| unreadable(end))?;
        let mut scan = Scan::new("reading the WAL that the repair discards", "records");
        while let Some((record, contents)) = reader.next_decoded() {
            scan.advance();
            end = record.end;
            ended.extend(self.add_record(&contents));
            pruned.extend(contents.pages().map(|page| page.place).filter(|_| contents.may_prune()));
            let outcome = contents.outcome().filter(|outcome| !outcome.is_plain_rollback);
            revocable.extend(outcome.into_iter().flat_map(|outcome| outcome.transactions));
        }
        if end < control.checkpoint.max(control.min_recovery) && !control.in_backup
            || reader.has_pages_after(end)
        {
            return Err(unreadable(end).into());
        }
        let last = Position { timeline, lsn: end };
        // A hint bit about a lost outcome is logged only if its page has not changed since the last checkpoint.
        let common = match control.checkpoint < fork.lsn {
            true => reader.checkpoint_at(control.checkpoint),
            false => reader.checkpoint_before(fork.lsn),
        };
        let common = common.ok_or_else(|| failure!("the last checkpoint before {fork} cannot be read"))?;
        let (mut end, mut has_images) = (common.redo, common.full_page_writes);
        reader.begin_at(end);
        while end < fork.lsn && !ended.is_empty() {
            let (record, contents) = reader.next_decoded().ok_or_else(|| unreadable(end))?;
            scan.advance();
            end = record.end;
            has_images &= !contents.changes_full_page_writes();
            if !has_images || ended.contains(&contents.xid()) {
                self.add_pages(&contents);
            }
        }
        Ok(Discarded { fork, end: last, common, revocable, pruned })
    }

    /// Returns the transactions that the record ends.
    fn add_record(&mut self, record: &Decoded<'_>) -> Vec<u32> {
        self.add_pages(record);
        self.databases.extend(record.database());
        let (ended, removed) =
            record.outcome().map(|end| (end.transactions, end.removed_relations)).unwrap_or_default();
        for (locator, length) in removed.iter().map(|locator| (*locator, 0)).chain(record.resized_relation())
        {
            self.relations.entry(locator).or_default().blocks.insert(length..=u32::MAX);
        }
        for xid in iter::once(record.xid()).chain(ended.iter().copied()).filter(|xid| *xid >= FIRST_NORMAL) {
            self.transactions.insert(xid..=xid);
        }
        ended
    }

    fn add_pages(&mut self, record: &Decoded<'_>) {
        for page in record.pages() {
            self.add_page(page.place);
        }
    }

    pub fn add_page(&mut self, place: Place) {
        let touched = self.relations.entry(place.locator()).or_default();
        // The bits of the visibility map are checked with their heap pages, to which the same record refers.
        if !place.fork.is_map() {
            touched.blocks.insert(place.block..=place.block);
        }
    }
}

/// Stores a map as a list of pairs, because the keys of a JSON object must be strings.
mod pairs {
    use serde::{Deserializer, Serializer};

    use super::*;

    pub fn serialize<S: Serializer>(map: &BTreeMap<Locator, Touched>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(map)
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<BTreeMap<Locator, Touched>, D::Error> {
        Vec::<(Locator, Touched)>::deserialize(from).map(BTreeMap::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../pg_test/golden/records/unverified.json");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}

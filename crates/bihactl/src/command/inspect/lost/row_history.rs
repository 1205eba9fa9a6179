//! Which lost transaction has created or ended which row version, according to the WAL.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The file of a relation. The database is 0 for a shared catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RelationFile {
    pub database: u32,
    pub number: u32,
}

/// The ID of a top-level transaction.
pub type Xid = u32;

/// The place of a row version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RowLocation {
    pub file: RelationFile,
    pub block: u32,
    pub offset: u16,
}

/// The transaction that has updated or deleted a row version of which the WAL shows no lost creator.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    pub xid: Xid,
    /// The version may be from a lost COPY, and need not have existed at the fork.
    pub may_be_copied: bool,
}

/// The changes must be noted in the order of the WAL.
#[derive(Debug, Default)]
pub struct RowHistory {
    /// The pairs of transactions that have changed the same row. Only the net change of a row is known, so neither can be repeated alone.
    pub links: BTreeSet<[Xid; 2]>,
    pub endings: HashMap<RowLocation, Ending>,
    /// The transactions that have changed rows in each file.
    pub writers: BTreeMap<RelationFile, BTreeSet<Xid>>,
    /// The creators of the versions that no lost transaction has ended.
    pub creators: HashMap<RowLocation, Xid>,
    /// The transactions that have added several rows at once to each block.
    pub copiers: HashMap<(RelationFile, u32), BTreeSet<Xid>>,
}

impl RowHistory {
    pub fn create(&mut self, slot: RowLocation, xid: Xid) {
        self.writers.entry(slot.file).or_default().insert(xid);
        self.creators.insert(slot, xid);
    }

    /// Notes several new rows in a block. PostgreSQL 15 does not show their offsets.
    pub fn copy(&mut self, file: RelationFile, block: u32, xid: Xid) {
        self.writers.entry(file).or_default().insert(xid);
        self.copiers.entry((file, block)).or_default().insert(xid);
    }

    pub fn end(&mut self, slot: RowLocation, xid: Xid) {
        self.writers.entry(slot.file).or_default().insert(xid);
        if let Some(creator) = self.creators.remove(&slot) {
            self.links.extend((creator != xid).then_some([creator, xid]));
            return;
        }
        let copiers = self.copiers.get(&(slot.file, slot.block));
        self.links.extend(copiers.into_iter().flatten().map(|copier| [*copier, xid]));
        self.endings.entry(slot).or_insert(Ending { xid, may_be_copied: copiers.is_some() });
    }
}

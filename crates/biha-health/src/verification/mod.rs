//! The requests of a verification and their answers. Nodes of different versions and bihactl exchange them, so neither a field nor the way in which
//! a digest is computed may change. A new kind of digest needs a new [`REVISION`].

mod catalog;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use biha_core::{Lsn, NodeId, Position};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::catalog::{Database, Locator, Method, Relation, Storage};
use crate::backups::RehearsalResult;

/// The usual size of a page, for the estimates of [`Item::bytes`].
const PAGE_BYTES: u64 = 8192;
/// The kind of digests that this version computes. Nodes with a lower revision are not compared.
pub const REVISION: u32 = 2;
/// The most items in one request.
pub const MAX_ITEMS: usize = 2048;
/// The number of parts into which a range is split if it differs.
pub const FANOUT: u32 = 64;

/// The argument of `biha.verify_step()`. Only a server makes `Claims`, so bihactl uses `Request<()>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request<Claims> {
    /// Answer: [`Overview`].
    Overview,
    /// Answer: the [`Relation`]s of this database, or the text of the error with which its catalogs cannot be read.
    Relations(u32),
    /// Waits briefly for replay to reach this position. Answer: the replay position, or `None` after a promotion.
    AwaitReplay(Position),
    /// Answer: [`Readings`]. With `watch`, the items are read repeatedly for a short time.
    Read {
        items: Vec<Item>,
        watch: bool,
        #[serde(default)]
        revision: u32,
        /// Asks for [`Reading::writes`] of the transactions before this one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        writes_before: Option<u32>,
    },
    /// Stores the result of a verification.
    Record(Summary),
    /// Answer: the objections to the claims of a node that is about to be repaired.
    CheckHistory(Claims),
    /// Records that the answering node lacks data that this node has.
    Dispute { node: NodeId, detail: String },
    /// Stores the result of a restore rehearsal.
    Rehearsed { result: RehearsalResult, detail: String },
}

impl<Claims> Request<Claims> {
    /// Whether a server that is no member can answer.
    pub fn only_reads_data(&self) -> bool {
        matches!(self, Request::Overview | Request::Relations(_) | Request::Read { .. })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Empty on a follower.
    pub databases: Vec<Database>,
    /// Empty on a follower.
    pub prepared_transactions: Vec<u32>,
    /// The transactions that have entries in pg_xact, with their epoch.
    pub transactions: std::ops::Range<u64>,
    /// The node's [`REVISION`].
    #[serde(default)]
    pub revision: u32,
}

/// Something that all nodes have. Most targets consist of numbered elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    /// The existence of a relation's file.
    File(Storage),
    Blocks(Storage),
    /// The blocks of a sequence with this increment, including its value.
    Sequence(Storage, i64),
    /// The file `pg_filenode.map` in the directory of this catalog.
    RelationMap(Storage),
    /// Whether each transaction is committed, prepared or neither.
    Transactions,
}

impl Target {
    pub fn storage(self) -> Option<Storage> {
        match self {
            Target::File(storage)
            | Target::Blocks(storage)
            | Target::Sequence(storage, _)
            | Target::RelationMap(storage) => Some(storage),
            Target::Transactions => None,
        }
    }

    /// The most elements that share a digest.
    pub fn range_length(self) -> u32 {
        if self == Target::Transactions { FANOUT * FANOUT } else { FANOUT }
    }
}

/// Consecutive elements of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Item {
    pub target: Target,
    pub first: u32,
    pub count: u32,
}

impl Item {
    pub fn single(target: Target, element: u32) -> Item {
        Item { target, first: element, count: 1 }
    }

    /// Transaction IDs wrap around.
    pub fn elements(self) -> impl Iterator<Item = u32> {
        (0..self.count).map(move |offset| self.first.wrapping_add(offset))
    }

    /// The same elements in items of at most this length.
    pub fn split(self, length: u32) -> impl Iterator<Item = Item> {
        let part = move |offset| Item {
            first: self.first.wrapping_add(offset),
            count: length.min(self.count - offset),
            ..self
        };
        (0..self.count).step_by(length as usize).map(part)
    }

    /// How much a node reads for this item.
    pub fn bytes(&self) -> u64 {
        match self.target {
            Target::Blocks(_) | Target::Sequence(..) => u64::from(self.count) * PAGE_BYTES,
            Target::Transactions => u64::from(self.count / 4),
            Target::File(_) | Target::RelationMap(_) => 0,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Readings {
    /// A reading for each item of the request.
    pub items: Vec<Reading>,
    /// On a primary: a flushed position after all changes that were read.
    pub position: Option<Position>,
    /// On a primary: every page with a later LSN has a full-page image after this position.
    pub images_since: Option<Lsn>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub value: Value,
    /// The LSN of a single page, and otherwise 0.
    pub lsn: Lsn,
    /// The length of a [`Target::File`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocks: Option<u32>,
    /// The other digests that the item had while it was watched.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_digests: Vec<u64>,
    /// The defect is a page that PostgreSQL refuses to read, so that it causes no wrong result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unreadable: bool,
    /// The digest of a page whose only defect is in the visibility map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest_without_map: Option<u64>,
    /// For a single page of a table, on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<EarlierWrites>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    Digest(u64),
    /// The item is wrong for this reason, whatever the other nodes have.
    Defect(String),
    /// The transactions are so old that their status no longer matters.
    Truncated,
}

/// What the transactions before a given one have left in a page. Once they have ended, later changes can only remove those traces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierWrites {
    /// Their insertions and deletions.
    pub count: usize,
    /// The distance of the newest of those transactions from the given one.
    pub age: Option<u32>,
    /// The deletions by members of multixacts, which may be further such writes.
    pub in_multixacts: usize,
}

/// The result of a comparison of all nodes. The counts are sums over all nodes, of blocks, files and transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Seconds since 1970.
    pub finished_at: u64,
    pub equal: u64,
    pub different: u64,
    pub not_compared: u64,
    /// The first difference, or else the first reason why something was not compared.
    pub detail: String,
}

impl Reading {
    pub fn new(value: Value) -> Reading {
        Reading {
            value,
            lsn: Lsn(0),
            blocks: None,
            other_digests: Vec::new(),
            is_unreadable: false,
            digest_without_map: None,
            writes: None,
        }
    }

    pub fn digests(&self) -> impl Iterator<Item = u64> {
        let own = if let Value::Digest(digest) = self.value { Some(digest) } else { None };
        own.into_iter().chain(self.other_digests.iter().copied())
    }
}

/// A message as one line that needs no quoting, and is the same in all encodings.
pub fn encode(message: &impl Serialize) -> String {
    BASE64_STANDARD.encode(serde_json::to_vec(message).expect("the messages have no maps"))
}

pub fn decode<T: DeserializeOwned>(line: &str) -> Option<T> {
    serde_json::from_slice(&BASE64_STANDARD.decode(line).ok()?).ok()
}

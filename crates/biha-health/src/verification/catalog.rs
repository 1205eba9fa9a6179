//! The databases and relations that a verification compares.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    pub oid: u32,
    pub name: String,
    pub tablespace: u32,
    pub encoding: i32,
}

/// The numbers of the tablespace, the database and the file that name a relation's files: PostgreSQL's `RelFileLocator`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[repr(transparent)]
pub struct Locator(pub [u32; 3]);

impl Locator {
    /// Number of the database; 0 if all share the relation.
    pub fn database(self) -> u32 {
        self.0[1]
    }
}

/// The access method that defines the layout of a relation's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Method {
    Heap,
    Btree,
    Hash,
    Gin,
    Gist,
    SpGist,
    Brin,
    Sequence,
    /// An extension's, of which only the page header is known.
    Other,
}

/// The replicated files of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Storage {
    pub locator: Locator,
    pub method: Method,
    /// Only the initialization fork is replicated.
    pub is_unlogged: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relation {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    /// `None` for a partitioned relation, and for an index whose build has not finished and may not be logged yet.
    pub storage: Option<Storage>,
    /// Its indexes, TOAST table, partitions and inheritance children.
    pub parts: Vec<u32>,
    /// The increment of a sequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub increment: Option<i64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_index: bool,
}

//! A client of `biha.verify_step()`, with the fields that a rehearsal needs. The extension's `verify/protocol.rs` defines the messages.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use biha_core::{Lsn, Position};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::sql::{Client, describe};

/// The newest revision of the digests that this client can use.
pub const REVISION: u32 = 2;
/// The most elements that share a digest.
pub const FANOUT: u32 = 64;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
pub struct Overview {
    pub databases: Vec<Database>,
    pub prepared_transactions: Vec<u32>,
    pub transactions: Range<u64>,
    #[serde(default)]
    pub revision: u32,
}

#[derive(Deserialize)]
pub struct Database {
    pub oid: u32,
    pub name: String,
}

#[derive(Deserialize)]
pub struct Relation {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub storage: Option<Storage>,
    pub increment: Option<i64>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Storage {
    /// The tablespace, the database and the file.
    pub locator: [u32; 3],
    pub method: String,
    pub is_unlogged: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub enum Target<'a> {
    File(&'a Storage),
    Blocks(&'a Storage),
    Sequence(&'a Storage, i64),
    RelationMap(&'a Storage),
    Transactions,
}

#[derive(Clone, Copy, Serialize)]
pub struct Item<'a> {
    pub target: Target<'a>,
    pub first: u32,
    pub count: u32,
    #[serde(skip)]
    pub relation: Option<&'a Relation>,
}

impl Item<'_> {
    /// The same elements in items of at most this length. Transaction IDs wrap around.
    pub fn split(self, length: u32) -> impl Iterator<Item = Self> {
        let part = move |offset| Item {
            first: self.first.wrapping_add(offset),
            count: length.min(self.count - offset),
            ..self
        };
        (0..self.count).step_by(length as usize).map(part)
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Reading {
    pub value: Value,
    pub lsn: Lsn,
    pub blocks: Option<u32>,
    pub writes: Option<EarlierWrites>,
}

/// The insertions and deletions in a page whose transactions had ended at the time of the backup.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct EarlierWrites {
    pub count: usize,
    /// The age of the newest of those transactions.
    pub age: Option<u32>,
    /// Deletions whose transaction is not known.
    pub in_multixacts: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub enum Value {
    Digest(u64),
    Defect(String),
    Truncated,
}

/// The value of a page that has no content, or does not exist.
pub const EMPTY: Value = Value::Digest(0);

/// A session on a primary.
pub struct Server(Client);

impl Server {
    pub fn new(mut client: Client) -> Result<Server> {
        client.set_timeout(TIMEOUT)?;
        Ok(Server(client))
    }

    pub fn ask<Answer: DeserializeOwned>(&mut self, request: &serde_json::Value) -> Result<Answer> {
        const STEP: &str =
            "SELECT decode(biha.verify_step(replace(encode($1, 'base64'), chr(10), '')), 'base64')";
        let row = self
            .0
            .query_one(STEP, &[&serde_json::to_vec(request)?])
            .map_err(|error| anyhow!(describe(&error)))?;
        Ok(serde_json::from_slice(row.get(0))?)
    }

    pub fn overview(&mut self) -> Result<Overview> {
        self.ask(&json!("Overview"))
    }

    /// The relations of a database, or why its catalogs cannot be read. A dropped database has none.
    pub fn relations(&mut self, database: u32) -> Result<Result<Vec<Relation>, String>> {
        self.ask(&json!({"Relations": database}))
    }

    pub fn read(&mut self, items: &[Item<'_>], revision: u32, first_open: u32) -> Result<Vec<Reading>> {
        #[derive(Deserialize)]
        struct Readings {
            items: Vec<Reading>,
            position: Option<Position>,
        }
        let answer: Readings =
            self.ask(&json!({"Read": {"items": items, "watch": false, "revision": revision, "writes_before": first_open}}))?;
        ensure!(
            answer.position.is_some() && answer.items.len() == items.len(),
            "the server is not a primary, or its answer is invalid"
        );
        Ok(answer.items)
    }
}

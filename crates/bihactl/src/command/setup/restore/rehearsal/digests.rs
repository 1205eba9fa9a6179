//! A client of `biha.verify_step()`.

use std::time::Duration;

use anyhow::{Result, ensure};
use biha_health::verification::{Item, Overview, Reading, Readings, Relation, Request, Value};
use serde::de::DeserializeOwned;

use crate::sql::{Client, server_error};

const TIMEOUT: Duration = Duration::from_secs(120);

/// The value of a page that has no content, or does not exist.
pub const EMPTY: Value = Value::Digest(0);

/// A session on a primary.
pub struct Server(Client);

impl Server {
    pub fn new(mut client: Client) -> Result<Server> {
        client.set_timeout(TIMEOUT)?;
        Ok(Server(client))
    }

    pub fn ask<Answer: DeserializeOwned>(&mut self, request: &Request<()>) -> Result<Answer> {
        const STEP: &str =
            "SELECT decode(biha.verify_step(replace(encode($1, 'base64'), chr(10), '')), 'base64')";
        let row =
            self.0.query_one(STEP, &[&serde_json::to_vec(request)?]).map_err(|error| server_error(&error))?;
        Ok(serde_json::from_slice(row.get(0))?)
    }

    pub fn overview(&mut self) -> Result<Overview> {
        self.ask(&Request::Overview)
    }

    /// The relations of a database, or why its catalogs cannot be read. A dropped database has none.
    pub fn relations(&mut self, database: u32) -> Result<Result<Vec<Relation>, String>> {
        self.ask(&Request::Relations(database))
    }

    pub fn read(&mut self, items: &[Item], revision: u32, first_open: u32) -> Result<Vec<Reading>> {
        let request =
            Request::Read { items: items.to_vec(), watch: false, revision, writes_before: Some(first_open) };
        let answer: Readings = self.ask(&request)?;
        ensure!(
            answer.position.is_some() && answer.items.len() == items.len(),
            "the server is not a primary, or its answer is invalid"
        );
        Ok(answer.items)
    }
}

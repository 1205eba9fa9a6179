//! `--if-not-exists` of `restore` and `clone`: a file in the data directory records the request that has made it.
//!
//! The content of the directory would not tell, because a copy of the result looks like the result.

use std::fs;
use std::path::Path;

use anyhow::Result;
use biha_pgdata::paths;
use serde_json::{Value, json};

use crate::files;

const FILE: &str = paths::RECEIPT;

/// A request, by the options that determine its result.
pub struct Receipt<'a> {
    pub pgdata: &'a Path,
    pub request: Value,
}

impl Receipt<'_> {
    /// A copy in another directory does not match, because the text has the real path.
    fn text(&self) -> Option<String> {
        let directory = fs::canonicalize(self.pgdata).ok()?;
        Some(format!("{}\n", json!({"directory": directory.to_string_lossy(), "request": self.request})))
    }

    /// Has this request been completed in the directory?
    pub fn exists(&self) -> Result<bool> {
        let Some(text) = self.text() else { return Ok(false) };
        Ok(files::read_text(&self.pgdata.join(FILE))? == Some(text))
    }

    pub fn write(&self) -> Result<()> {
        files::replace(&self.pgdata.join(FILE), self.text().unwrap_or_default().as_bytes(), 0o600)
    }

    /// Removes the receipt of an earlier request, which a copy may contain.
    pub fn remove(pgdata: &Path) -> Result<()> {
        files::remove_file(&pgdata.join(FILE))
    }
}

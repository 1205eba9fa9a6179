//! Small files with one JSON value. Any thread may use them.

use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// `None` if the file is missing or invalid.
pub fn read<T: DeserializeOwned>(path: &str) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Replaces the file atomically and durably.
pub fn write(path: &str, value: &impl Serialize) -> io::Result<()> {
    biha_io::durable_write(path.as_ref(), &serde_json::to_vec(value)?)
}

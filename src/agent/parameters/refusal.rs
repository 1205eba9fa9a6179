//! The record of a version of the cluster parameters that this node could not apply.

use std::io;

use serde::{Deserialize, Serialize};

use crate::files::{self, json, paths};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub version: i32,
    pub reason: String,
    /// The checksum of parameters that have done harm in force. They are tried again only on request.
    #[serde(default)]
    pub harmful: Option<u32>,
}

impl Refusal {
    pub fn read() -> Option<Refusal> {
        json::read(paths::REFUSED_PARAMETERS)
    }

    pub fn write(&self) -> io::Result<()> {
        json::write(paths::REFUSED_PARAMETERS, self)
    }

    pub fn remove() -> io::Result<()> {
        files::remove_tree(paths::REFUSED_PARAMETERS.as_ref())
    }
}

//! The record of a version of the cluster parameters that this node could not apply.

use std::io;

use biha_io::record::{Class, Record};
use serde::{Deserialize, Serialize};

use crate::files::paths;

const RECORD: Record<Refusal> = Record::json(paths::REFUSED_PARAMETERS, Class::Evidence);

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
        RECORD.load_or_set_aside().unwrap_or_default()
    }

    pub fn write(&self) -> io::Result<()> {
        RECORD.store(self)
    }

    pub fn remove() -> io::Result<()> {
        RECORD.remove()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../../pg_test/golden/records/parameters.refused");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}

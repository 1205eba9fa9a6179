//! The oldest biha with which this bihactl works.

use anyhow::Result;

use super::{Client, server_error};
use crate::outcome::{Advice, refused};

const OLDEST: &str = "0.7.0";
/// A library does not tell its version, so the query looks for a setting of every version and for one that came with [`OLDEST`].
const HAS_OLD_LIBRARY: &str = "SELECT pg_settings_get_flags('biha.trust_refused') IS NOT NULL AND pg_settings_get_flags('biha.replaced_data_bytes') IS NULL";
const OBJECTS: &str = "SELECT extversion FROM pg_extension WHERE extname = 'biha'";

/// Whether the first version precedes the second.
pub fn is_older(version: &str, other: &str) -> bool {
    let numbers =
        |version: &str| -> Vec<u32> { version.split('.').map(|part| part.parse().unwrap_or(0)).collect() };
    numbers(version) < numbers(other)
}

pub fn has_old_library(client: &mut Client) -> Result<bool> {
    Ok(client.query_one(HAS_OLD_LIBRARY, &[]).map_err(|error| server_error(&error))?.get(0))
}

/// Refuses a server whose library is too old. Old SQL objects suffice to see the cluster and to choose a leader, which their update needs.
pub fn require_library(client: &mut Client) -> Result<()> {
    if !has_old_library(client)? {
        return Ok(());
    }
    Err(refused(format!("the server runs a version of biha before {OLDEST}")).hint(format!(
        "Install this version on all nodes, stop all servers, and start them again. Then, in biha_db on the leader: ALTER EXTENSION \
         biha UPDATE. To avoid the downtime, first upgrade to {OLDEST} with the bihactl of that version."
    )))
}

/// Refuses a server whose library or SQL objects are too old.
pub fn require_supported(client: &mut Client) -> Result<()> {
    require_library(client)?;
    require_objects(client)
}

/// Refuses SQL objects that are too old. A database without the extension fails at the caller's query.
pub(super) fn require_objects(client: &mut Client) -> Result<()> {
    match outdated_objects(client)? {
        Some(OutdatedObjects { text, remedy }) => Err(refused(text).hint(remedy)),
        None => Ok(()),
    }
}

pub struct OutdatedObjects {
    pub text: String,
    pub remedy: String,
}

pub fn outdated_objects(client: &mut Client) -> Result<Option<OutdatedObjects>> {
    let version: Option<String> = client.query_opt(OBJECTS, &[])?.map(|row| row.get(0));
    Ok(version.filter(|version| is_older(version, OLDEST)).map(|version| OutdatedObjects {
        text: format!("the server has the SQL objects of biha {version}"),
        remedy: format!(
            "In biha_db on the leader: ALTER EXTENSION biha UPDATE. While the leader runs {OLDEST}, add TO '{OLDEST}'. A referee updates \
             its objects when it is restarted."
        ),
    }))
}

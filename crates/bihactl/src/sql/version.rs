//! The oldest biha with which this bihactl works.

use anyhow::Result;

use super::{Client, server_error};
use crate::outcome::{Advice, refused};

const OLDEST: &str = "0.7.0";
/// A library does not tell its version, so the query looks for a setting of every version and for one that came with [`OLDEST`].
const QUERY: &str = "\
SELECT extversion, pg_settings_get_flags('biha.nquorum') IS NOT NULL AND pg_settings_get_flags('biha.replaced_data_bytes') IS NULL
FROM pg_extension WHERE extname = 'biha'";

/// Whether the first version precedes the second.
pub fn is_older(version: &str, other: &str) -> bool {
    let numbers =
        |version: &str| -> Vec<u32> { version.split('.').map(|part| part.parse().unwrap_or(0)).collect() };
    numbers(version) < numbers(other)
}

/// Refuses a server whose library or SQL objects are too old. A database without the extension fails at the caller's query.
pub fn require_supported(client: &mut Client) -> Result<()> {
    let Some(row) = client.query_opt(QUERY, &[]).map_err(|error| server_error(&error))? else {
        return Ok(());
    };
    let (objects, has_old_library): (&str, bool) = (row.get(0), row.get(1));
    if has_old_library {
        return Err(refused(format!("the server runs a version of biha before {OLDEST}")).hint(format!(
            "Install this version on all nodes, stop all servers, and start them again. Then, in biha_db on the leader: ALTER EXTENSION \
             biha UPDATE. To avoid the downtime, first upgrade to {OLDEST} with the bihactl of that version."
        )));
    }
    if is_older(objects, OLDEST) {
        return Err(refused(format!("the server has the SQL objects of biha {objects}")).hint(format!(
            "In biha_db on the leader: ALTER EXTENSION biha UPDATE. While the leader runs {OLDEST}, add TO '{OLDEST}'. A referee updates \
             its objects when it is restarted."
        )));
    }
    Ok(())
}

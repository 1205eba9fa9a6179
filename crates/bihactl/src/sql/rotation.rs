//! The state of a rotation of secrets.

use anyhow::Result;
use biha_health::cluster::Rotation;

use super::Client;
use super::optional::can_call;

/// `None` if there is none, or the server cannot tell.
pub fn read_rotation(client: &mut Client) -> Result<Option<Rotation>> {
    if !can_call(client, "biha.rotation()")? {
        return Ok(None);
    }
    let row = client.query_opt("SELECT secret, stage, waiting_for FROM biha.rotation()", &[])?;
    Ok(row.map(|row| Rotation { secret: row.get(0), stage: row.get(1), waiting_for: row.get(2) }))
}

//! Reads the cluster's configuration as the leader has stored it.
//!
//! SQL shows only the numbers in force, and not whether the operator has chosen them or they follow from the members.

use anyhow::{Context, Result};
use biha_core::{ClusterConfig, image};
use tokio_postgres::error::SqlState;

use crate::outcome::{Advice, refused};
use crate::sql::Client;

/// The members' role may read the file too, because pg_rewind needs that privilege.
pub fn read_config(leader: &mut Client) -> Result<ClusterConfig> {
    match leader.query_one("SELECT pg_read_binary_file('pg_biha/biha.conf')", &[]) {
        Ok(row) => image::decode_config(row.get(0)).context("could not read the leader's cluster settings"),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            Err(refused("this user may not read the stored cluster settings").hint(
                "Run this command with -D on a member's machine, or name a \
             superuser with -U.",
            ))
        }
        Err(error) => Err(error.into()),
    }
}

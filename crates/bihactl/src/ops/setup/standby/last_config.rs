//! Passes the members and the cluster settings from a demoted leader to the other site.
//!
//! Those are kept in files, of which a standby has only an old copy, so the demotion writes them into the WAL. They are a large object in
//! biha_db. Unlike a row of a table, it has an owner, which shows that a member has written it.

use anyhow::{Context, Result};
use biha_core::wal::timeline_of_file;
use biha_core::{ClusterConfig, Timeline};
use biha_io::passfile::MEMBER_ROLE;
use serde::{Deserialize, Serialize};

use super::Standby;
use crate::sql::{Client, Login, server_error, superuser_session};

const OWNED_OBJECTS: &str = "pg_largeobject_metadata WHERE lomowner = to_regrole($1)";

/// The configuration of a cluster at its demotion.
#[derive(Serialize, Deserialize)]
pub struct LastConfig {
    pub timeline: Timeline,
    pub config: ClusterConfig,
}

impl LastConfig {
    fn read(session: &mut Client) -> Result<Option<LastConfig>> {
        let rows = session.query(&format!("SELECT lo_get(oid) FROM {OWNED_OBJECTS}"), &[&MEMBER_ROLE])?;
        Ok(rows.first().map(|row| serde_json::from_slice(row.get(0))).transpose()?)
    }

    /// To be called with a member's session on the leader, before the demotion changes the configuration.
    pub fn store(leader: &mut Client, mut config: ClusterConfig) -> Result<()> {
        // An interrupted demotion has made its changes already.
        if std::mem::take(&mut config.settings.service_mode)
            && let Some(earlier) = LastConfig::read(leader)?
        {
            for (id, member) in &mut config.members {
                member.can_be_leader |= earlier.config.members.get(id).is_some_and(|was| was.can_be_leader);
            }
        }
        let file: String = leader.query_one("SELECT pg_walfile_name(pg_current_wal_lsn())", &[])?.get(0);
        let timeline = timeline_of_file(&file).context("invalid name of a WAL file")?;
        let content = serde_json::to_vec(&LastConfig { timeline, config })?;
        let statement =
            format!("SELECT lo_from_bytea(0, $2), (SELECT count(lo_unlink(oid)) FROM {OWNED_OBJECTS})");
        leader.change(&statement, &[&MEMBER_ROLE, &content]).map(drop).map_err(|error| server_error(&error))
    }
}

impl Standby {
    /// What the last demotion in the standby's history has stored.
    pub fn last_config(&mut self) -> Result<Option<LastConfig>> {
        if self.session.query("SELECT FROM pg_database WHERE datname = 'biha_db'", &[])?.is_empty() {
            return Ok(None);
        }
        LastConfig::read(&mut superuser_session(&Login {
            dbname: "biha_db".to_owned(),
            ..self.login.clone()
        })?)
    }
}

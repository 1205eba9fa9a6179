//! A SCRAM verifier with a single iteration for the members' role in the templates.
//!
//! Each client repeats 4096 iterations at every login, which would be a twentieth of the scenarios' CPU time. The password and the
//! protocol stay the same, and the clusters that a scenario creates with bihactl keep the ordinary verifier.

use std::fs;
use std::num::NonZeroU32;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};

use crate::node::Node;

const SALT: &[u8; 16] = b"biha test salt 1";

/// Replaces the verifier on the leader.
pub fn install(leader: &Node) -> Result<()> {
    let file =
        fs::read_to_string(biha_pgdata::paths::find_secret(&leader.data, biha_pgdata::paths::PASSFILE))?;
    let entry = file.lines().find_map(|line| line.split_once(":biha_replication_user:"));
    let (_, password) = entry.context("the password file has no entry for the members")?;
    leader.query(&format!("ALTER ROLE biha_replication_user PASSWORD '{}'", verifier(password))).map(drop)
}

/// The keys are those of RFC 5802, in the format of `pg_authid`.
fn verifier(password: &str) -> String {
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, NonZeroU32::MIN, SALT, password.as_bytes(), &mut salted);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let stored_key = digest::digest(&digest::SHA256, hmac::sign(&key, b"Client Key").as_ref());
    let server_key = hmac::sign(&key, b"Server Key");
    format!(
        "SCRAM-SHA-256$1:{}${}:{}",
        STANDARD.encode(SALT),
        STANDARD.encode(stored_key),
        STANDARD.encode(server_key)
    )
}

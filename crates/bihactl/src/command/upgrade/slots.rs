//! Logical replication slots, which pg_upgrade keeps from PostgreSQL 17 on.
//!
//! pg_upgrade fails unless each consumer has confirmed all changes, which the leader's shutdown waits for. It then creates the slots again in
//! WAL that begins after the old version's, so the position that a consumer remembers hides no new change.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_pgdata::paths;

use super::host::{Host, entries};
use super::losses::MANUAL;
use crate::checks::Findings;
use crate::outcome::{Advice, failed};
use crate::sql::{Client, LossyText, describe};
use crate::{files, ui};

pub const DIRECTORY: &str = "pg_replslot";

/// Through jsonb, because `synced` and the other new columns exist only in the versions whose slots pg_upgrade keeps.
const SLOTS: &str = "\
SELECT slot_name::text, slot_type = 'logical', active, pg_is_in_recovery(), (more ->> 'synced')::bool, more ->> 'invalidation_reason' IS NULL,
       format('database %s, plugin %s, two_phase %s, failover %s', database, plugin, two_phase::text, more ->> 'failover')
FROM pg_replication_slots s, to_jsonb(s) AS more WHERE NOT temporary";

/// The header of a slot's state file has a magic number, a checksum of the rest, a version and a length (`ReplicationSlotOnDisk` in slot.c).
const CHECKSUM: std::ops::Range<usize> = 4..8;
const VERSION: std::ops::Range<usize> = 8..12;
/// The data of this version ends with the flags `synced` and `failover`, and with zeros as padding.
const KNOWN_VERSION: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Physical,
    /// A logical slot of PostgreSQL 15 or 16.
    TooOld,
    Invalidated,
    /// A logical slot that was created on this server, or that a promotion has taken over.
    Own,
    /// A standby's copy of the leader's failover slot.
    Synchronized,
}

pub struct SlotToUpgrade {
    pub name: String,
    pub state: State,
    /// The properties that pg_upgrade keeps.
    pub definition: String,
    is_active: bool,
    is_on_standby: bool,
}

/// All slots except those that are [`copied`].
pub fn list(host: &Host, session: &mut Client) -> Result<Vec<SlotToUpgrade>> {
    let slot = |row: &tokio_postgres::Row| SlotToUpgrade {
        name: row.get(0),
        state: match (row.get(1), row.get::<_, Option<bool>>(4), row.get(5)) {
            (false, ..) => State::Physical,
            (true, None, _) => State::TooOld,
            (true, _, false) => State::Invalidated,
            (true, Some(true), true) if row.get(3) => State::Synchronized,
            (true, _, true) => State::Own,
        },
        definition: row.get::<_, LossyText>(6).0,
        is_active: row.get(2),
        is_on_standby: row.get(3),
    };
    let copied = copied(host)?;
    let is_other = |slot: &SlotToUpgrade| slot.state == State::Synchronized || !copied.contains(&slot.name);
    Ok(session.query(SLOTS, &[])?.iter().map(slot).filter(is_other).collect())
}

/// Refuses the logical slots that pg_upgrade would not keep.
pub fn check(findings: &mut Findings, host: &Host, session: &mut Client) -> Result<()> {
    let procedure = format!(
        "Its consumer misses every write between the drop of the slot and its creation after the upgrade, so writes must stop first. Follow \"Logical slots\" in {MANUAL}."
    );
    for slot in list(host, session)? {
        let (fault, hint) = match slot.state {
            State::TooOld => ("would be lost", procedure.clone()),
            State::Invalidated => {
                ("is invalidated", "Drop it. Its consumer needs a new copy of the tables.".to_owned())
            }
            State::Own if slot.is_on_standby => {
                ("would be lost, because it is not a copy of the leader's", procedure.clone())
            }
            State::Own if !slot.is_active => (
                "has no connected consumer",
                format!(
                    "Start the consumer, which must receive the last changes while the leader stops. Otherwise follow \"Logical slots\" in {MANUAL}, for which writes must stop."
                ),
            ),
            State::Physical | State::Own | State::Synchronized => continue,
        };
        findings.error(format!("logical replication slot \"{}\" {fault}", slot.name), hint);
    }
    Ok(())
}

/// The logical slots that biha has copied to this follower. It copies them again after the upgrade.
pub fn copied(host: &Host) -> Result<Vec<String>> {
    let version = host.node_files()?.config.version;
    let record = files::read_text(&host.pgdata.join(paths::LOGICAL_SLOTS))?.unwrap_or_default();
    let is_current = |timeline: &str| timeline == "0" || timeline == version.term.to_string();
    let copies = record.lines().filter_map(|line| line.split_once(' '));
    let copies = copies.filter(|(_, timeline)| version.leader != host.id && is_current(timeline));
    Ok(copies.map(|(name, _)| name.to_owned()).collect())
}

/// Only a new slot shows that a library is an output plugin, and that the server permits it. An unfinished copy is a temporary slot.
pub fn check_plugins(findings: &mut Findings, host: &Host, new: &mut Client) -> Result<()> {
    const PLUGINS: &str = "SELECT DISTINCT plugin::text FROM pg_replication_slots s
        WHERE plugin IS NOT NULL AND to_jsonb(s) ? 'synced' AND (NOT temporary OR (to_jsonb(s) ->> 'synced')::bool)";
    const TRIAL: &str = "SELECT pg_drop_replication_slot(slot_name) FROM pg_create_logical_replication_slot('trial', $1::text, true)";
    for row in host.superuser_session("biha_db")?.query(PLUGINS, &[])? {
        let plugin: &str = row.get(0);
        if let Err(error) = new.execute(TRIAL, &[&plugin]) {
            let version = host.new.version;
            findings.error(
                format!("PostgreSQL {version} cannot use output plugin \"{plugin}\": {}", describe(&error)),
                format!(
                    "Install its package for PostgreSQL {version} on every host. If output_plugin_libraries must list the plugin, set that parameter before the upgrade, with the latest minor version."
                ),
            );
        }
    }
    Ok(())
}

/// Waits on the leader, while it still serves, until the connected consumers have confirmed its present WAL. A backlog would prolong the pause.
pub fn await_consumers(host: &Host, timeout: Duration, mut poll: impl FnMut() -> Result<()>) -> Result<()> {
    const BEHIND: &str =
        "SELECT string_agg(format('\"%s\"', slot_name), ', ' ORDER BY slot_name) FROM pg_replication_slots
        WHERE active AND NOT temporary AND confirmed_flush_lsn < $1::text::pg_lsn";
    let (mut session, begin, mut has_said) = (host.superuser_session("biha_db")?, Instant::now(), false);
    let end: String = session.query_one("SELECT pg_current_wal_flush_lsn()::text", &[])?.get(0);
    while let Some(names) = session.query_one(BEHIND, &[&end])?.get::<_, Option<String>>(0) {
        if begin.elapsed() >= timeout {
            return Err(failed(format!("the consumer of logical replication slot {names} has not confirmed position {end} within {} s", timeout.as_secs())).hint("Let it catch up, or increase --timeout."));
        }
        if !std::mem::replace(&mut has_said, true) {
            ui::say("waiting for the consumers of the logical slots; the cluster still accepts writes");
        }
        poll()?;
    }
    Ok(())
}

/// A follower has unpacked the leader's new slots. Those of which it had copies become copies again, and the others are removed.
///
/// PostgreSQL would make new copies only after the consumers have moved on, and a failover before that would lose the slots.
pub fn keep_copies(host: &Host, copies: &[&str]) -> Result<()> {
    for slot in entries(&host.staged().pgdata.join(DIRECTORY))? {
        if copies.iter().any(|name| slot.ends_with(name)) {
            let file = slot.join("state");
            let copy = as_synchronized(fs::read(&file)?).with_context(|| {
                format!("\"{}\" is not a failover slot of a known format", file.display())
            })?;
            fs::write(&file, copy)?;
        } else {
            files::empty(&slot, true)?;
        }
    }
    Ok(())
}

/// No function of PostgreSQL sets this flag. The staged server's inventory shows whether the result is right.
fn as_synchronized(mut state: Vec<u8>) -> Option<Vec<u8>> {
    let failover = state.iter().rposition(|byte| *byte != 0).filter(|at| *at > VERSION.end)?;
    if state[VERSION] != KNOWN_VERSION.to_ne_bytes() || state[failover - 1..=failover] != [0, 1] {
        return None;
    }
    state[failover - 1] = 1;
    let checksum = crc32c::crc32c(&state[CHECKSUM.end..]);
    state[CHECKSUM].copy_from_slice(&checksum.to_ne_bytes());
    Some(state)
}

/// Removes copies from the stopped old database of the node that is held back. After a return to that node, a consumer would ask for a
/// position in the new version's WAL, and silently skip all changes before it.
pub fn drop_old_copies(pgdata: &Path, copies: &[&str]) -> Result<()> {
    let directory = pgdata.join(DIRECTORY);
    for name in copies.iter().filter(|name| directory.join(name).exists()) {
        // A server does not start with an incomplete slot, but removes a directory with this suffix.
        let dropped = directory.join(format!("{name}.tmp"));
        fs::rename(directory.join(name), &dropped)?;
        files::sync_directory(&directory)?;
        files::empty(&dropped, true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(version: u32, tail: &[u8]) -> Vec<u8> {
        [&[7; 8], &version.to_ne_bytes()[..], &184_u32.to_ne_bytes(), b"pgoutput\0", tail].concat()
    }

    #[test]
    fn only_a_failover_slot_of_the_known_format_becomes_a_copy() {
        let copy = as_synchronized(state(5, &[0, 1, 0, 0])).unwrap();
        assert_eq!(copy[8..], state(5, &[1, 1, 0, 0])[8..]);
        assert_eq!(copy[CHECKSUM], crc32c::crc32c(&copy[8..]).to_ne_bytes());
        for other in [state(6, &[0, 1, 0, 0]), state(5, &[0; 4]), vec![0, 1], Vec::new()] {
            assert_eq!(as_synchronized(other), None);
        }
    }
}

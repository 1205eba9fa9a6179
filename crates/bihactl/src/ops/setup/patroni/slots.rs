//! Patroni's replication slots. Patroni drops every slot that is not permanent, ignored or a member's.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;
use tokio_postgres::error::SqlState;

use super::config::{Config, entries, is_on, text};
use crate::interrupt;
use crate::sql::Client;

/// How long the WAL sender of a standby that has restarted may keep its slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct PatroniSlot {
    pub name: String,
    pub is_active: bool,
    pub is_permanent: bool,
}

/// The slots of a server that Patroni manages.
pub fn managed(session: &mut Client, config: &Config) -> Result<Vec<PatroniSlot>> {
    if config.dynamic["postgresql"].get("use_slots").is_some_and(|value| !is_on(value)) {
        return Ok(Vec::new());
    }
    // From version 17 on, a standby manages its synchronized slots itself. They keep that mark after a promotion.
    let query = "SELECT slot_name::text AS name, slot_type AS type, database::text, plugin::text, active FROM pg_replication_slots s \
                 WHERE NOT temporary AND NOT (pg_is_in_recovery() AND to_jsonb(s) @> '{\"synced\": true}') ORDER BY 1";
    let mut slots = Vec::new();
    for row in session.query(query, &[])? {
        let matches = |pattern: &Value| {
            entries(pattern).all(|(key, value)| {
                value.is_null()
                    || row
                        .try_get::<_, Option<String>>(key.as_str())
                        .ok()
                        .is_none_or(|found| found == text(value))
            })
        };
        if !config.dynamic["ignore_slots"].as_array().is_some_and(|patterns| patterns.iter().any(matches)) {
            let name: String = row.get("name");
            let is_permanent = is_permanent(config, &name);
            slots.push(PatroniSlot { name, is_active: row.get("active"), is_permanent });
        }
    }
    Ok(slots)
}

fn is_permanent(config: &Config, name: &str) -> bool {
    config.dynamic["slots"].get(name).is_some()
}

/// What becomes of the slot that has a converted member's name.
#[derive(Debug, PartialEq, Eq)]
pub enum MemberSlot {
    Dropped(String),
    /// The operator has declared it permanent, and may have another consumer for it.
    Kept(String),
}

impl MemberSlot {
    pub fn of(config: &Config, member: &str) -> MemberSlot {
        let name = of_member(member);
        if is_permanent(config, &name) { MemberSlot::Kept(name) } else { MemberSlot::Dropped(name) }
    }
}

/// The name of a member's slot.
fn of_member(member: &str) -> String {
    let spell = |character: char| match character {
        'a'..='z' | '0'..='9' => character.to_string(),
        '_' | '-' | '.' => "_".to_owned(),
        other => format!("u{:04}", u32::from(other)),
    };
    format!("{:.63}", member.to_lowercase().chars().map(spell).collect::<String>())
}

/// Drops a slot that the leader has dropped. Until the follower has learned of that, it would create its copy again.
pub fn drop_on_follower(session: &mut Client, name: &str) -> Result<()> {
    let start = Instant::now();
    let is_copied = "SELECT FROM biha.kept_slots() WHERE name = $1";
    while start.elapsed() < RELEASE_TIMEOUT && session.query_opt(is_copied, &[&name])?.is_some() {
        interrupt::pause(Duration::from_millis(100))?;
    }
    drop_slot(session, name)
}

/// Drops a slot if it exists.
pub fn drop_slot(session: &mut Client, name: &str) -> Result<()> {
    let start = Instant::now();
    loop {
        match session.execute(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1",
            &[&name],
        ) {
            Err(error)
                if error.code() == Some(&SqlState::OBJECT_IN_USE) && start.elapsed() < RELEASE_TIMEOUT =>
            {
                interrupt::pause(Duration::from_millis(100))?
            }
            // biha may have dropped its copy at the same time.
            Err(error) if error.code() != Some(&SqlState::UNDEFINED_OBJECT) => return Err(error.into()),
            _ => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Config, MemberSlot};

    #[test]
    fn a_permanent_slot_with_a_members_name_is_kept() {
        let config = Config { dynamic: serde_json::json!({"slots": {"db_2": null}}), ..Config::default() };
        assert_eq!(MemberSlot::of(&config, "db-2"), MemberSlot::Kept("db_2".to_owned()));
        assert_eq!(MemberSlot::of(&config, "db-3"), MemberSlot::Dropped("db_3".to_owned()));
    }

    #[test]
    fn a_members_slot_is_named_as_by_patroni() {
        assert_eq!(super::of_member("DB-1.east:ä"), "db_1_eastu0058u0228");
        assert_eq!(super::of_member(&"a".repeat(70)).len(), 63);
    }
}

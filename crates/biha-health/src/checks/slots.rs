//! Replication slots that retain too much, or have lost WAL.

use biha_core::{MEMBER_WAL_LIMIT, NodeId};
use serde::Deserialize;

use super::server::{Answer, Subject};
use crate::Severity::{Error, Notice, Warning};
use crate::text::{bytes, lost_in};
use crate::{Code, Problem};

/// A slot that retains this share of its limit, in percent, is reported.
const WARNING_PERCENT: i64 = 80;
/// A slot that is in use, or that only affects the catalogs, is reported when it is this many transactions behind.
const OLD_XMIN: i32 = 10_000_000;

/// Through jsonb, because `synced` exists since PostgreSQL 17.
const SLOTS: &str = "\
SELECT slot_name AS name, active, wal_status, safe_wal_size AS safe,
       coalesce(pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
                                     ELSE pg_current_wal_lsn() END, restart_lsn), 0)::bigint AS kept,
       coalesce((to_jsonb(s) ->> 'synced')::bool, false) AS is_copy, age(xmin) AS xmin_age, age(catalog_xmin) AS catalog_xmin_age
FROM pg_replication_slots s
WHERE NOT temporary
ORDER BY slot_name";
const KEPT_SLOTS: &str =
    "SELECT name, ready, restart_lsn IS NOT NULL AS exists, seconds_left FROM biha.kept_slots()";

#[derive(Clone, Debug, Default, Deserialize)]
struct Slot {
    name: String,
    active: bool,
    /// reserved, extended, unreserved or lost; `None` if it keeps no WAL.
    wal_status: Option<String>,
    /// Bytes that may be written until it loses WAL; `None` if there is no limit.
    safe: Option<i64>,
    /// biha limits the members' slots itself.
    #[serde(skip)]
    is_limit_unset: bool,
    /// Bytes of WAL that it keeps.
    kept: i64,
    /// On a follower: it is the copy of a slot of the leader.
    is_copy: bool,
    /// Seconds until the slot is invalidated unless its consumer resumes.
    seconds_left: Option<i64>,
    /// For how many transactions it keeps dead rows of tables.
    xmin_age: Option<i32>,
    /// The same for the system catalogs.
    catalog_xmin_age: Option<i32>,
}

#[derive(Deserialize)]
struct KeptSlot {
    name: String,
    ready: bool,
    exists: bool,
    seconds_left: Option<i64>,
}

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let (mut slots, leads): (Vec<Slot>, _) = (subject.rows(SLOTS)?, subject.cluster.leads());
    for slot in &mut slots {
        slot.is_limit_unset = subject.server.limits_member_slots();
    }
    for kept in subject.optional_rows::<KeptSlot>("biha.kept_slots()", KEPT_SLOTS)? {
        if let Some(slot) = slots.iter_mut().find(|slot| kept.exists && slot.name == kept.name) {
            (slot.is_copy, slot.seconds_left) = (true, kept.seconds_left);
        }
        let is_lost = |slot: &Slot| slot.name == kept.name && slot.wal_status.as_deref() == Some("lost");
        if !(kept.ready || leads && slots.iter().any(is_lost)) {
            let detail = format!("the consumer of slot \"{}\" could not continue on this node", kept.name);
            let remedy = "This is normal for a new node or a new slot. Otherwise start the absent nodes, let the consumer catch up, and check that \
                          max_replication_slots allows a copy of the slot.";
            subject.add(Problem::new(Code::SlotNotReady, Notice, detail, remedy).about(kept.name));
        }
    }
    for slot in &slots {
        slot.problems(leads).into_iter().for_each(|problem| subject.add(problem.about(&slot.name)));
    }
    Ok(format!("they retain at most {}", bytes(slots.iter().map(|slot| slot.kept).max().unwrap_or(0))))
}

pub fn vacuum(subject: &mut Subject<'_>) -> Answer<String> {
    subject.rows(SLOTS)?.iter().filter_map(Slot::held_back_vacuum).for_each(|problem| subject.add(problem));
    Ok("no slot holds back vacuum".to_owned())
}

impl Slot {
    fn problems(&self, leads: bool) -> Vec<Problem> {
        let (name, member) = (&self.name, NodeId::from_server_name(&self.name));
        // These slots are used only once this node leads.
        if !leads && (member.is_some() || self.is_copy) {
            return Vec::new();
        }
        // At its own limit biha advances the slot, which PostgreSQL therefore never marks as lost.
        let is_advanced = self.own_limit().is_some_and(|limit| self.kept >= limit);
        if self.wal_status.as_deref() == Some("lost") || is_advanced {
            return vec![self.lost(member)];
        }
        let near_limit = self.used_percent().filter(|percent| *percent >= WARNING_PERCENT).map(|percent| {
            let (slot, remedy) = match member {
                Some(id) => (
                    format!("the slot of node {id}"),
                    format!("node {id} must be re-cloned. Start it now, or let it catch up."),
                ),
                None => (
                    format!("slot \"{name}\""),
                    "the slot's consumer must be set up again. Start it now, or let it catch up.".to_owned(),
                ),
            };
            let detail = format!("{slot} retains {}, {percent} % of its limit", bytes(self.kept));
            Problem::new(Code::SlotNearLimit, Warning, detail, format!("Beyond the limit, {remedy}"))
        });
        let is_unused = member.is_none() && !self.active && self.wal_status.is_some();
        is_unused.then(|| self.unused(leads)).into_iter().chain(near_limit).collect()
    }

    /// biha's limit, if it applies: to the slot of a member that does not stream.
    fn own_limit(&self) -> Option<i64> {
        let applies = self.is_limit_unset && !self.active && NodeId::from_server_name(&self.name).is_some();
        applies.then_some(MEMBER_WAL_LIMIT.cast_signed())
    }

    fn used_percent(&self) -> Option<i64> {
        let limit = match self.safe {
            Some(safe) => self.kept.saturating_add(safe.max(0)),
            None => self.own_limit()?,
        };
        Some(self.kept.saturating_mul(100) / limit.max(1))
    }

    fn drop_statement(&self) -> String {
        format!("as superuser on the node: SELECT pg_drop_replication_slot('{}')", self.name)
    }

    fn lost(&self, member: Option<NodeId>) -> Problem {
        let Some(id) = member else {
            let detail = format!("slot \"{}\" has lost WAL that it should have kept", self.name);
            return Problem::new(
                Code::SlotLost,
                Warning,
                detail,
                format!("The slot's consumer must be set up again. Then, {}", self.drop_statement()),
            );
        };
        let remedy = format!(
            "That node was down for too long and must be re-cloned, which happens automatically if biha.autoreclone is on. Start node {id}."
        );
        Problem::new(Code::SlotLost, Error, format!("WAL that node {id} lacks was removed"), remedy)
    }

    /// A slot on the leader is also inactive while its consumer is merely down, and dropping a slot cannot be undone.
    fn unused(&self, leads: bool) -> Problem {
        let remedy = match leads {
            true => "Start the backup server or subscriber that it belongs to; that program's log shows why it is not connected. Keep the \
                     slot unless its consumer was retired: without it, backups have a gap and subscribers miss changes."
                .to_owned(),
            false => format!(
                "A subscriber that used it while this node led can resume after a switchover to this node. If nothing needs the slot, {}",
                self.drop_statement()
            ),
        };
        let detail = format!(
            "slot \"{}\" is unused, and retains {} of WAL{}",
            self.name,
            bytes(self.kept),
            lost_in(self.seconds_left)
        );
        let remedy = format!(
            "The retained WAL grows until the disk is full, or max_slot_wal_keep_size is reached. {remedy}"
        );
        Problem::new(Code::SlotUnused, Warning, detail, remedy)
    }

    fn held_back_vacuum(&self) -> Option<Problem> {
        // The xmin of an inactive slot never advances, so any age is only the beginning.
        let of_tables = self.xmin_age.filter(|age| *age >= if self.active { OLD_XMIN } else { 1 });
        let age = of_tables.max(self.catalog_xmin_age.filter(|age| *age >= OLD_XMIN))?;
        let remedy = match (NodeId::from_server_name(&self.name), self.active) {
            (Some(node), false) => format!("Start node {node}, or make it stream again. If it is permanently lost, remove it from the cluster."),
            (Some(node), true) => format!("Look for a long transaction in pg_stat_activity on node {node}."),
            (None, false) => "Start the standby or subscriber that the slot belongs to, or drop the slot if that consumer was retired.".to_owned(),
            (None, true) => "Look for a long transaction or a backlog on the standby or subscriber that uses the slot.".to_owned(),
        };
        let detail = format!("slot \"{}\" holds back vacuum by {age} transactions", self.name);
        Some(
            Problem::new(
                Code::VacuumHeldBack,
                Warning,
                detail,
                format!("Dead rows are not removed, so tables grow. {remedy}"),
            )
            .about(&self.name),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, status: &str, kept: i64) -> Slot {
        Slot {
            name: name.to_owned(),
            wal_status: Some(status.to_owned()),
            kept,
            safe: Some(100 - kept),
            ..Slot::default()
        }
    }

    fn codes(slot: &Slot, leads: bool) -> Vec<Code> {
        slot.problems(leads).iter().filter_map(Problem::known_code).collect()
    }

    #[test]
    fn a_members_slot_matters_on_the_leader_when_its_wal_runs_out() {
        assert_eq!(codes(&slot("biha_node_2", "reserved", 79), true), []);
        assert_eq!(codes(&slot("biha_node_2", "reserved", 80), true), [Code::SlotNearLimit]);
        assert_eq!(codes(&slot("biha_node_2", "lost", 0), true), [Code::SlotLost]);
        assert_eq!(codes(&slot("biha_node_2", "lost", 0), false), []);
    }

    #[test]
    fn without_a_setting_only_an_absent_members_slot_has_a_limit() {
        let limit = MEMBER_WAL_LIMIT.cast_signed();
        let found = |name, active, kept| {
            codes(&Slot { safe: None, is_limit_unset: true, active, ..slot(name, "reserved", kept) }, true)
        };
        assert_eq!(found("biha_node_2", false, limit / 2), []);
        assert_eq!(found("biha_node_2", false, limit - 1), [Code::SlotNearLimit]);
        assert_eq!(found("biha_node_2", false, limit), [Code::SlotLost]);
        assert_eq!(found("biha_node_2", true, limit), []);
        assert_eq!(found("barman", false, limit), [Code::SlotUnused]);
    }

    #[test]
    fn an_unused_slot_is_reported_unless_it_is_a_copy() {
        let unused = slot("barman", "reserved", 1);
        assert_eq!(codes(&unused, false), [Code::SlotUnused]);
        assert!(!unused.unused(true).remedy.contains("pg_drop"));
        assert_eq!(codes(&Slot { is_copy: true, ..unused }, false), []);
    }

    #[test]
    fn an_inactive_slot_holds_back_vacuum_at_any_age() {
        let is_reported = |(active, age)| {
            Slot { active, xmin_age: Some(age), ..Slot::default() }.held_back_vacuum().is_some()
        };
        assert_eq!([(false, 1), (true, 1), (true, OLD_XMIN)].map(is_reported), [true, false, true]);
    }
}

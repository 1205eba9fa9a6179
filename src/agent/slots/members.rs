//! The member slots. Every node has a physical slot for every other member. So whichever node leads
//! next still has the WAL that the slowest members need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Lsn, Mode, NodeId, Position};
use pgrx::warning;

use crate::board::{self, Status};
use crate::pg::processes::wait;
use crate::pg::sessions::backends;
use crate::pg::wal::slots::{self, SlotState};
use crate::pg::{compat, recovery};
use crate::settings::log_level::AGENT;
use crate::wal::kept;

/// How long a process may take to let go of a slot when it is told to end.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(1);
/// By then a standby has told its source which dead rows its own standbys need: it does so every
/// `wal_receiver_status_interval`, which is 10 s unless somebody has changed it.
const FEEDBACK: Duration = Duration::from_secs(60);

/// Maintains one slot for each other member.
#[derive(Default)]
pub struct MemberSlots {
    /// Slots of which the log already says that they have lost WAL.
    reported: BTreeSet<String>,
    /// Slots on this leader that still keep dead rows for members which receive their WAL from another one, and since when.
    left: BTreeMap<String, Instant>,
}

impl MemberSlots {
    /// Creates missing slots, and drops those of nodes that are not members. On a follower it advances the others to
    /// where their members are, but not past what is `needed` of the WAL for the archive.
    pub fn maintain(&mut self, status: &Status, needed: Option<Lsn>) {
        let follows = recovery::in_progress();
        if follows {
            release_rows(|name| name.starts_with(NodeId::SERVER_NAME_PREFIX));
        } else if !status.config.given_up.is_empty() {
            release_rows(|name| was_given_up(status, name));
        }
        let existing = slots::list();
        let wanted: Vec<_> = streaming_members(status).collect();
        for slot in existing.iter().filter(|slot| slot.name.starts_with(NodeId::SERVER_NAME_PREFIX)) {
            match wanted.iter().find(|id| id.server_name() == slot.name) {
                // A node that was evicted needs the WAL for its rewind, if it comes back in time.
                None if !slot.lost && was_given_up(status, &slot.name) => {}
                // This node's own slot is one of these: it belongs on the leader, and may be left here from before a
                // change of leader.
                None => drop_slot(slot),
                Some(id) if slot.lost => self.on_lost(slot, *id, status, follows),
                Some(_) => drop(self.reported.remove(&slot.name)),
            }
        }
        for id in wanted {
            match existing.iter().find(|slot| slot.name == id.server_name()) {
                None => create_slot(id),
                Some(slot) if follows && slot.user.is_none() => {
                    if !keep_for_archive(slot, needed) {
                        advance(slot, status, id, recovery::replayed(), needed);
                    }
                }
                Some(slot)
                    if slot.user.is_none()
                        && (status.wal_sources.contains_key(&id) || status.is_stalled(id)) =>
                {
                    advance(slot, status, id, position(status, status.node), None);
                }
                Some(_) => {}
            }
        }
        if !follows {
            self.release_rows_of_others(status);
        }
        if let Some(end) = position(status, status.node) {
            enforce_limit(status, kept::own_limit(end.lsn));
        }
    }

    /// A member that receives WAL from another one than this leader asks that one to keep dead rows, and that one asks the leader.
    /// Until then the member's slot here keeps them.
    fn release_rows_of_others(&mut self, status: &Status) {
        let receives_elsewhere =
            |slot: &SlotState| status.wal_sources.keys().any(|member| member.server_name() == slot.name);
        let keeping = slots::keeping_rows();
        let left: BTreeSet<&String> = keeping
            .iter()
            .filter(|slot| slot.user.is_none() && receives_elsewhere(slot))
            .map(|slot| &slot.name)
            .collect();
        self.left.retain(|name, _| left.contains(name));
        for name in left {
            self.left.entry(name.clone()).or_insert_with(Instant::now);
        }
        if self.left.values().any(|since| since.elapsed() > FEEDBACK) {
            release_rows(|name| self.left.get(name).is_some_and(|since| since.elapsed() > FEEDBACK));
        }
    }

    /// A slot has lost WAL. On a follower it is dropped and recreated, as nobody streams through it. On the leader it
    /// stays, since it shows that its member needs a new copy. But if the member lacks no WAL any more, for example as it
    /// had an archive, it gets a new slot.
    fn on_lost(&mut self, slot: &SlotState, id: NodeId, status: &Status, follows: bool) {
        if follows {
            drop_slot(slot);
        } else if compat::LOST_SLOTS_STAY_LOST && can_stream(status, id) {
            self.reported.remove(&slot.name);
            recreate(slot, id);
        } else if self.reported.insert(slot.name.clone()) {
            warning!("replication slot \"{}\" has lost WAL that its node needs", slot.name);
        }
    }
}

/// On a follower: lets go of the dead rows that these slots have kept for standbys since this node led
/// (`hot_standby_feedback`). The follower would ask its leader to keep them for as long as nobody uses the slots here. The standbys
/// ask the new leader themselves.
pub fn release_rows(is_wanted: impl Fn(&str) -> bool) {
    for slot in slots::keeping_rows().iter().filter(|slot| slot.user.is_none() && is_wanted(&slot.name)) {
        if let Err(text) = slots::release_rows(&slot.name) {
            warning!("replication slot \"{}\" holds up vacuum: {text}", slot.name);
        }
    }
}

/// Releases the WAL before `limit` that is retained for absent members. Such a member is re-cloned unless the archive has that WAL.
fn enforce_limit(status: &Status, limit: Lsn) {
    for slot in slots::list() {
        let is_beyond = slot.user.is_none() && slot.restart.is_some_and(|restart| restart < limit);
        if !is_beyond || NodeId::from_server_name(&slot.name).is_none() {
            continue;
        }
        if was_given_up(status, &slot.name) {
            drop_slot(&slot);
        } else if let Err(text) = slots::advance(&slot.name, limit) {
            warning!("could not advance replication slot \"{}\": {text}", slot.name);
        } else {
            release_rows(|name| name == slot.name);
        }
    }
}

fn was_given_up(status: &Status, slot: &str) -> bool {
    NodeId::from_server_name(slot).is_some_and(|id| status.config.given_up.contains_key(&id))
}

/// The other members that receive WAL.
fn streaming_members(status: &Status) -> impl Iterator<Item = NodeId> + '_ {
    let members = status.config.members.iter();
    members.filter(|(id, member)| **id != status.node && member.mode != Mode::Referee).map(|(id, _)| *id)
}

/// The slots of the standbys that must have a change before logical replication sends it. Otherwise its consumers
/// could have changes that the next leader lacks.
///
/// A leader names only the voters that stream now, so that logical replication does not wait for one that is away.
/// That is enough if no node can be elected that lacks their WAL. A
/// follower names all voters: the list is already in force when it is promoted.
pub fn awaited_by_logical(status: &Status) -> Vec<String> {
    let existing = slots::list();
    let of = |id: NodeId| existing.iter().find(|slot| slot.name == id.server_name() && !slot.lost);
    let voters: Vec<&SlotState> =
        status.config.wal_voters().filter(|id| *id != status.node).filter_map(of).collect();
    let streaming: Vec<&SlotState> = voters.iter().copied().filter(|slot| slot.user.is_some()).collect();
    let leads = !recovery::in_progress();
    let streams = |id: NodeId| streaming.iter().any(|slot| slot.name == id.server_name());
    let awaited = if leads && status.config.consumer_rule(status.node).survives_election(streams) {
        streaming
    } else {
        voters
    };
    awaited.into_iter().map(|slot| slot.name.clone()).collect()
}

fn create_slot(id: NodeId) {
    let name = id.server_name();
    match slots::create(&name) {
        Ok(()) => AGENT.log(&format!("created replication slot \"{name}\"")),
        // The new member may have made its slot itself, to copy this node.
        Err(_) if slots::list().iter().any(|slot| slot.name == name) => {}
        Err(text) => warning!("could not create replication slot \"{name}\": {text}"),
    }
}

fn drop_slot(slot: &SlotState) {
    if slot.user.is_some() {
        return;
    }
    match slots::drop(&slot.name) {
        Ok(()) => AGENT.log(&format!("dropped replication slot \"{}\"", slot.name)),
        Err(text) => warning!("could not drop replication slot \"{}\": {text}", slot.name),
    }
}

/// Whether a member is online, and this leader still has all WAL that the member lacks.
fn can_stream(status: &Status, id: NodeId) -> bool {
    let oldest = board::agent().oldest_wal.load(Ordering::Relaxed);
    let member = status.members.iter().find(|member| member.id == id && member.online);
    let position = member.and_then(|member| member.position);
    oldest != 0 && position.is_some_and(|position| position.lsn.0 >= oldest)
}

/// Drops a slot that has lost WAL, and creates it again. If the member streams through the old slot, that stream
/// is ended first, because the slot keeps no WAL for it.
fn recreate(slot: &SlotState, id: NodeId) {
    slot.user.into_iter().for_each(backends::terminate);
    let is_free = || slots::list().iter().all(|now| now.name != slot.name || now.lost && now.user.is_none());
    if wait::until(IN_USE_TIMEOUT, is_free) {
        drop_slot(&SlotState { user: None, ..slot.clone() });
        create_slot(id);
    }
}

/// The slots of a former leader are where its followers were, and new ones begin at the last checkpoint. If the archive lacks older
/// WAL, a slot is moved back to that, as far as this node has it or may fetch it. Returns whether it was.
fn keep_for_archive(slot: &SlotState, needed: Option<Lsn>) -> bool {
    let (Some(needed), Some(restart), Some(replayed)) = (needed, slot.restart, recovery::replayed()) else {
        return false;
    };
    if needed >= restart {
        return false;
    }
    let moved = kept::begins_at(replayed).map_err(Diagnostic::of).and_then(|oldest| {
        let from = if needed >= kept::limit(replayed.lsn) { needed } else { needed.max(oldest) };
        let from = from.max(kept::own_limit(replayed.lsn));
        if from < restart { slots::move_to(&slot.name, from).map(|()| true) } else { Ok(false) }
    });
    moved.unwrap_or_else(|text| {
        warning!("could not keep the WAL that the archive lacks: {text}");
        false
    })
}

/// Where a member's WAL ends, as it last said.
fn position(status: &Status, id: NodeId) -> Option<Position> {
    status.members.iter().find(|member| member.id == id)?.position
}

/// Advances the slot of a member that receives its WAL from another node. `own` is how far this one has come.
fn advance(slot: &SlotState, status: &Status, id: NodeId, own: Option<Position>, needed: Option<Lsn>) {
    let (Some(member), Some(own), Some(restart)) = (position(status, id), own, slot.restart) else { return };
    let Some(to) = safe_to_release(member, own) else { return };
    let to = to.min(needed.unwrap_or(to));
    if to > restart
        && let Err(text) = slots::advance(&slot.name, to)
    {
        warning!("could not advance replication slot \"{}\": {text}", slot.name);
    }
}

/// How far this node may advance a member's slot: as far as both of them have come, and only if they are on the same
/// timeline. A member on another one may need the WAL from where the two have diverged.
fn safe_to_release(member: Position, replayed: Position) -> Option<Lsn> {
    (member.timeline == replayed.timeline).then(|| member.lsn.min(replayed.lsn))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_goes_no_further_than_its_member_and_this_node() {
        let at = |timeline, lsn| Position { timeline, lsn: Lsn(lsn) };
        assert_eq!(safe_to_release(at(3, 50), at(3, 90)), Some(Lsn(50)));
        assert_eq!(safe_to_release(at(3, 90), at(3, 50)), Some(Lsn(50)));
        assert_eq!(safe_to_release(at(2, 90), at(3, 50)), None);
    }
}

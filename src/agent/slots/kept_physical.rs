//! Consumers of WAL that are no members, such as a backup server, find their replication slot on each leader, where they
//! have left off. Somebody makes the slot on the leader. Every other node keeps a copy of it (`biha.keep_slots`), and moves
//! it on behind the consumer.
//!
//! **Architecture invariant:** a copy is never ahead of its consumer, and a follower's own slots stay as they are. The file
//! `pg_biha/slots` says which slots are copies, or become copies as soon as another node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::SystemTime;

use biha_core::{CopyStep, Diagnostic, FollowerWal, KeptSlot, Lsn, Timeline, next_copy_step};
use pgrx::{PgLogLevel, PgSqlErrorCode, warning};

use super::members::release_rows;
use crate::board::{self, Status};
use crate::files::slot_directory;
use crate::pg::report::ToPostgres;
use crate::pg::wal::slots::{self, SlotState};
use crate::pg::wal::wal_page;
use crate::pg::{recovery, xlog};
use crate::settings::log_level::AGENT;
use crate::settings::{guc, keep_slots};
use crate::wal::{history, kept, slots as kept_slots};

/// Keeps copies of the leader's slots, or tells the others of its own.
#[derive(Default)]
pub struct KeptPhysicalSlots {
    /// What the file says; `None` before it was read.
    copies: Option<BTreeSet<String>>,
    /// The node has followed since this process began.
    followed: bool,
    /// These times reveal a local slot that was dropped and created again between two checks.
    created: BTreeMap<String, SystemTime>,
    /// Slots of which the log already says that they have lost WAL.
    reported: BTreeSet<String>,
    /// What the log says of copies that could not be changed.
    failures: BTreeMap<String, String>,
}

impl KeptPhysicalSlots {
    /// To be called once a second. A leader's slots are returned, for the other members; a follower returns `None`.
    pub fn maintain(&mut self, status: &Status) -> Option<Vec<KeptSlot>> {
        let result = if recovery::in_progress() {
            self.followed = true;
            self.follow(status).map(|()| None)
        } else {
            self.lead().map(Some)
        };
        result.unwrap_or_else(|error| {
            warning!("could not keep the leader's replication slots: {error}");
            None
        })
    }

    fn lead(&mut self) -> io::Result<Vec<KeptSlot>> {
        if self.followed {
            self.take_over()?;
            self.followed = false;
        }
        let mut own = kept_slots::made_by_users();
        self.warn_of_lost(&own);
        // The consumer of such a slot stays with this node, so copies on the other nodes would never advance.
        let before = std::mem::replace(&mut self.created, creation_times(&own));
        let is_same = |name: &str| before.get(name).is_none_or(|time| self.created.get(name) == Some(time));
        let local = kept_slots::update_local(&own, |name, is_listed| is_listed && is_same(name))?;
        own.retain(|slot| !local.contains(&slot.name));
        let copies = own.iter().map(|slot| &slot.name).filter(|name| keep_slots::names(name));
        self.set_copies(copies.cloned().collect())?;
        let kept =
            |slot: SlotState| KeptSlot { name: slot.name, restart_lsn: slot.restart.unwrap_or(Lsn(0)) };
        Ok(own.into_iter().map(kept).collect())
    }

    /// Completes after a promotion what [`Self::follow`] had no time for.
    fn take_over(&mut self) -> io::Result<()> {
        let end =
            wal_page::end_of_wal().ok_or_else(|| io::Error::other("the end of the WAL is not known"))?;
        let (own, copies) = (kept_slots::made_by_users(), self.copies()?.clone());
        let told = board::leader_wal::told().into_iter().flat_map(|told| told.wal.slots);
        let told: BTreeMap<String, Lsn> = told
            .filter(|slot| keep_slots::names(&slot.name))
            .map(|slot| (slot.name, slot.restart_lsn))
            .collect();
        let of_cluster: BTreeSet<&String> = copies.iter().chain(told.keys()).collect();

        let (created, promoted) = (creation_times(&own), followed_until(end.timeline));
        kept_slots::update_local(&own, |name, is_listed| {
            let is_new = created.get(name).zip(promoted).is_some_and(|(at, promoted)| *at < promoted);
            is_listed || is_new && keep_slots::names(name) && of_cluster.iter().all(|other| *other != name)
        })?;
        // The other nodes would drop their copies of a missing slot, and would release the WAL before a slot that is too far ahead.
        for name in of_cluster {
            let needed =
                told.get(name).map(|restart| Some(end.lsn.min(*restart)).filter(|restart| restart.0 != 0));
            let step = match (own.iter().find(|slot| slot.name == *name), needed) {
                (None, Some(needed)) => CopyStep::Create(needed),
                (None, None) => CopyStep::Create(Some(kept::begins_at(end)?)),
                (Some(copy), Some(Some(needed)))
                    if copies.contains(name)
                        && copy.user.is_none()
                        && !copy.lost
                        && !copy.as_copy().is_ready(needed) =>
                {
                    CopyStep::Move(needed)
                }
                _ => continue,
            };
            self.carry_out(Step::Copy(name, step));
        }
        Ok(())
    }

    fn follow(&mut self, status: &Status) -> io::Result<()> {
        let (Some(told), Some(replayed)) = (kept_slots::told(status), recovery::replayed()) else {
            return Ok(());
        };
        // Before this node is on the leader's timeline, the consumer may need the WAL from where the two have diverged.
        if replayed.timeline != status.term.0 {
            return Ok(());
        }
        let wanted: Vec<_> = told.into_iter().filter(|slot| keep_slots::names(&slot.name)).collect();
        let (own, mut copies) = (kept_slots::made_by_users(), self.copies()?.clone());
        self.created = creation_times(&own);
        // A name that the leader uses must be announced when this node leads, or the other nodes would drop their copies.
        kept_slots::update_local(&own, |name, is_listed| {
            (is_listed || keep_slots::names(name) && !copies.contains(name))
                && wanted.iter().all(|slot| slot.name != name)
        })?;
        if wanted.is_empty() && copies.is_empty() {
            return Ok(());
        }
        // Copies are written down before they are made, and forgotten only once they are gone.
        copies.retain(|name| has(&own, name) || wanted.iter().any(|slot| slot.name == *name));
        copies.extend(wanted.iter().map(|slot| &slot.name).filter(|name| !has(&own, name)).cloned());
        self.set_copies(copies.clone())?;
        release_rows(|name| copies.contains(name));
        // A copy also retains the WAL that this node has yet to fetch.
        let fetchable = kept::limit(replayed.lsn).max(xlog::removed_up_to());
        let owed = wanted.iter().map(|slot| slot.restart_lsn).filter(|restart| *restart >= fetchable);
        let wal =
            FollowerWal { oldest: owed.fold(kept::begins_at(replayed)?, Lsn::min), replayed: replayed.lsn };
        for step in
            steps(&wanted, &own, &copies, wal).into_iter().take_while(|_| !board::orders::is_pending())
        {
            self.carry_out(step);
        }
        // A promotion would recreate a dropped copy that is still listed.
        let left = kept_slots::made_by_users();
        copies.retain(|name| has(&left, name) || wanted.iter().any(|slot| slot.name == *name));
        self.set_copies(copies)
    }

    fn warn_of_lost(&mut self, own: &[SlotState]) {
        self.reported.retain(|name| own.iter().any(|slot| slot.lost && slot.name == *name));
        for slot in own.iter().filter(|slot| slot.lost) {
            if self.reported.insert(slot.name.clone()) {
                warn_of_lost(&slot.name);
            }
        }
    }

    fn carry_out(&mut self, step: Step) {
        let (name, done, result) = match step {
            Step::Copy(name, CopyStep::Create(from)) => (name, "created", slots::create_from(name, from)),
            Step::Copy(name, CopyStep::Move(to)) => (name, "", slots::move_to(name, to)),
            Step::Copy(name, CopyStep::Replace(from)) => {
                (name, "recreated", slots::drop(name).and_then(|()| slots::create_from(name, Some(from))))
            }
            Step::Drop(name) => (name, "dropped", slots::drop(name)),
        };
        match result {
            Ok(()) => {
                self.failures.remove(name);
                if !done.is_empty() {
                    AGENT.log(&format!("{done} the copy of the leader's replication slot \"{name}\""));
                }
            }
            // It is tried again each second.
            Err(text)
                if self.failures.insert(name.to_owned(), text.to_string()).as_ref()
                    != Some(&text.message) =>
            {
                warning!("could not keep the leader's replication slot \"{name}\": {text}");
            }
            Err(_) => {}
        }
    }

    fn copies(&mut self) -> io::Result<&BTreeSet<String>> {
        if self.copies.is_none() {
            self.copies = Some(kept_slots::read_copies()?);
        }
        Ok(self.copies.get_or_insert_default())
    }

    fn set_copies(&mut self, copies: BTreeSet<String>) -> io::Result<()> {
        if *self.copies()? != copies {
            // After an error it is not known what the file says.
            self.copies = None;
            kept_slots::write_copies(&copies)?;
            self.copies = Some(copies);
        }
        Ok(())
    }
}

/// When this node opened the timeline, if another node had led until then. The answer comes from files, so that a restart between the
/// creation of a slot and the promotion makes no difference.
fn followed_until(timeline: Timeline) -> Option<SystemTime> {
    let parent = history::read_as_postgresql(timeline).ok()?.iter().rev().nth(1)?.timeline;
    kept_slots::leader_of(parent).filter(|leader| *leader != guc::node_id())?;
    Path::new(&history::path(timeline)).metadata().ok()?.modified().ok()
}

/// Empty on a file system that does not record these times.
fn creation_times(slots: &[SlotState]) -> BTreeMap<String, SystemTime> {
    let created = |name| Path::new(slot_directory::DIR).join(name).metadata().ok()?.created().ok();
    slots.iter().filter_map(|slot| Some((slot.name.clone(), created(&slot.name)?))).collect()
}

fn has(slots: &[SlotState], name: &str) -> bool {
    slots.iter().any(|slot| slot.name == name)
}

/// A change of a follower's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step<'a> {
    /// Change the copy of this slot, or make it.
    Copy(&'a str, CopyStep),
    /// The slot was dropped on the leader.
    Drop(&'a str),
}

/// What is to be done so that the follower's `copies` among its `own` slots are as the leader's slots that it `wanted`.
fn steps<'a>(
    wanted: &'a [KeptSlot],
    own: &'a [SlotState],
    copies: &BTreeSet<String>,
    wal: FollowerWal,
) -> Vec<Step<'a>> {
    let is_free_copy = |slot: &&SlotState| copies.contains(&slot.name) && slot.user.is_none();
    let gone = |slot: &&SlotState| !wanted.iter().any(|wanted| wanted.name == slot.name);
    let mut steps: Vec<_> =
        own.iter().filter(is_free_copy).filter(gone).map(|slot| Step::Drop(&slot.name)).collect();
    for KeptSlot { name, restart_lsn } in wanted {
        let own = own.iter().find(|slot| slot.name == *name);
        if own.is_none_or(|slot| is_free_copy(&slot)) {
            let step = next_copy_step(*restart_lsn, own.map(SlotState::as_copy), wal);
            steps.extend(step.map(|step| Step::Copy(name, step)));
        }
    }
    steps
}

fn warn_of_lost(name: &str) {
    let text = format!("replication slot \"{name}\" has lost WAL that its consumer needs");
    Diagnostic::new(text).detail("The consumer fell behind by more WAL than max_slot_wal_keep_size allows.").hint("Restart the consumer with a new slot. For Barman: \"barman receive-wal --drop-slot SERVER\", \"barman receive-wal \
             --reset SERVER\", and a minute later \"barman backup SERVER\".").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAL: FollowerWal = FollowerWal { oldest: Lsn(100), replayed: Lsn(500) };

    #[test]
    fn only_copies_are_touched_and_only_unused_ones() {
        let leaders = [KeptSlot { name: "w".to_owned(), restart_lsn: Lsn(300) }];
        let own = |user| [SlotState { name: "w".to_owned(), user, restart: Some(Lsn(200)), lost: false }];
        let (free, used) = (own(None), own(Some(4711)));
        let (none, copies) = (BTreeSet::new(), BTreeSet::from(["w".to_owned()]));
        assert_eq!(steps(&leaders, &free, &copies, WAL), [Step::Copy("w", CopyStep::Move(Lsn(300)))]);
        assert_eq!(steps(&leaders, &used, &copies, WAL), []);
        assert_eq!(steps(&leaders, &free, &none, WAL), []);
        assert_eq!(steps(&[], &free, &none, WAL), [], "a follower's own");
        assert_eq!(steps(&[], &free, &copies, WAL), [Step::Drop("w")]);
        assert_eq!(steps(&[], &used, &copies, WAL), []);
    }
}

//! Logical replication slots: those of subscribers, and of other consumers of logical decoding.
//!
//! Such a consumer finds its slot on each leader. The leader tells the others its slots as they are. A follower copies them, with the
//! states of decoding that PostgreSQL has saved: without its state a consumer could miss transactions that committed beside a long one.
//! A copy is good once the leader keeps the dead rows of the catalog for this node. With `sync_replication_slots`, PostgreSQL copies the
//! failover slots instead.
//!
//! **Architecture invariant:** a copy has only positions that a leader's slot has had, so it is never ahead of its consumer. What is not good is
//! dropped before a promotion. Otherwise a consumer would miss changes, or get wrong ones, and nobody would know.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use biha_core::{
    DecodingState, Diagnostic, LogicalSlot, LogicalSlots, Lsn, Member, NodeId, Position, Timeline,
    TimelineEntry, failure,
};
use biha_health::backups::SlotFate;
use pgrx::{PgLogLevel, PgSqlErrorCode, warning};

use crate::board::{self, Status};
use crate::files::state_files;
use crate::pg::processes::wait;
use crate::pg::report::ToPostgres;
use crate::pg::wal::slots::{self, Logical, SlotState};
use crate::pg::wal::{status, walreceiver};
use crate::pg::{compat, recovery, xlog};
use crate::settings::guc;
use crate::settings::log_level::AGENT;
use crate::wal::logical_slots::{self as files, Good};
use crate::wal::{end, kept};

/// How long a promotion waits for a process that uses a slot which must be dropped first. On a standby no process
/// can use such a slot for longer than a moment.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(1);

/// Copies the leader's slots, or tells the others of its own.
#[derive(Default)]
pub struct KeptLogicalSlots {
    /// What the others were told last, if this node leads.
    told: Option<LogicalSlots>,
    /// What the leader of this timeline has said, until this node has replayed all that it speaks of. A follower that is always a little
    /// behind would never come to use it otherwise.
    heard: Option<(Timeline, LogicalSlots)>,
    /// What the log says of copies that could not be changed.
    failures: BTreeMap<String, String>,
}

impl KeptLogicalSlots {
    /// On a leader, once a second. Returns what the other members are to know; `None` as long as that is not certain.
    pub fn lead(&mut self, status: &Status) -> Option<LogicalSlots> {
        match own_slots(status) {
            Ok(slots) => self.told = slots.or(self.told.take()),
            Err(error) => warning!("could not read the logical replication slots: {error}"),
        }
        self.told.clone()
    }

    /// On a follower, once a second.
    pub fn follow(&mut self, status: &Status) {
        if let Some(replayed) = recovery::replayed() {
            if !files::are_kept() {
                drop_overtaken(replayed);
            } else if files::are_synchronized() {
                // Such a slot would prevent PostgreSQL's copy.
                drop_all(find_of_earlier_timelines(replayed));
            }
        }
        // Before sessions are let in, the replay drops databases without a lock, and this process could hold a slot of one.
        if !recovery::accepts_sessions() {
            return;
        }
        let result = if is_cascaded(status) {
            ask_for_rows(&[], &Good::new());
            self.drop_copies()
        } else {
            self.copy(status)
        };
        if let Err(error) = result {
            warning!("could not copy the leader's logical replication slots: {error}");
        }
    }

    fn drop_copies(&mut self) -> io::Result<()> {
        let mut copies: Vec<String> = files::read_good()?.into_keys().collect();
        copies.extend(slots::synchronized().into_iter().map(|copy| copy.slot.name));
        let is_unused_copy =
            |slot: &&SlotState| slot.user.is_none() && !slot.lost && copies.contains(&slot.name);
        for SlotState { name, .. } in slots::logical().iter().filter(is_unused_copy) {
            let dropped = slots::drop(name);
            if dropped.is_ok() {
                AGENT.log(&format!("dropped the copy of logical replication slot \"{name}\": this node streams from a follower"));
            }
            self.report(name, dropped);
        }
        Ok(())
    }

    fn copy(&mut self, status: &Status) -> io::Result<()> {
        let (Some(told), Some(replayed)) = (files::told(status), recovery::replayed()) else {
            return Ok(());
        };
        let timeline = status.term.0;
        if replayed.timeline != timeline {
            return Ok(());
        }
        let own = slots::persistent_logical();
        let mut good = files::read_good()?;
        if !files::are_synchronized() {
            adopt_synchronized(&mut good)?;
        }
        let wanted: Vec<LogicalSlot> =
            told.slots.iter().filter(|slot| files::is_copied(slot)).cloned().collect();
        ask_for_rows(&wanted, &good);
        if own.is_empty() && told.slots.is_empty() && good.is_empty() {
            return Ok(());
        }
        let rows_kept = |told: &LogicalSlots| {
            told.rows_kept.iter().find(|(id, _)| *id == status.node).map(|(_, xmin)| *xmin)
        };
        // This is done at once, however far behind this node is: it may have been away until the leader kept nothing for it.
        let mut doubtful = doubtful(&own, &good, timeline, rows_kept(&told));
        if compat::STANDBYS_DECODE {
            // A copy from a former leader would otherwise retain WAL for a slot that was dropped while this node was away.
            let is_gone = |name: &String| {
                good.get(name).is_some_and(|good_on| ![0, timeline].contains(good_on))
                    && told.slots.iter().all(|slot| slot.name != *name)
            };
            doubtful.extend(files::read_copies()?.into_iter().filter(is_gone));
        }
        if !doubtful.is_empty() {
            good.extend(doubtful.into_iter().map(|name| (name, 0)));
            files::write_good(&good)?;
        }

        if !walreceiver::is_streaming() {
            // What was heard before may not hold any more when the stream continues.
            self.heard = None;
            return Ok(());
        }
        if !wanted.is_empty()
            && !own.is_empty()
            && rows_kept(&told).is_none()
            && !status.wal_sources.contains_key(&status.node)
        {
            // A receiver that connected before hot standby began sends its first feedback only after wal_receiver_status_interval.
            walreceiver::send_feedback();
        }
        let heard =
            self.heard.take().filter(|(heard_on, _)| *heard_on == timeline).map_or(told, |(_, heard)| heard);
        if heard.slots.iter().any(|slot| slot.confirmed_flush > replayed.lsn) {
            self.heard = Some((timeline, heard));
            return Ok(());
        }
        let rows_kept = rows_kept(&heard);
        let LogicalSlots { slots: mut copied, states, rewritten, .. } = heard;
        copied.retain(files::is_copied);
        let here = Here { timeline, oldest: kept::begins_at(replayed)?, rewritten, rows_kept };
        for step in steps(&copied, &own, &good, &states, here)
            .into_iter()
            .take_while(|_| !board::orders::is_pending())
        {
            let result = carry_out(step, &states, &mut good, timeline);
            self.report(step.name(), result);
        }
        ask_for_rows(&wanted, &good);
        // What is said of slots that are gone is forgotten.
        let there = slots::logical();
        let left: Good = good
            .clone()
            .into_iter()
            .filter(|(name, _)| there.iter().any(|slot| slot.name == *name))
            .collect();
        if left == good { Ok(()) } else { files::write_good(&left) }
    }

    fn report(&mut self, name: &str, result: Result<(), Diagnostic>) {
        match result {
            Ok(()) => drop(self.failures.remove(name)),
            // It is tried again each second.
            Err(text)
                if self.failures.insert(name.to_owned(), text.to_string()).as_ref()
                    != Some(&text.message) =>
            {
                warning!("could not copy the leader's logical replication slot \"{name}\": {text}");
            }
            Err(_) => {}
        }
    }
}

/// Only the copies of the leader's slots ask for rows. Nothing would advance a slot that the leader lacks.
fn ask_for_rows(wanted: &[LogicalSlot], good: &Good) {
    let own = slots::persistent_logical();
    let is_copy = |own: &&Logical| {
        let name = &own.slot.name;
        let is_known = !compat::STANDBYS_DECODE || good.contains_key(name);
        is_known && !own.slot.lost && wanted.iter().any(|slot| slot.name == *name)
    };
    if files::ask_for_rows(own.iter().filter(is_copy).map(|own| &own.decoding)) {
        walreceiver::send_feedback();
    }
}

/// Takes over the copies that PostgreSQL has made while `sync_replication_slots` was on.
fn adopt_synchronized(good: &mut Good) -> io::Result<()> {
    let count = good.len();
    for copy in slots::synchronized() {
        good.entry(copy.slot.name).or_insert(0);
    }
    if good.len() == count { Ok(()) } else { files::write_good(good) }
}

/// Whether this node cannot lead and streams from a follower. Its copies would stop advancing, while its feedback would still carry their
/// `catalog_xmin` to the leader.
fn is_cascaded(status: &Status) -> bool {
    let may_lead = status.config.members.get(&status.node).is_some_and(Member::is_electable);
    !may_lead && status.wal_sources.contains_key(&status.node)
}

/// The slots of this leader, for the others; `None` if one moves on at this moment.
fn own_slots(status: &Status) -> io::Result<Option<LogicalSlots>> {
    // The rows come first. All that was removed before the slots are read none of them needs, and what is removed later none of the followers
    // for which rows are kept by now.
    let kept = slots::keeping_catalog_rows();
    let of = |id: &NodeId| kept.iter().find(|(name, _)| *name == id.server_name());
    let rows_kept: Vec<_> =
        status.config.members.keys().filter_map(|id| of(id).map(|(_, xmin)| (*id, *xmin))).collect();
    let own = slots::persistent_logical();
    remember_own(&own)?;
    help_on(&own, &rows_kept).map_err(io::Error::other)?;
    let mut slots: Vec<_> = own.into_iter().filter(|own| !own.slot.lost).map(|own| own.decoding).collect();
    let mut states: Vec<DecodingState> = Vec::new();
    for slot in &mut slots {
        let lsn = slot.restart_lsn;
        if states.iter().all(|state| state.lsn != lsn) {
            states.extend(files::read_state(lsn)?.map(|content| DecodingState { lsn, content }));
        }
        slot.has_state = states.iter().any(|state| state.lsn == lsn);
    }
    // A checkpoint removes the state of a slot that has moved on. That slot did not begin without one.
    let now = slots::persistent_logical();
    let stays = |slot: &LogicalSlot| {
        now.iter().any(|now| now.slot.name == slot.name && now.decoding.restart_lsn == slot.restart_lsn)
    };
    let is_certain = slots.iter().all(|slot| slot.has_state || stays(slot));
    let rewritten = files::last_rewrite()?;
    Ok(is_certain.then_some(LogicalSlots { slots, states, rewritten, rows_kept }))
}

/// Lets slots in use move on that are behind the rows which are kept for a follower. The former leader may have told that one of a later
/// position, and it has no good copy until the slot has come so far. A slot moves on only where the WAL says which transactions run.
fn help_on(own: &[Logical], rows_kept: &[(NodeId, u32)]) -> Result<(), Diagnostic> {
    let is_behind =
        |own: &Logical| rows_kept.iter().any(|(_, kept)| !is_at_or_before(*kept, own.decoding.catalog_xmin));
    if !own.iter().any(|own| own.slot.user.is_some() && is_behind(own)) {
        return Ok(());
    }
    wait::caught(|| {
        xlog::log_running_transactions();
        Ok(())
    })
}

/// Writes down that this leader's slots are good on its timeline, for the time when it follows.
fn remember_own(own: &[Logical]) -> io::Result<()> {
    let Some(timeline) = xlog::timeline_in_production() else { return Ok(()) };
    let good: Good = own.iter().map(|own| (own.slot.name.clone(), timeline)).collect();
    if files::read_good()? == good { Ok(()) } else { files::write_good(&good) }
}

/// This follower.
#[derive(Clone, Copy, Debug)]
struct Here {
    /// The leader's timeline, which it replays.
    timeline: Timeline,
    /// Its WAL is there without a gap from here on.
    oldest: Lsn,
    /// A table of the catalog was rewritten here. A node without a logical slot keeps nothing of what decoding from before needs.
    rewritten: Lsn,
    /// The leader keeps dead rows of the catalog for it, for this transaction and later ones.
    rows_kept: Option<u32>,
}

/// A change of a follower's logical slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step<'a> {
    /// Make a copy. It is not good yet: nobody keeps rows for it.
    Create(&'a LogicalSlot),
    /// Make a copy as the leader's slot is. It is good.
    Update(&'a LogicalSlot),
    /// The copy keeps its restart position and takes over only the position that the consumer has confirmed. It is good.
    Confirm(&'a LogicalSlot, Lsn),
    /// The slot was dropped on the leader, or the copy has lost WAL or rows.
    Drop(&'a str),
    /// The slot was good under a former leader, and this one has none.
    End(&'a SlotState),
}

impl<'a> Step<'a> {
    fn name(self) -> &'a str {
        match self {
            Step::Create(slot) | Step::Update(slot) | Step::Confirm(slot, _) => &slot.name,
            Step::Drop(name) => name,
            Step::End(slot) => &slot.name,
        }
    }
}

/// The copies that were good on this timeline, and for which the leader does not keep the rows any more.
fn doubtful(own: &[Logical], good: &Good, timeline: Timeline, rows_kept: Option<u32>) -> Vec<String> {
    let is_kept =
        |own: &Logical| rows_kept.is_some_and(|kept| is_at_or_before(kept, own.decoding.catalog_xmin));
    let doubtful = own.iter().filter(|own| good.get(&own.slot.name) == Some(&timeline) && !is_kept(own));
    doubtful.map(|own| own.slot.name.clone()).collect()
}

/// What is to be done so that the follower's `own` slots are as the leader's slots that it `wanted`.
fn steps<'a>(
    wanted: &'a [LogicalSlot],
    own: &'a [Logical],
    good: &Good,
    states: &[DecodingState],
    here: Here,
) -> Vec<Step<'a>> {
    // Since version 16 somebody may have made a slot here, to read from this standby.
    let is_copy = |own: &&Logical| !compat::STANDBYS_DECODE || good.contains_key(&own.slot.name);
    let is_wanted = |own: &Logical| wanted.iter().any(|slot| slot.name == own.slot.name);
    let gone = own.iter().filter(is_copy).filter(|own| own.slot.user.is_none() && !is_wanted(own));
    let mut steps: Vec<_> = gone
        .filter_map(|Logical { slot, .. }| match good.get(&slot.name) {
            Some(timeline) if [0, here.timeline].contains(timeline) => Some(Step::Drop(&slot.name)),
            // The replay watches over it. If this node leads next, its consumer can continue.
            _ if compat::STANDBYS_DECODE => None,
            _ => Some(Step::End(slot)),
        })
        .collect();
    for leaders in wanted {
        let own = own.iter().find(|own| own.slot.name == leaders.name);
        let known = own.and(good.get(&leaders.name));
        let has_all = here.oldest <= leaders.restart_lsn
            && (!leaders.has_state || states.iter().any(|state| state.lsn == leaders.restart_lsn))
            // Only a copy that is good has been here since before the table was rewritten.
            && (here.rewritten < leaders.restart_lsn || known.is_some_and(|timeline| *timeline != 0));
        let are_rows_kept = here.rows_kept.is_some_and(|kept| is_at_or_before(kept, leaders.catalog_xmin));
        let is_good = known == Some(&here.timeline);
        let step = match own {
            None => has_all.then_some(Step::Create(leaders)),
            Some(own) if own.slot.user.is_some() => None,
            Some(own) if own.slot.lost => Some(Step::Drop(&own.slot.name)),
            Some(own) if !is_copy(&own) => None,
            Some(own) if has_all && are_rows_kept => {
                let is_same =
                    LogicalSlot { has_state: leaders.has_state, ..own.decoding.clone() } == *leaders;
                (!is_same || !is_good).then_some(Step::Update(leaders))
            }
            Some(Logical { decoding: own, .. }) if stays_good(own, leaders, known.copied(), here) => {
                let confirmed = own.confirmed_flush.max(leaders.confirmed_flush);
                (confirmed != own.confirmed_flush || !is_good).then_some(Step::Confirm(own, confirmed))
            }
            Some(_) => None,
        };
        steps.extend(step);
    }
    steps
}

/// Whether a copy that was last good on the timeline `known` is good on the current one with its own restart position.
///
/// The copy cannot take the leader's restart position if the saved state is too large for a message. Nor can it if a new leader's slot is
/// behind the copy, as after a switchover: feedback never moves the `catalog_xmin` of this node's slot on the leader backwards
/// (`PhysicalReplicationSlotNewXmin` in walsender.c). But the leader's slot has then protected all rows that the copy needs.
fn stays_good(own: &LogicalSlot, leaders: &LogicalSlot, known: Option<Timeline>, here: Here) -> bool {
    let is_same_slot =
        (own.database, &own.plugin, own.two_phase) == (leaders.database, &leaders.plugin, leaders.two_phase);
    let were_rows_kept =
        known == Some(here.timeline) || is_at_or_before(leaders.catalog_xmin, own.catalog_xmin);
    is_same_slot
        && known.is_some_and(|timeline| timeline != 0)
        && were_rows_kept
        && here.rows_kept.is_some_and(|kept| is_at_or_before(kept, own.catalog_xmin))
        && here.oldest <= own.restart_lsn
}

/// The name of a logical slot with which this server would start only if it can decode. A follower's copies do not stay
/// (`lifecycle/start/logical_copies.rs`).
pub fn that_stays() -> Option<String> {
    let copies = if recovery::in_progress() { files::read_good().unwrap_or_default() } else { Good::new() };
    slots::logical().into_iter().map(|slot| slot.name).find(|name| !copies.contains_key(name))
}

/// Whether a transaction has the same number as another, or an earlier one. The numbers wrap around after 2^32.
fn is_at_or_before(one: u32, other: u32) -> bool {
    one.wrapping_sub(other).cast_signed() <= 0
}

fn carry_out(
    step: Step<'_>,
    states: &[DecodingState],
    good: &mut Good,
    timeline: Timeline,
) -> Result<(), Diagnostic> {
    let is_known = good.get(step.name()) == Some(&timeline);
    let mut set_good = |name: &str, on| {
        if good.insert(name.to_owned(), on) == Some(on) {
            return Ok(());
        }
        files::write_good(good).map_err(|error| failure!("could not record its status: {error}"))
    };
    let copy = |slot: &LogicalSlot, is_new| {
        states
            .iter()
            .filter(|state| state.lsn == slot.restart_lsn)
            .try_for_each(files::write_state)
            .map_err(|error| failure!("could not write its state: {error}"))?;
        slots::copy_logical(slot, is_new)
    };
    match step {
        Step::Create(slot) => {
            set_good(&slot.name, 0)?;
            copy(slot, true)?;
            walreceiver::send_feedback();
        }
        Step::Update(slot) | Step::Confirm(slot, _) => {
            match step {
                Step::Confirm(_, confirmed_flush) => {
                    slots::copy_logical(&LogicalSlot { confirmed_flush, ..slot.clone() }, false)?
                }
                _ => copy(slot, false)?,
            }
            if !is_known {
                AGENT.log(&format!("this node has a copy of logical replication slot \"{}\"", slot.name));
            }
            set_good(&slot.name, timeline)?;
        }
        Step::Drop(name) => {
            slots::drop(name)?;
            AGENT.log(&format!("dropped the copy of logical replication slot \"{name}\""));
        }
        Step::End(slot) => {
            drop_logical(slot);
        }
    }
    Ok(())
}

/// Drops the logical slots that are not good on the timeline where this node's WAL ends. Another leader may have removed the dead
/// rows of the catalog with which their WAL is decoded. If this node led, it would decode wrongly, or crash. Returns whether none is left
/// to be dropped.
fn drop_overtaken(end: Position) -> bool {
    let unfinished = files::read_good()
        .map_err(Diagnostic::of)
        .map(|good| slots::logical().into_iter().filter(|slot| good.get(&slot.name) == Some(&0)).collect());
    let are_unfinished_gone = drop_all(unfinished);
    drop_all(find_of_earlier_timelines(end)) && are_unfinished_gone
}

fn drop_all(found: Result<Vec<SlotState>, Diagnostic>) -> bool {
    match found {
        Ok(slots) => slots.iter().filter(|slot| !drop_logical(slot)).count() == 0,
        Err(text) => {
            warning!("could not find out whether logical replication slots are still valid: {text}");
            false
        }
    }
}

fn find_of_earlier_timelines(end: Position) -> Result<Vec<SlotState>, Diagnostic> {
    let mut suspects = slots::of_a_primary();
    if !suspects.is_empty() {
        let good = files::read_good().map_err(Diagnostic::of)?;
        let state = state_files::load_state(status::system_identifier()).map_err(Diagnostic::of)?;
        suspects.retain(|slot| match good.get(&slot.name) {
            Some(timeline) => ![0, end.timeline].contains(timeline),
            None => is_overtaken(slot.restart, &state.timelines, guc::node_id(), end),
        });
    }
    Ok(suspects)
}

/// Does the same before a promotion, because consumers may connect as soon as the server accepts writes.
pub fn prepare_promotion() {
    let keeps = files::are_kept();
    if !keeps && slots::logical().is_empty() {
        return;
    }
    let dropped = end::find().map(|end| {
        if keeps {
            warn_of_missing(end.position);
        }
        wait::until(IN_USE_TIMEOUT, || drop_overtaken(end.position))
    });
    if !matches!(dropped, Ok(true)) {
        warning!("logical replication slots may be left from a former leadership of this node");
    }
}

/// Names the slots of the last leader of which this node never had a copy.
fn warn_of_missing(end: Position) {
    let Some(told) = board::leader_wal::told().filter(|told| told.term.0 == end.timeline) else { return };
    let own = slots::logical();
    let is_missing =
        |slot: &&LogicalSlot| files::is_copied(slot) && own.iter().all(|own| own.name != slot.name);
    for slot in told.wal.logical.slots.iter().filter(is_missing) {
        warn_of_end(
            &slot.name,
            format!(
                "logical replication slot \"{}\" would be lost in a failover: this node has no copy of it yet",
                slot.name
            ),
        );
    }
}

/// Has another leader written WAL after `restart`, up to which the slot's consumer has read?
fn is_overtaken(
    restart: Option<Lsn>,
    timelines: &BTreeMap<Timeline, TimelineEntry>,
    own: NodeId,
    replayed: Position,
) -> bool {
    let others = timelines.range(..=replayed.timeline).filter(|(_, entry)| entry.leader != own);
    others.map(|(_, entry)| entry.fork).any(|fork| restart.is_none_or(|restart| restart < fork))
}

/// Drops the slot unless it is in use. Returns whether it is gone.
fn drop_logical(slot: &SlotState) -> bool {
    if slot.user.is_some() {
        return false;
    }
    let name = &slot.name;
    if let Err(text) = slots::drop(name) {
        warning!("could not drop logical replication slot \"{name}\": {text}");
        return false;
    }
    warn_of_end(
        name,
        format!("dropped logical replication slot \"{name}\": another node has led since it was made here"),
    );
    true
}

fn warn_of_end(name: &str, text: String) {
    super::losses::report_unless_on_leader(name, SlotFate::ChangeOfLeader);
    Diagnostic::new(text).detail("Changes that its consumer had not read by then can no longer be decoded on this node.").hint("Recreate the slot on the leader and have its consumer copy the tables again: a new slot begins with the changes \
             made after it.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}

#[cfg(test)]
mod tests {
    use biha_core::Term;

    use super::*;

    /// A follower on timeline 5, for which rows are kept from transaction 700 on.
    const HERE: Here = Here { timeline: 5, oldest: Lsn(100), rewritten: Lsn(0), rows_kept: Some(700) };

    fn leaders(restart: u64, catalog_xmin: u32) -> LogicalSlot {
        LogicalSlot {
            name: "cdc".to_owned(),
            database: 5,
            plugin: "pgoutput".to_owned(),
            two_phase: false,
            two_phase_at: Lsn(0),
            restart_lsn: Lsn(restart),
            catalog_xmin,
            confirmed_flush: Lsn(restart + 50),
            has_state: true,
            failover: Some(false),
        }
    }

    fn copy(restart: u64, catalog_xmin: u32) -> Logical {
        let slot = SlotState { name: "cdc".to_owned(), user: None, restart: Some(Lsn(restart)), lost: false };
        Logical { slot, decoding: LogicalSlot { has_state: false, ..leaders(restart, catalog_xmin) } }
    }

    /// What happens to this copy, which is good on that timeline, or to no copy.
    fn step(wanted: Option<&LogicalSlot>, own: Option<&Logical>, good: Option<Timeline>, here: Here) -> char {
        let (wanted, own): (Vec<_>, Vec<_>) =
            (wanted.cloned().into_iter().collect(), own.cloned().into_iter().collect());
        let good = good.map(|timeline| ("cdc".to_owned(), timeline)).into_iter().collect();
        let states = [DecodingState { lsn: Lsn(300), content: vec![1] }];
        let steps = steps(&wanted, &own, &good, &states, here);
        assert!(steps.len() <= 1, "{steps:?}");
        steps.first().map_or('-', |step| match step {
            Step::Create(_) => 'c',
            Step::Update(_) => 'u',
            Step::Confirm(..) => 'p',
            Step::Drop(_) => 'd',
            Step::End(_) => 'e',
        })
    }

    #[test]
    fn a_copy_is_made_where_everything_is_there_that_decoding_needs() {
        let create = |leaders, here| step(Some(&leaders), None, None, here);
        assert_eq!(create(leaders(300, 800), HERE), 'c');
        assert_eq!(create(leaders(300, 800), Here { oldest: Lsn(301), ..HERE }), '-', "not the WAL");
        assert_eq!(create(leaders(200, 800), HERE), '-', "not the state");
        assert_eq!(
            create(leaders(300, 800), Here { rewritten: Lsn(300), ..HERE }),
            '-',
            "not what was rewritten"
        );
        assert_eq!(create(LogicalSlot { has_state: false, ..leaders(200, 800) }, HERE), 'c', "it needs none");
    }

    #[test]
    fn a_copy_is_good_only_while_its_rows_are_kept() {
        let (now, old) = (leaders(300, 800), copy(200, 750));
        let update = |good, here| step(Some(&now), Some(&old), good, here);
        assert_eq!(update(Some(0), HERE), 'u');
        assert_eq!(update(Some(0), Here { rows_kept: None, ..HERE }), '-');
        assert_eq!(update(Some(0), Here { rows_kept: Some(801), ..HERE }), '-', "not all that it needs");
        let is_doubtful = |timeline, rows_kept| {
            let good = Good::from([("cdc".to_owned(), timeline)]);
            !doubtful(std::slice::from_ref(&old), &good, 5, rows_kept).is_empty()
        };
        assert!(is_doubtful(5, None) && is_doubtful(5, Some(751)));
        assert!(!is_doubtful(5, Some(750)));
        assert!(!is_doubtful(4, None), "it was good under another leader");
        let same = copy(300, 800);
        assert_eq!(step(Some(&now), Some(&same), Some(5), HERE), '-');
        assert_eq!(step(Some(&now), Some(&same), Some(4), HERE), 'u', "good under another leader");
        assert!(is_at_or_before(u32::MAX, 3) && !is_at_or_before(3, u32::MAX), "the numbers wrap around");
    }

    #[test]
    fn a_copy_follows_the_consumer_without_the_leaders_state() {
        let (without_state, own) = (leaders(400, 900), copy(300, 800));
        let step = |good| step(Some(&without_state), Some(&own), good, HERE);
        assert_eq!(step(Some(5)), 'p');
        assert_eq!(step(Some(0)), '-', "it was never good");
        assert_eq!(step(Some(4)), '-', "this leader may have removed rows that it needs");
    }

    #[test]
    fn a_copy_that_is_ahead_of_a_new_leaders_slot_stays_good() {
        let (behind, own) = (leaders(200, 750), copy(300, 800));
        let step = |good, rows_kept| step(Some(&behind), Some(&own), Some(good), Here { rows_kept, ..HERE });
        assert_eq!(step(4, Some(800)), 'p');
        assert_eq!(step(5, Some(800)), '-', "nothing is left to do");
        assert_eq!(step(4, Some(801)), '-');
        assert_eq!(step(4, None), '-');
        assert_eq!(step(0, Some(800)), '-');
    }

    #[test]
    fn a_copy_ends_with_the_leaders_slot() {
        let own = copy(300, 800);
        assert_eq!(step(None, Some(&own), Some(5), HERE), 'd');
        assert_eq!(step(None, Some(&own), Some(0), HERE), 'd');
        let (former, not_ours) = if compat::STANDBYS_DECODE { ('-', '-') } else { ('e', 'e') };
        assert_eq!(step(None, Some(&own), Some(4), HERE), former);
        assert_eq!(step(None, Some(&own), None, HERE), not_ours);
        let mut used = own.clone();
        used.slot.user = Some(4711);
        assert_eq!(step(None, Some(&used), Some(5), HERE), '-');
        let mut lost = own;
        lost.slot.lost = true;
        assert_eq!(step(Some(&leaders(300, 800)), Some(&lost), Some(5), HERE), 'd');
    }

    #[test]
    fn a_logical_slot_is_good_until_another_node_has_led() {
        let (own, other) = (NodeId(1), NodeId(2));
        let opened = |leader, fork| TimelineEntry { term: Term(0), leader, fork: Lsn(fork) };
        let timelines = BTreeMap::from([(2, opened(own, 20)), (3, opened(other, 30)), (4, opened(own, 40))]);
        let overtaken = |restart, timeline| {
            let replayed = Position { timeline, lsn: Lsn(100) };
            is_overtaken(restart, &timelines, own, replayed)
        };
        assert!(!overtaken(Some(Lsn(10)), 2), "a restart after which the same node leads on");
        assert!(overtaken(Some(Lsn(25)), 3));
        assert!(overtaken(Some(Lsn(25)), 4), "not dropped before this node led again");
        assert!(!overtaken(Some(Lsn(45)), 4), "made when this node led again");
        assert!(overtaken(None, 3) && !overtaken(None, 2), "it keeps no WAL");
    }
}

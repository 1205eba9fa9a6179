//! Consumers of WAL that are not members, such as a backup server or a subscriber, receive only WAL that the next leader has as well
//! ([`biha_core::ConsumerRule`]). PostgreSQL refuses to stream from a position that is not in its history, and a subscriber that is
//! ahead silently skips the new leader's changes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use biha_core::wal::{Flushed, SegmentSize};
use biha_core::{Diagnostic, Lsn, Millis, NodeId, Timeline};
use once_cell::sync::OnceCell;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, warning};

use crate::board::{self, Status};
use crate::files::referee;
use crate::pg::intercept::sql_decoding;
use crate::pg::intercept::wal_stream::{self, Policy};
use crate::pg::processes::wait;
use crate::pg::report::ToPostgres;
use crate::pg::wal::{slots as pg_slots, wal_page, walreceiver};
use crate::pg::{clock, recovery, settings, xlog};
use crate::wal::{history, slots};

/// A consumer that has waited for so many ms is reported in the log.
const LOG_WAIT_AFTER: Millis = 10_000;

/// Pause between two polls of the members' positions.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Says whether the server is shutting down.
static IS_ENDING: OnceCell<fn() -> bool> = OnceCell::new();

// Only the main thread sends WAL.
thread_local! {
    /// The consumer may receive the WAL up to here.
    static SAFE: Cell<Lsn> = const { Cell::new(Lsn(0)) };
    /// The timeline that this server writes, and where that timeline begins.
    static FORK: Cell<Option<(Timeline, Lsn)>> = const { Cell::new(None) };
    /// Where the consumer waits, and when that is to be logged; `Millis::MAX` once it has been.
    static WAIT: Cell<Option<(Lsn, Millis)>> = const { Cell::new(None) };
    /// During a shutdown: the sum of the members' flush positions, and when the sum last changed.
    static PROGRESS: Cell<Option<(u128, Millis)>> = const { Cell::new(None) };
}

/// Called once, in `_PG_init` of a configured node.
pub fn init(is_ending: fn() -> bool) {
    let _ = IS_ENDING.set(is_ending);
    sql_decoding::install(await_safe);
}

/// Waits until a session that decodes through an SQL function may know of the changes whose WAL ends here. An interrupt raises an ERROR.
fn await_safe(end: Lsn) {
    while may_know(end) < end && !referee::is_referee() {
        log_long_wait();
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
}

/// To be called in the WAL sender of a physical consumer.
pub fn begin() {
    // The WAL of a referee's server is not the cluster's.
    if !referee::is_referee() {
        wal_stream::hold_back(Policy { may_have, may_know: None, must_disconnect });
    }
}

/// To be called in a WAL sender that decodes. `synchronized_standby_slots` of version 17 is no substitute: it applies only to failover
/// slots on a primary, knows nothing of sites, and takes effect only with a reload.
pub fn begin_decoding() {
    if !referee::is_referee() {
        let may_have = |_, end| may_know(end) == end;
        wal_stream::hold_back(Policy { may_have, may_know: Some(may_know), must_disconnect });
    }
}

/// Up to where a consumer may know of changes whose WAL ends here.
fn may_know(end: Lsn) -> Lsn {
    if SAFE.get() < end {
        refresh(end);
    }
    end.min(SAFE.get())
}

fn may_have(begin: Lsn, end: Lsn) -> bool {
    if is_base_backup() {
        return true;
    }
    let segment = xlog::segment_size();
    let boundary = segment.round_down(end);
    let needed = if boundary > begin { end.max(needed_to_complete(boundary, segment)) } else { end };
    SAFE.get() >= needed || refresh(end) >= needed
}

/// A base backup is consistent with its own WAL and does not continue at the next leader. It must be possible while consumers wait,
/// because the cluster has lost its redundancy then.
fn is_base_backup() -> bool {
    pg_slots::holds_temporary() || settings::get(c"application_name").as_deref() == Some("pg_basebackup")
}

/// A consumer that has completed a segment asks for the next one from then on. A new leader's timeline begins at the end of a record.
/// So the next leader must have a record that ends at the boundary or after it.
fn needed_to_complete(boundary: Lsn, size: SegmentSize) -> Lsn {
    match wal_page::first_end(boundary) {
        Ok(Some(end)) => end,
        // The next segment is not on disk yet, or belongs to an older timeline.
        Ok(None) => Lsn(boundary.0 + size.bytes()),
        Err(error) => {
            warning!("could not read the WAL at {boundary}: {error}");
            boundary
        }
    }
}

/// Returns up to where WAL is safe now, and remembers that. The caller is about to send WAL up to `end`.
fn refresh(end: Lsn) -> Lsn {
    let safe = match xlog::timeline_in_production() {
        Some(timeline) => safe_on_leader(timeline),
        None => board::status().and_then(|status| safe_on_follower(&status)),
    };
    let safe = safe.unwrap_or(Lsn(0));
    // A rule that needs no other member says nothing about WAL that is written after the rule has changed.
    SAFE.set(SAFE.get().max(if safe.0 == u64::MAX { end } else { safe }));
    safe
}

fn safe_on_leader(timeline: Timeline) -> Option<Lsn> {
    // The controller stores the rule with each message that it sends, so a leader without other members may have stored none.
    let of_config = || board::status().map(|status| status.config.consumer_rule(status.node));
    let rule = board::consumer_rule().or_else(of_config)?;
    if FORK.get().is_none_or(|(known, _)| known != timeline) {
        FORK.set(Some((timeline, history::read_as_postgresql(timeline).ok()?.last()?.fork)));
    }
    Some(rule.safe_end(&flushed_by_members(), FORK.get()?.1))
}

/// The members' flush positions. During a shutdown the WAL sender of a member exits as soon as the member has flushed everything, and only
/// the member's slot still shows that.
fn flushed_by_members() -> BTreeMap<NodeId, Lsn> {
    let mut flushed = slots::flushed_by_members();
    if let Some(end) = wal_page::end_of_wal().filter(|_| is_ending()) {
        let complete = pg_slots::list().into_iter().filter(|slot| slot.restart == Some(end.lsn));
        flushed.extend(complete.filter_map(|slot| Some((NodeId::from_server_name(&slot.name)?, end.lsn))));
    }
    flushed
}

/// A follower knows its own position and the positions that the other members have reported.
fn safe_on_follower(status: &Status) -> Option<Lsn> {
    // Each leader publishes the configuration under its own term, and the term is the number of its timeline.
    let (leader, timeline) = (status.config.version.leader, status.config.version.term.0);
    let replayed = recovery::replayed()?;
    let history = history::read_as_postgresql(timeline).ok()?;
    // This server sends the timeline that it replays, whose WAL is the leader's only up to the next fork.
    let sent = history.iter().position(|entry| entry.timeline == replayed.timeline)?;
    let limit = history.get(sent + 1).map_or(Lsn(u64::MAX), |next| next.fork);

    let on_timeline = |flushed: Flushed| (flushed.timeline == timeline).then_some(flushed.lsn);
    let others = status.members.iter().filter(|member| member.id != status.node);
    let mut flushed: BTreeMap<_, _> =
        others.filter_map(|member| Some((member.id, on_timeline(member.position?.into())?))).collect();
    let own = on_timeline(replayed.into()).max(on_timeline(walreceiver::received()));
    flushed.extend(own.map(|own| (status.node, own)));
    Some(status.config.consumer_rule(leader).safe_end(&flushed, history.last()?.fork).min(limit))
}

fn is_ending() -> bool {
    IS_ENDING.get().is_some_and(|is_ending| is_ending())
}

/// Whether to end the connection of a consumer from which WAL is being withheld. PostgreSQL's shutdown waits until each consumer has
/// received all WAL, which takes for ever if the followers are gone or stuck. The consumer loses nothing: its slot is where it was.
fn must_disconnect() -> bool {
    if !is_ending() {
        log_long_wait();
        return false;
    }
    // A follower learns of no further positions once its controller has exited.
    let disconnect = recovery::in_progress() || followers_are_stalled();
    if disconnect {
        log!(
            "biha: disconnecting a replication client at shutdown: too few followers have the remaining WAL"
        );
    }
    disconnect
}

/// Tells the operator, once for each wait, why a consumer receives nothing.
fn log_long_wait() {
    let (safe, now) = (SAFE.get(), clock::boottime());
    let due = WAIT.get().filter(|(at, _)| *at == safe).map_or(now + LOG_WAIT_AFTER, |(_, due)| due);
    WAIT.set(Some((safe, if now < due { due } else { Millis::MAX })));
    if now >= due {
        let text = "biha: WAL is being withheld from a replication client";
        Diagnostic::new(text).detail("A node that lacks this WAL could become the leader, and the client could not continue there.").hint("Start the nodes that are down, or exclude them from elections with biha.set_can_be_leader().").report(PgLogLevel::LOG, PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION);
    }
}

/// Whether no member streams, or no member's flush position has changed for an election timeout.
fn followers_are_stalled() -> bool {
    let (sum, now) = (flushed_by_members().values().map(|lsn| u128::from(lsn.0)).sum(), clock::boottime());
    let since = PROGRESS.get().filter(|(before, _)| *before == sum).map_or(now, |(_, since)| since);
    PROGRESS.set(Some((sum, since)));
    sum == 0 || now - since > Millis::from(board::gate().election_timeout.load(Ordering::SeqCst))
}

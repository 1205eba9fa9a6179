//! Commits that must be within `max_loss` of the standbys before they are acknowledged.
//!
//! A transaction normally waits before its commit record is written, where it is invisible and can be canceled. The check after the commit
//! is the one that guarantees the bound. A commit waits there only if it has exceeded the bound since the first check.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use biha_core::{LossRule, Lsn};

use super::{GateState, gate_state, poll};
use crate::board::{self, max_loss};
use crate::pg::{process, xact, xlog};
use crate::wal::slots;

/// Whether commits are bounded now.
#[inline]
pub fn is_wanted() -> bool {
    board::gate().bounds_loss.load(SeqCst)
}

/// Whether the present allowance covers what this transaction has written.
#[inline]
pub fn admits_at_once() -> bool {
    !is_wanted() || max_loss::allows(xact::last_record_end())
}

/// Counts a commit as acknowledged if the present allowance covers it.
#[inline]
#[unsafe(link_section = ".text.hot")]
pub fn acknowledges_at_once(end: Lsn) -> bool {
    if !is_wanted() {
        return true;
    }
    if !max_loss::allows(end) {
        return false;
    }
    board::commits().acknowledged_end.fetch_max(end.0, SeqCst);
    // If the allowance has expired meanwhile, the session that renews it may have missed this commit.
    max_loss::allows(end)
}

/// How far enough standbys have flushed.
pub fn replicated(rule: &LossRule) -> Lsn {
    let flushed = slots::flushed_by_members();
    rule.replicated(|id| flushed.get(&id).copied())
}

/// Whether WAL that ends at `end` is within the bound, if necessary after a look at the standbys.
fn is_within_bound(end: Lsn) -> bool {
    if !is_wanted() || max_loss::allows(end) {
        return true;
    }
    // The rule may be replaced at any moment. The core then brings only the WAL up to that moment to the new standbys, so the former
    // ones must not vouch for more.
    let limit = xlog::flushed();
    let Some(rule) = max_loss::rule() else { return !is_wanted() };
    board::commits().replicated_end.fetch_max(replicated(&rule).min(limit).0, SeqCst);
    max_loss::renew(end);
    max_loss::allows(end)
}

/// Counts a commit as acknowledged if it is within the bound.
pub fn acknowledges(end: Lsn) -> bool {
    is_within_bound(end) && acknowledges_at_once(end)
}

/// Maintenance workers acknowledge nothing to a client, and one of them repairs the role with which the standbys log in.
fn is_exempt() -> bool {
    !is_wanted() || process::is_maintenance_worker()
}

fn begin_wait() {
    board::commits().loss_waits.fetch_add(1, Relaxed);
    // The standbys receive only WAL that is flushed here.
    xlog::flush();
}

/// Before a commit: waits until the transaction is within the bound, or the gate is shut. An interrupt raises an ERROR.
pub fn await_admission() {
    let end = xact::last_record_end();
    if !is_exempt() && matches!(gate_state(0), GateState::Open(_)) && !is_within_bound(end) {
        begin_wait();
        poll::before_commit(|| is_within_bound(end));
    }
}

/// After a commit: waits until it may be acknowledged. See [`poll::after_commit`].
pub fn await_acknowledgement(passed: u64, end: Lsn) -> bool {
    if is_exempt() || acknowledges(end) {
        return true;
    }
    begin_wait();
    poll::after_commit(passed, || acknowledges(end))
}

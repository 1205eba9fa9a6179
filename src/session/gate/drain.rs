//! Before a planned shutdown of the gate, lets the commits that have already passed it finish, so that their
//! clients get an answer.
//!
//! Safety does not depend on it. A commit that takes too long is left unacknowledged, as in any loss of leadership.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::Millis;

use crate::board;
use crate::pg::clock;
use crate::pg::processes::wait;

/// How long to wait at most, in ms. A commit that needs longer waits for a disk or a standby that may never answer.
const DRAIN_TIMEOUT: Millis = 100;
/// The same where each commit takes a round trip to another site.
const DRAIN_TIMEOUT_WITH_SITES: Millis = 250;

/// Counts this session's commit as one that is being made, until [`end_commit`]. False if commits are held back now:
/// then it is not counted.
#[inline]
pub fn begin_commit() -> bool {
    // The commit is counted before the check. In the other order `drain` could run in between, and see no commit
    // although this one continues.
    count_commit();
    let free = !holds_back();
    if !free {
        end_commit();
    }
    free
}

/// Counts a commit that can no longer be held back.
#[inline]
pub fn count_commit() {
    board::commits().in_progress.fetch_add(1, SeqCst);
}

/// Ends the count that [`begin_commit`] began: the commit has been confirmed, or never will be.
#[inline]
pub fn end_commit() {
    board::commits().in_progress.fetch_sub(1, SeqCst);
    board::commits().ended.fetch_add(1, SeqCst);
}

/// Whether new commits must wait.
#[inline]
pub fn holds_back() -> bool {
    let until = board::commits().held_back_until.load(SeqCst);
    until != 0 && clock::boottime() < until
}

/// Holds back new commits and waits until those in progress are finished, or until `given_up` returns true.
///
/// The caller must shut the gate soon afterwards, because new commits are held back only for a limited time. That
/// time is a small part of the election timeout, because the controller, which may be the caller, sends no
/// heartbeats while it waits here.
pub fn drain(given_up: impl Fn() -> bool) {
    let commits = board::commits();
    let limit = if super::sites::is_wanted() { DRAIN_TIMEOUT_WITH_SITES } else { DRAIN_TIMEOUT };
    let limit = limit.min(Millis::from(board::gate().election_timeout.load(SeqCst)) / 8);
    commits.held_back_until.store(clock::boottime() + limit + limit / 2, SeqCst);
    wait::until(Duration::from_millis(limit), || commits.in_progress.load(SeqCst) == 0 || given_up());
}

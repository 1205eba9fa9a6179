//! The longest gaps between heartbeats, from which `bihactl doctor` derives the shortest safe election timeout.
//!
//! A follower measures from one heartbeat to the next. The leader measures from the sending of an answered heartbeat to the next answer,
//! because its lease must last that long. A silence that spans a restart or an election, or lasts an election timeout, is not a gap.

use std::collections::BTreeMap;

use biha_core::{Incarnation, Millis, NodeId, Settings, Term};

use crate::board::HeartbeatGaps;

const DAY: Millis = 24 * 3_600_000;
/// A gap is forgotten after this many full days, so that weekly jobs count and a single incident does not count forever.
const KEPT_DAYS: u64 = 7;

/// A heartbeat or an answer that has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Contact {
    pub term: Term,
    pub incarnation: Incarnation,
    /// When the next gap begins.
    pub since: Millis,
}

#[derive(Debug, Default)]
struct Day {
    first_contact: Millis,
    longest: Millis,
    outages: u32,
}

#[derive(Debug, Default)]
pub struct Gaps {
    /// The heartbeat period, which is a part of every gap.
    period: u32,
    last: BTreeMap<NodeId, Contact>,
    days: BTreeMap<u64, Day>,
}

impl Gaps {
    pub fn note(&mut self, now: Millis, from: NodeId, contact: Contact, settings: &Settings) {
        if self.period != settings.heartbeat_send_period {
            *self = Gaps { period: settings.heartbeat_send_period, ..Gaps::default() };
        }
        self.days.retain(|day, _| day + KEPT_DAYS >= now / DAY);
        let day = self.days.entry(now / DAY).or_insert(Day { first_contact: now, ..Day::default() });
        let is_outage = |last: &Contact| now >= last.since + settings.election_timeout();
        if self.last.values().any(|last| last.term > contact.term) {
            return;
        }
        if self.last.values().any(|last| last.term < contact.term) {
            day.outages += u32::from(self.last.values().all(is_outage));
            self.last.clear();
        }
        // The answers that have queued up during an outage belong to it, so no gap begins before its end.
        let mut since = now;
        match self.last.get(&from).filter(|last| last.incarnation == contact.incarnation) {
            Some(last) if is_outage(last) => day.outages += 1,
            Some(last) => {
                day.longest = day.longest.max(now - last.since);
                since = contact.since.max(last.since);
            }
            None => {}
        }
        self.last.insert(from, Contact { since, ..contact });
    }

    /// The time until the next contact with this member is not measured.
    pub fn forget(&mut self, member: NodeId) {
        self.last.remove(&member);
    }

    /// `None` until a gap has been measured.
    pub fn summary(&self, now: Millis) -> Option<HeartbeatGaps> {
        Some(HeartbeatGaps {
            longest_ms: self.days.values().map(|day| day.longest).max().filter(|longest| *longest > 0)?,
            observed_ms: now - self.days.values().next()?.first_contact,
            outages: self.days.values().map(|day| day.outages).sum(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The longest gap and the outages after these answers: when each heartbeat was sent and answered, the term and the incarnation.
    fn after(answers: &[(Millis, Millis, u32, u64)]) -> (Millis, u32) {
        let mut gaps = Gaps::default();
        for &(since, now, term, incarnation) in [(0, 0, 1, 1), (200, 210, 1, 1)].iter().chain(answers) {
            let contact = Contact { term: Term(term), incarnation: Incarnation(incarnation), since };
            gaps.note(now, NodeId(2), contact, &Settings::default());
        }
        gaps.summary(Millis::MAX).map_or((0, 0), |summary| (summary.longest_ms, summary.outages))
    }

    #[test]
    fn a_delay_is_a_gap_for_a_week() {
        assert_eq!(after(&[(400, 900, 1, 1), (7 * DAY, 7 * DAY, 1, 2)]), (700, 0));
        assert_eq!(after(&[(400, 900, 1, 1), (8 * DAY, 8 * DAY, 1, 2)]), (0, 0));
    }

    #[test]
    fn outages_restarts_and_elections_are_no_gaps() {
        assert_eq!(after(&[(400, 2300, 1, 1), (600, 2301, 1, 1), (800, 2302, 1, 1)]), (210, 1));
        assert_eq!(after(&[(1500, 1500, 1, 2)]), (210, 0));
        assert_eq!(after(&[(1500, 1500, 2, 1), (400, 2900, 1, 1)]), (210, 0));
        assert_eq!(after(&[(2500, 2500, 2, 1)]), (210, 1));
    }
}

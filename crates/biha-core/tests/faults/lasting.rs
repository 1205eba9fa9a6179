//! Faults of the network that last, of which some work in one direction only. A majority that holds an electable node can
//! still reach each other in both directions, so a node must lead all the same (L2).

use std::collections::BTreeSet;

use biha_core::*;

use super::run::Run;
use super::sim::say;

/// Nobody may lead for longer than so many election timeouts, besides the time for the servers' work. The first may pass
/// until a leader that hears no quorum releases the others, the second until its last promise has ended, and the third while
/// its WAL still arrives.
const MAX_TIMEOUTS: Millis = 4;

impl Run {
    pub fn lead_beside_lasting_faults(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader().filter(|_| !self.is_excused()) else { return Ok(()) };
        let standbys = self.newest_config().settings.full_sync_standbys() as usize;
        let without = (!self.rng.one_in(4)).then_some(leader);
        let healthy = self.some_majority(without, |wal_voters| wal_voters > standbys);
        let healthy = healthy.filter(|healthy| healthy.len() < self.cluster.hosts.len());
        let Some(healthy) = healthy else { return Ok(()) };
        self.break_links(leader, &healthy);
        let limit = MAX_TIMEOUTS * self.longest_timeout() + self.time_to_take_over();
        let begin = self.cluster.now;
        let mut led_at = begin;
        while self.cluster.now < begin + limit + self.longest_timeout() {
            self.work(20)?;
            if self.somebody_leads() {
                led_at = self.cluster.now;
            }
            if self.cluster.now > led_at + limit {
                return Err(format!(
                    "L2: nobody leads for {limit} ms, although {healthy:?} reach each other"
                ));
            }
        }
        self.figures.lasting += 1;
        say!(self.cluster, NodeId(0), "no more faults");
        self.heal();
        self.until_all_follow()
    }

    /// Is there a leader that takes writes? With synchronous replication a leader that a quorum answers may wait for standbys
    /// that cannot reach it.
    fn somebody_leads(&self) -> bool {
        let config = self.newest_config();
        let answered =
            |id: NodeId| config.is_quorum(|other| *other == id || self.cluster.net.open(id, *other));
        let leads =
            |id: NodeId| self.cluster.host(id).state().is_some_and(NodeState::is_leader) && answered(id);
        self.leader().is_some()
            || config.settings.sync_standbys > 0 && self.cluster.ids().into_iter().any(leads)
    }

    /// Members that could elect a leader among themselves and take writes, and no more than that takes: also so many voters
    /// with WAL that it is `enough`.
    pub fn some_majority(
        &mut self,
        without: Option<NodeId>,
        enough: impl Fn(usize) -> bool,
    ) -> Option<BTreeSet<NodeId>> {
        let config = self.newest_config();
        let there = |id: &NodeId| !self.is_away(*id) && Some(*id) != without;
        let mut others: Vec<NodeId> = config.members.keys().copied().filter(there).collect();
        for at in (1..others.len()).rev() {
            others.swap(at, self.rng.below(at as u64 + 1) as usize);
        }
        let mut healthy = BTreeSet::new();
        let suffices = |healthy: &BTreeSet<NodeId>| {
            let count = |fits: fn(&Member) -> bool| {
                config.members.iter().filter(|(id, m)| healthy.contains(id) && fits(m)).count()
            };
            config.is_quorum(|id| healthy.contains(id))
                && count(|m| !m.joining) >= config.minnodes()
                && enough(count(Member::is_wal_voter))
                && count(Member::is_electable) > 0
        };
        for id in others {
            healthy.insert(id);
            if suffices(&healthy) {
                return Some(healthy);
            }
        }
        None
    }

    /// Interrupts links of the other nodes: those from or to one of them, as a firewall on its host does, or any.
    fn break_links(&mut self, leader: NodeId, healthy: &BTreeSet<NodeId>) {
        let ids = self.cluster.ids();
        let kinds = 1 + self.rng.below(2);
        for kind in (0..kinds).map(|_| self.rng.below(4)).collect::<Vec<_>>() {
            let outside: Vec<NodeId> = ids.iter().copied().filter(|id| !healthy.contains(id)).collect();
            let Some(any) = (!outside.is_empty()).then(|| self.rng.pick(&outside)) else { return };
            let one = if outside.contains(&leader) && !self.rng.one_in(3) { leader } else { any };
            say!(
                self.cluster,
                one,
                "FAULT that lasts: {}",
                ["deaf", "mute", "some links", "some links"][kind as usize]
            );
            for a in &ids {
                for b in ids.iter().filter(|b| *b != a && !(healthy.contains(a) && healthy.contains(b))) {
                    let cut = match kind {
                        0 => *b == one,
                        1 => *a == one,
                        _ => self.rng.one_in(3),
                    };
                    if cut {
                        self.cluster.net.cut(*a, *b);
                    }
                }
            }
        }
    }
}

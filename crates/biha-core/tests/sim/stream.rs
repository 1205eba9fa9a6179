//! Streaming replication, and the commits that wait for it.

use std::collections::BTreeSet;

use biha_core::*;

use super::server::{Mode, Server, Waiting};
use super::wal::{Kind, Log};
use super::{Cluster, LATENCY, Mutation, RETRY_PULL, Rule, What};

impl Cluster {
    /// There is new WAL, which is sent to the standbys.
    pub(super) fn appended(&mut self, id: NodeId) {
        for host in self.hosts.values_mut() {
            let server = &mut host.server;
            if server.receiver == Some(id) && !server.pulling {
                server.pulling = true;
                self.queue.push(self.now + self.net.latency(id, host.id), What::Pull(host.id));
            }
        }
    }

    /// A standby that receives the leader's WAL gets it from another member, if the core says so, or from the leader again.
    pub(super) fn choose_source(&mut self, id: NodeId) {
        let host = self.host(id);
        let Some((node, leader)) = host.controller.as_ref().zip(host.server.leader) else { return };
        // Looking at the whole cluster takes time, and few members can have another source.
        let is_direct = node.repair_source().is_none() && host.server.receiver == Some(leader);
        if is_direct && node.config().members.get(&id).is_none_or(|member| member.site.is_empty()) {
            return;
        }
        // The agent chooses a source only between orders.
        if host.order.is_some() {
            return;
        }
        let view = node.view();
        let proposed = view.wal_sources.get(&id).copied().filter(|_| view.leader == Some(leader));
        let receiver = host.server.receiver;
        // Before it is on the leader's timeline, only the leader can tell how it gets there.
        let follows = host.server.streaming && host.server.log.end().timeline == view.term.0;
        let source = match proposed {
            Some(proposed) if receiver == Some(proposed) || follows || node.repair_source().is_some() => {
                proposed
            }
            _ => leader,
        };
        if receiver.is_some_and(|receiver| receiver != source) {
            let server = &mut self.host_mut(id).server;
            (server.receiver, server.streaming) = (Some(source), false);
            if !server.pulling {
                server.pulling = true;
                self.after(LATENCY, What::Pull(id));
            }
        }
    }

    /// A standby receives the WAL of its source.
    pub(super) fn pull(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.server.pulling = false;
        host.server.receiver = host.server.receiver.or(host.server.former.take());
        let server = &host.server;
        let Some(source) = server.receiver else { return };
        let (mode, full) = (server.mode, host.disk.full);
        let Some(from) = self.hosts.get(&source).filter(|_| mode == Mode::Standby) else { return };
        if !from.power || from.frozen || !self.net.streams(id, source) {
            // The standby does not notice that the network is interrupted. Streaming continues when the link
            // or the host is back.
            return;
        }
        let server = &self.host(id).server;
        let order = self.host(id).order.as_ref().map(|(_, order)| order);
        if full
            || !from.server.sends()
            || !self.finds_server(id, source)
            || !server.log.can_stream_from(&from.server.log.offered_to(order))
        {
            self.host_mut(id).server.streaming = false;
            self.host_mut(id).server.pulling = true;
            self.after(RETRY_PULL, What::Pull(id));
            self.poke(id);
            return;
        }
        // The log is taken out for a moment, because two hosts cannot be borrowed at the same time.
        let nothing = Log { records: Vec::new(), history: Vec::new(), files: BTreeSet::new() };
        let mut log = std::mem::replace(&mut self.host_mut(id).server.log, nothing);
        let order = self.host(id).order.as_ref().map(|(_, order)| order);
        let theirs = &self.host(source).server.log.offered_to(order);
        let begins = !self.host(id).server.streaming;
        let had = log.records.len();
        let received = if begins { log.receive(theirs) } else { log.receive_more(theirs) };
        let received = received.map(|_| self.limit_bandwidth(source, id, &mut log, had));
        let server = &mut self.host_mut(id).server;
        server.log = log;
        server.streaming = true;
        match received {
            // Where one term had two leaders, only the node's controller can tell their WAL apart. This controller hangs, or
            // has not succeeded in stopping the receiver yet.
            Err(_) if self.checks.spoiled && !self.tells_leaders_apart(id) => {}
            Err(text) => {
                let log = |id: NodeId| (id, &self.hosts[&id].server.log);
                self.checks.mixed(log(id), log(source), format!("n{id} streams from n{source}: {text}"));
            }
            Ok(false) => {}
            Ok(true) => {
                self.appended(id);
                self.flush(id);
            }
        }
        self.poke(id);
        if let Some((number, Order::AwaitEnd | Order::AwaitSealedEnd(_) | Order::Fetch { .. })) =
            self.host(id).order
        {
            let life = self.host(id).life;
            self.after(0, What::AwaitEnds(id, life, number));
        }
    }

    /// Over a slow link, takes back the records after the first `had` that have not arrived yet. Returns whether any have.
    fn limit_bandwidth(&mut self, source: NodeId, id: NodeId, log: &mut Log, had: usize) -> bool {
        let now = self.now;
        let has_arrived = self.host_mut(id).server.arrival.take_if(|at| *at <= now).is_some();
        let mut bulk = (had..log.records.len()).filter(|at| log.records[*at].kind == Kind::Bulk);
        if let (Some(ms), Some(next)) =
            (self.net.slow.get(&(source, id)).copied(), bulk.nth(usize::from(has_arrived)))
        {
            log.truncate(next);
            let server = &mut self.host_mut(id).server;
            let at = *server.arrival.get_or_insert(now + ms);
            server.pulling = true;
            self.after(at - now, What::Pull(id));
        }
        log.records.len() > had
    }

    /// A client loads so many times 64 kB, without a commit.
    pub fn bulk_load(&mut self, id: NodeId, records: u64) {
        if self.host(id).gate_open(self.now) {
            (0..records).for_each(|_| self.host_mut(id).server.log.append(Kind::Bulk));
            self.appended(id);
            self.poke(id);
        }
    }

    fn tells_leaders_apart(&self, id: NodeId) -> bool {
        let host = self.host(id);
        !host.hangs()
            && !host.server.stop_has_failed
            && !matches!(host.order, Some((_, Order::StopReceiving)))
    }

    /// The standby flushes what it has received, and reports that to its source.
    fn flush(&mut self, id: NodeId) {
        let (torn, slow) = (self.chaos.torn_wal, self.chaos.slow_writes > 0);
        if !torn {
            let server = &mut self.host_mut(id).server;
            server.on_disk = server.log.records.len();
            self.tell_flushed(id);
            return;
        }
        let server = &mut self.hosts.get_mut(&id).expect("a known host").server;
        if !server.flushing {
            server.flushing = true;
            let takes = if slow { 1 + self.rng.below(50) } else { 1 };
            let life = self.host(id).life;
            self.after(takes, What::Flushed(id, life));
        }
    }

    pub(super) fn flushed(&mut self, id: NodeId, life: u64) {
        let host = self.host_mut(id);
        if host.life != life || host.server.mode == Mode::Down {
            return;
        }
        host.server.flushing = false;
        host.server.on_disk = host.server.log.records.len();
        self.tell_flushed(id);
    }

    fn tell_flushed(&mut self, id: NodeId) {
        let server = &self.host(id).server;
        if let Some(source) = server.receiver.filter(|_| server.streaming) {
            self.flushed_at_standbys(source);
        }
    }

    /// A client's commit: its number, or why not.
    pub fn commit(&mut self, id: NodeId) -> Result<u64, &'static str> {
        let now = self.now;
        if self.host(id).server.mode != Mode::Production {
            return Err("read-only");
        }
        if !self.host(id).gate_open(now) {
            return Err("the gate is shut");
        }
        if self.host(id).disk.full {
            // PostgreSQL panics if it cannot write to the WAL.
            self.kill_controller(id);
            return Err("no space is left on the device");
        }
        self.next_commit += 1;
        let number = self.next_commit;
        let server = &mut self.host_mut(id).server;
        server.log.append(Kind::Commit(number));
        let at = server.log.records.len();
        server.on_disk = at;
        server.unacknowledged.push(Waiting { number, at });
        self.appended(id);
        self.flushed_at_standbys(id);
        self.poke(id);
        Ok(number)
    }

    /// The number of standbys that a commit waits for changes at once, but synchronous_standby_names only
    /// when the server reads it.
    pub(super) fn set_synchronous(&mut self, id: NodeId) {
        let one_less = usize::from(self.mutated(Mutation::OneStandbyLess));
        let newcomers = self.mutated(Mutation::NewcomersCounted);
        let at_once = self.chaos.jitter == 0;
        let relaxed_at_once = self.mutated(Mutation::RelaxedAtOnce);
        let host = self.host_mut(id);
        let Some(node) = &host.controller else { return };
        // The sessions read the standbys of a bound from shared memory, so no reload is needed.
        let at_once = at_once || host.rule.max_loss.is_some();
        let rule = host.rule.max_loss.as_ref().map_or(&host.rule.standbys, |rule| &rule.standbys).clone();
        let standbys = if relaxed_at_once { node.config().settings.sync_standbys } else { rule.standbys };
        let k = standbys as usize;
        if k == 0 {
            host.synchronous = (0, Vec::new());
            host.names = None;
            return;
        }
        if !node.state().is_leader() {
            return;
        }
        let names = match newcomers {
            true => node.config().wal_voters().collect(),
            false => rule.members,
        };
        host.synchronous.0 = k.saturating_sub(one_less);
        if host.synchronous.1 == names {
            host.names = None;
        } else if at_once {
            host.synchronous.1 = names;
        } else if host.names.replace(names).is_none() {
            let (life, takes) = (self.host(id).life, self.rng.below(1000));
            self.after(takes, What::Reloaded(id, life));
        }
    }

    pub(super) fn reloaded(&mut self, id: NodeId, life: u64) {
        let host = self.host_mut(id);
        if host.life == life
            && let Some(names) = host.names.take()
        {
            host.synchronous.1 = names;
            self.flushed_at_standbys(id);
            self.poke(id);
        }
    }

    /// Does the server still count former standbys as synchronous?
    pub(super) fn counts_others(&self, id: NodeId) -> bool {
        let host = self.host(id);
        let gone = |names: &Vec<NodeId>| host.synchronous.1.iter().any(|name| !names.contains(name));
        host.names.as_ref().is_some_and(gone) && !self.mutated(Mutation::NamesNotAwaited)
    }

    /// How many of this server's records enough standbys have flushed, if there are enough.
    fn flushed_by_enough(&self, id: NodeId) -> Option<usize> {
        let host = self.host(id);
        let (k, names) = &host.synchronous;
        let Some(last) = k.checked_sub(1) else { return Some(host.server.log.records.len()) };
        let mut flushed: Vec<usize> = names
            .iter()
            .filter_map(|name| self.hosts.get(name))
            .filter(|h| h.server.receiver == Some(id) && h.server.streaming)
            .map(|h| h.server.on_disk)
            .collect();
        flushed.sort_unstable_by(|a, b| b.cmp(a));
        flushed.get(last).copied()
    }

    /// Up to where enough standbys have flushed.
    pub(super) fn synced(&self, id: NodeId) -> Lsn {
        let host = self.host(id);
        if host.synchronous.0 == 0 || host.server.mode != Mode::Production {
            return Lsn(0);
        }
        let enough = self.flushed_by_enough(id).and_then(|count| count.checked_sub(1));
        enough.and_then(|last| host.server.log.records.get(last)).map_or(Lsn(0), |record| record.end)
    }

    /// Acknowledges the commits that enough synchronous standbys and sites have.
    fn flushed_at_standbys(&mut self, id: NodeId) {
        let now = self.now;
        let host = self.host(id);
        if host.server.unacknowledged.is_empty() || !host.gate_open(now) {
            return;
        }
        if let Some(rule) = &host.rule.max_loss {
            return self.acknowledge_within(id, rule.bound);
        }
        let Some(enough) = self.flushed_by_enough(id) else { return };
        let sites = (!self.mutated(Mutation::SitesNotAwaited)).then_some(&host.rule.sites);
        let is_done = |commit: &&Waiting| {
            let has = |server: &Server| {
                server.receiver == Some(id) && server.streaming && server.on_disk >= commit.at
            };
            commit.at <= enough
                && sites.is_none_or(|sites| sites.is_met(|member| has(&self.host(member).server)))
        };
        let done: Vec<Waiting> = host.server.unacknowledged.iter().take_while(is_done).copied().collect();
        self.host_mut(id).server.unacknowledged.drain(..done.len());
        self.acknowledge(id, &done);
    }

    /// Acknowledges the commits that are within the bound, as `session/gate/max_loss.rs` of the extension does.
    fn acknowledge_within(&mut self, id: NodeId, bound: MaxLoss) {
        let (now, synced, ignored) = (self.now, self.synced(id), self.mutated(Mutation::BoundNotAwaited));
        let Server { log, unacknowledged, exposure, .. } = &mut self.host_mut(id).server;
        exposure.replicated = exposure.replicated.max(synced);
        let is_done =
            |commit: &&Waiting| exposure.acknowledges(bound, now, log.records[commit.at - 1].end) || ignored;
        let count = unacknowledged.iter().take_while(is_done).count();
        let done: Vec<Waiting> = unacknowledged.drain(..count).collect();
        self.acknowledge(id, &done);
    }

    fn acknowledge(&mut self, id: NodeId, commits: &[Waiting]) {
        let Some(node) = &self.host(id).controller else { return };
        let term = node.hard().term;
        self.checks.acknowledged(term, self.now, &self.hosts[&id].server.log, commits);
    }

    /// Ends all walsenders. The standbys notice that and connect again.
    pub(super) fn end_walsenders(&mut self, id: NodeId) {
        for host in self.ids() {
            if self.host(host).server.receiver == Some(id) && self.net.open(id, host) {
                self.host_mut(host).server.streaming = false;
                self.host_mut(host).server.pulling = true;
                self.after(RETRY_PULL, What::Pull(host));
                self.poke(host);
            }
        }
    }

    /// Have all standbys received everything?
    pub(super) fn drained(&self, id: NodeId) -> bool {
        let all = self.host(id).server.log.records.len();
        self.hosts
            .values()
            .filter(|h| h.server.receiver == Some(id) && h.server.streaming)
            .all(|h| h.server.log.records.len() >= all)
    }
}

//! The nodes of a verification: requests to them, their rate limit, and the wait for the followers' replay.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use biha_core::{Lsn, NodeId, Position};
use serde::de::DeserializeOwned;

use super::connection::{Addresses, Channel};
use super::protocol::{Item, MAX_ITEMS, Overview, REVISION, Reading, Readings, Request, decode, encode};
use super::{Caller, Error};

/// The most bytes that a node reads for one request.
const MAX_REQUEST_BYTES: u64 = 128 << 20;
/// A recovery conflict can end any statement on a follower.
const RETRIES: u32 = 2;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most bytes that a node reads in a second.
    pub max_rate: Option<u64>,
    /// The longest wait for a follower's replay.
    pub max_lag: Duration,
}

struct Node {
    channel: Box<dyn Channel>,
    /// Why the node takes no further part.
    failure: Option<Error>,
    /// Its replay has not reached the leader's position in time.
    is_behind: bool,
    /// When the rate limit allows its next request.
    ready_at: Instant,
}

pub struct Nodes<'a> {
    pub caller: &'a dyn Caller,
    pub leader: NodeId,
    /// See [`Addresses::wrong`].
    pub wrong: Vec<NodeId>,
    /// See [`Readings::images_since`].
    pub images_since: Option<Lsn>,
    nodes: BTreeMap<NodeId, Node>,
    limits: Limits,
    /// The leader's position after its last reading.
    position: Option<Position>,
}

impl<'a> Nodes<'a> {
    /// The leader and these other nodes.
    pub fn connect(
        addresses: &Addresses,
        others: impl IntoIterator<Item = NodeId>,
        limits: Limits,
        caller: &'a dyn Caller,
    ) -> Self {
        let channels = others.into_iter().chain([addresses.leader]).map(|id| (id, addresses.channel(id)));
        Nodes { wrong: addresses.wrong.clone(), ..Self::new(addresses.leader, channels, limits, caller) }
    }

    pub fn new(
        leader: NodeId,
        channels: impl Iterator<Item = (NodeId, Box<dyn Channel>)>,
        limits: Limits,
        caller: &'a dyn Caller,
    ) -> Self {
        let node =
            |(id, channel)| (id, Node { channel, failure: None, is_behind: false, ready_at: Instant::now() });
        Nodes {
            caller,
            leader,
            wrong: Vec::new(),
            images_since: None,
            nodes: channels.map(node).collect(),
            limits,
            position: None,
        }
    }

    pub fn all(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn followers(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|id| *id != self.leader).collect()
    }

    pub fn failure(&self, id: NodeId) -> Option<&Error> {
        self.nodes.get(&id)?.failure.as_ref()
    }

    pub fn is_behind(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_behind)
    }

    /// How many bytes one request should read.
    pub fn request_bytes(&self) -> u64 {
        self.limits.max_rate.map_or(MAX_REQUEST_BYTES, |rate| (rate / 10).min(MAX_REQUEST_BYTES))
    }

    /// Asks these nodes at the same time. A follower that fails has no answer, and is not asked again.
    pub fn ask<T: DeserializeOwned>(
        &mut self,
        ids: &[NodeId],
        request: &Request,
    ) -> Result<BTreeMap<NodeId, T>, Error> {
        let (request, caller) = (encode(request), self.caller);
        let asked = self.nodes.iter_mut().filter(|(id, node)| ids.contains(id) && node.failure.is_none());
        let asked: Vec<_> =
            asked.map(|(id, node)| (*id, node.channel.send(&request, caller), node)).collect();
        let mut answers = BTreeMap::new();
        for (id, sent, node) in asked {
            let mut answer = sent.and_then(|()| node.channel.receive(caller));
            for _ in 0..RETRIES {
                if let Err(Error::NoAnswer(..)) = answer {
                    answer = node.channel.send(&request, caller).and_then(|()| node.channel.receive(caller));
                }
            }
            match answer.and_then(|line| decode(&line).ok_or_else(|| invalid_answer(id))) {
                Ok(answer) => drop(answers.insert(id, answer)),
                Err(error) if id == self.leader || error == Error::Canceled => return Err(error),
                Err(error) => node.failure = Some(error),
            }
        }
        Ok(answers)
    }

    pub fn ask_leader<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Error> {
        self.ask(&[self.leader], request)?.remove(&self.leader).ok_or(Error::LeaderChanged)
    }

    /// Waits until the followers have the leader's present data. Returns the leader's overview, with the transactions that all nodes know.
    pub fn begin(&mut self) -> Result<Overview, Error> {
        self.read_once(&[self.leader], &[], false)?;
        self.await_replay()?;
        let mut overviews: BTreeMap<NodeId, Overview> = self.ask(&self.all(), &Request::Overview)?;
        if let Some((id, _)) = overviews.iter().find(|(_, overview)| overview.revision < REVISION) {
            return Err(Error::Unsupported(*id));
        }
        let mut overview = overviews.remove(&self.leader).ok_or(Error::LeaderChanged)?;
        let oldest = &mut overview.transactions.start;
        *oldest = overviews.values().fold(*oldest, |oldest, other| oldest.max(other.transactions.start));
        Ok(overview)
    }

    /// A reading of each item, from each of these nodes that answers.
    pub fn read(
        &mut self,
        ids: &[NodeId],
        items: &[Item],
        watch: bool,
    ) -> Result<BTreeMap<NodeId, Vec<Reading>>, Error> {
        let mut all: BTreeMap<NodeId, Vec<Reading>> = ids.iter().map(|id| (*id, Vec::new())).collect();
        let mut rest = items.iter().copied();
        while let Some(batch) = self.next_batch(&mut rest) {
            for (id, readings) in self.read_once(ids, &batch, watch)? {
                all.entry(id).or_default().extend(readings.items);
            }
        }
        all.retain(|id, _| self.failure(*id).is_none());
        Ok(all)
    }

    /// The items for one request.
    pub fn next_batch(&self, items: &mut impl Iterator<Item = Item>) -> Option<Vec<Item>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for item in items.take(MAX_ITEMS) {
            batch.push(item);
            bytes += item.bytes();
            if bytes >= self.request_bytes() {
                break;
            }
        }
        (!batch.is_empty()).then_some(batch)
    }

    fn read_once(
        &mut self,
        ids: &[NodeId],
        items: &[Item],
        watch: bool,
    ) -> Result<BTreeMap<NodeId, Readings>, Error> {
        if let Some(rate) = self.limits.max_rate {
            let ready_at = ids.iter().map(|id| self.nodes[id].ready_at).fold(Instant::now(), Instant::max);
            self.pause_until(ready_at)?;
            let time =
                Duration::from_secs_f64(items.iter().map(Item::bytes).sum::<u64>() as f64 / rate as f64);
            self.nodes
                .iter_mut()
                .filter(|(id, _)| ids.contains(id))
                .for_each(|(_, node)| node.ready_at = ready_at + time);
        }
        let answers: BTreeMap<NodeId, Readings> = self.ask(
            ids,
            &Request::Read { items: items.to_vec(), watch, revision: REVISION, writes_before: None },
        )?;
        if let Some((id, _)) = answers.iter().find(|(_, readings)| readings.items.len() != items.len()) {
            return Err(invalid_answer(*id));
        }
        if let Some(leaders) = answers.get(&self.leader) {
            let is_same_term =
                |now: &Position| self.position.is_none_or(|before| before.timeline == now.timeline);
            self.position = Some(leaders.position.filter(is_same_term).ok_or(Error::LeaderChanged)?);
            self.images_since = leaders.images_since;
        }
        Ok(answers)
    }

    /// Waits until the followers have replayed all that the leader had at its last reading. A follower that was behind before gets
    /// only a moment.
    pub fn await_replay(&mut self) -> Result<(), Error> {
        let Some(wanted) = self.position else { return Ok(()) };
        let (began, mut awaited) = (Instant::now(), self.followers());
        while !awaited.is_empty() {
            let answers: BTreeMap<NodeId, Option<Position>> =
                self.ask(&awaited, &Request::AwaitReplay(wanted))?;
            awaited.clear();
            for (id, node) in &mut self.nodes {
                match answers.get(id) {
                    None => {}
                    Some(Some(replayed)) if replayed.timeline > wanted.timeline => {
                        node.failure =
                            Some(Error::NoAnswer(*id, "it is on a newer timeline than the leader".into()));
                    }
                    Some(Some(replayed)) if *replayed >= wanted => node.is_behind = false,
                    Some(Some(_)) if !node.is_behind && began.elapsed() < self.limits.max_lag => {
                        awaited.push(*id)
                    }
                    Some(Some(_)) => node.is_behind = true,
                    Some(None) => node.failure = Some(Error::NoAnswer(*id, "it is not a standby".into())),
                }
            }
            // A delayed follower can take hours.
            if !awaited.is_empty() {
                self.pause_until(Instant::now() + (began.elapsed() / 20).min(Duration::from_secs(1)))?;
            }
        }
        Ok(())
    }

    pub fn pause_until(&self, end: Instant) -> Result<(), Error> {
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            self.caller.check_canceled()?;
            std::thread::sleep(left.min(Duration::from_millis(50)));
        }
        Ok(())
    }
}

fn invalid_answer(id: NodeId) -> Error {
    Error::NoAnswer(id, "its answer is invalid".into())
}

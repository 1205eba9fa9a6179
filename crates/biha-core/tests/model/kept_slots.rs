//! A consumer of WAL outside of the cluster goes on at the next leader, whatever happens to the copies of its slot before: messages of
//! the leader that come late, WAL that is removed, followers that fall back, several changes of leader.
//!
//! Three nodes, and one slot. The rules for the copies are those that ship (`slot_copies.rs`).

use biha_core::*;
use stateright::{Checker, HasDiscoveries, Model, Property};

const NODES: usize = 3;
/// So much WAL is written at most.
const END: u64 = 3;
const TERMS: u8 = 3;
const NEVER_AHEAD: &str = "a ready copy is never ahead of its consumer";

/// The rule that says whether a copy is ready.
struct Slots(fn(&SlotCopy, Lsn) -> bool);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Host {
    wal: FollowerWal,
    slot: Option<SlotCopy>,
    /// What the leader has last told of its slot, and in which term.
    told: Option<(u8, Lsn)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    hosts: [Host; NODES],
    leader: usize,
    term: u8,
    /// The consumer has all WAL before this.
    consumer: Lsn,
    /// The consumer was told to begin anew: it was away for too long, or the leader had no copy that was ready.
    given_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Write,
    /// A follower receives and replays all that the leader has.
    Replay(usize),
    /// The consumer receives what it may have, and says so.
    Consume,
    /// The leader tells a follower of its slot.
    Tell(usize),
    /// A follower looks after its copy. It may have been told long before.
    Maintain(usize),
    /// A checkpoint removes the WAL that no slot keeps.
    Checkpoint(usize),
    /// The slot keeps more than it may: all WAL is removed.
    Overrun(usize),
    /// Replay begins anew at the last checkpoint.
    Restart(usize),
    /// The leader is lost, this node leads, and the old leader is rewound.
    Lead(usize),
}

impl State {
    /// Has this node a slot for the consumer, with all WAL that it lacks?
    fn serves(&self, at: usize) -> bool {
        let Host { wal, slot, .. } = &self.hosts[at];
        slot.and_then(|slot| slot.restart).is_some_and(|from| wal.oldest <= from && from <= self.consumer)
    }

    fn followers(&self) -> impl Iterator<Item = usize> + use<> {
        let leader = self.leader;
        (0..NODES).filter(move |at| *at != leader)
    }

    fn lead(&mut self, at: usize) {
        let old = std::mem::replace(&mut self.leader, at);
        self.term += 1;
        let end = self.hosts[at].wal.replayed;
        let old = &mut self.hosts[old];
        // No slot outlives a rewind.
        (old.slot, old.told) = (None, None);
        old.wal.replayed = old.wal.replayed.min(end);
        old.wal.oldest = old.wal.oldest.min(end);
    }
}

impl Slots {
    /// What `biha.kept_slots()` says of this follower's copy.
    fn is_ready(&self, state: &State, at: usize) -> bool {
        let Host { slot, told, .. } = &state.hosts[at];
        let told = told.filter(|(term, _)| *term == state.term);
        let is_ready = |(_, leaders)| slot.is_some_and(|copy| (self.0)(&copy, leaders));
        at != state.leader && told.is_some_and(is_ready)
    }
}

impl Model for Slots {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let wal = FollowerWal { oldest: Lsn(1), replayed: Lsn(1) };
        let slot = SlotCopy { restart: Some(Lsn(1)), lost: false };
        let host = |slot| Host { wal, slot, told: None };
        vec![State {
            hosts: [host(Some(slot)), host(None), host(None)],
            leader: 0,
            term: 1,
            consumer: Lsn(1),
            given_up: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.given_up {
            return;
        }
        actions.extend([Action::Write, Action::Consume]);
        for at in state.followers() {
            actions.extend([Action::Replay(at), Action::Tell(at), Action::Maintain(at), Action::Restart(at)]);
            // The votes of both followers are needed, so the one with more WAL wins.
            let wins = state
                .followers()
                .all(|other| state.hosts[other].wal.replayed <= state.hosts[at].wal.replayed);
            if wins && state.term < TERMS {
                actions.push(Action::Lead(at));
            }
        }
        actions.extend((0..NODES).flat_map(|at| [Action::Checkpoint(at), Action::Overrun(at)]));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let leader = state.hosts[state.leader].clone();
        match action {
            Action::Write => {
                let end = &mut state.hosts[last.leader].wal.replayed;
                *end = Lsn((end.0 + 1).min(END));
            }
            Action::Replay(at) => state.hosts[at].wal.replayed = leader.wal.replayed,
            Action::Consume => {
                // It gets only what another node has, too.
                let safe = state.followers().map(|at| state.hosts[at].wal.replayed).max()?;
                state.consumer = state.consumer.max(safe.min(leader.wal.replayed));
                state.hosts[last.leader].slot.as_mut()?.restart = Some(state.consumer);
            }
            Action::Tell(at) => {
                let restart = leader.slot.and_then(|slot| slot.restart);
                state.hosts[at].told = Some((state.term, restart.unwrap_or(Lsn(0))));
            }
            Action::Maintain(at) => {
                let host = &mut state.hosts[at];
                let (_, leaders) = host.told.filter(|(term, _)| *term == last.term)?;
                let from = match next_copy_step(leaders, host.slot, host.wal)? {
                    CopyStep::Create(from) => from,
                    CopyStep::Move(from) | CopyStep::Replace(from) => Some(from),
                };
                host.slot = Some(SlotCopy { restart: from, lost: false });
            }
            Action::Checkpoint(at) => {
                let Host { wal, slot, .. } = &mut state.hosts[at];
                let kept = slot.and_then(|slot| slot.restart).unwrap_or(wal.replayed);
                wal.oldest = wal.oldest.max(kept.min(wal.replayed));
            }
            Action::Overrun(at) => {
                let Host { wal, slot, .. } = &mut state.hosts[at];
                wal.oldest = wal.replayed;
                if let Some(slot) =
                    slot.as_mut().filter(|slot| slot.restart.is_some_and(|from| from < wal.oldest))
                {
                    *slot = SlotCopy { restart: None, lost: true };
                    state.given_up = at == last.leader;
                }
            }
            Action::Restart(at) => state.hosts[at].wal.replayed = last.hosts[at].wal.oldest,
            Action::Lead(at) => {
                state.given_up = !self.is_ready(last, at);
                state.lead(at);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "a ready copy is never ahead of its consumer",
                |model: &Slots, state: &State| {
                    state.given_up
                        || state.followers().all(|at| !model.is_ready(state, at) || state.serves(at))
                },
            ),
            Property::always("the consumer goes on at each leader", |_, state: &State| {
                state.given_up || state.serves(state.leader)
            }),
            Property::sometimes("it goes on at the third leader, with new WAL", |_, state: &State| {
                !state.given_up && state.term == TERMS && state.consumer == Lsn(END)
            }),
            Property::sometimes("a copy is not ready", |model: &Slots, state: &State| {
                state.followers().any(|at| state.hosts[at].slot.is_some() && !model.is_ready(state, at))
            }),
        ]
    }
}

#[test]
fn consumers_go_on_at_the_next_leader() {
    let checker = Slots(SlotCopy::is_ready).checker().spawn_dfs().join();
    println!("kept slots: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// A copy that begins after the leader's slot is of no use yet.
#[test]
fn copies_that_begin_too_late_are_not_ready() {
    let any = Slots(|copy, _| !copy.lost);
    let checker = any.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    assert!(checker.discovery(NEVER_AHEAD).is_some());
}

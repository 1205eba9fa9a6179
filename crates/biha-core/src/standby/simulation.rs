//! [`Following`] beside a model of PostgreSQL's startup process and WAL receiver. A position counts units of WAL.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{Action, Following, ReceiverState, RecoverySnapshot};
use crate::{Millis, NodeId, Replay, Timeline};

const TICK: Millis = 10;
const RETRY_INTERVAL: Millis = 5000;
/// Timeline 2 begins here.
const FORK: u64 = 50;
/// The length of an archived file, and the time to restore one.
const FILE: u64 = 10;
const RESTORE_TIME: Millis = 2000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Settings {
    has_source: bool,
    has_archive: bool,
}

/// What the operator, the clients and the network do to the standby.
#[derive(Clone, Copy, Debug, Default)]
struct Situation {
    hold: Option<Replay>,
    is_blocked: bool,
    commits_wait: bool,
}

#[derive(Default)]
struct Standby {
    now: Millis,
    situation: Situation,
    /// Absent on a plain standby.
    agent: Option<Following>,
    agent_due: Millis,
    written: Settings,
    read: Settings,
    is_signaled: bool,
    is_detached: bool,
    receiver: ReceiverState,
    /// The receiver was started by the agent.
    is_agents: bool,
    requests: Vec<Millis>,
    retry_at: Millis,
    restored_at: Option<Millis>,
    replayed: u64,
    received: u64,
    archived: u64,
    leaders: std::ops::Range<u64>,
    cancellations: u32,
}

impl Standby {
    fn new(has_agent: bool) -> Self {
        let settings = Settings { has_source: true, has_archive: !has_agent };
        let agent = has_agent.then(|| Following::new(0, NodeId(1)));
        Standby {
            agent,
            written: settings,
            read: settings,
            received: 5,
            leaders: 0..2 * FORK,
            ..Self::default()
        }
    }

    fn run(&mut self, time: Millis, situation: Situation) {
        self.situation = situation;
        for _ in 0..time / TICK {
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.leaders.end += u64::from(self.now.is_multiple_of(1000));
        self.run_startup();
        self.run_receiver();
        if self.now >= self.agent_due {
            self.run_agent();
        }
        let is_in_control = self.receiver == ReceiverState::Stopped || self.is_agents == self.is_detached;
        assert!(is_in_control, "the startup process sees the agent's receiver, or has lost its own");
    }

    fn replay(&self) -> Replay {
        match self.situation.hold {
            hold if self.replayed < self.received => hold.unwrap_or(Replay::Busy),
            _ if self.restored_at.is_some() => Replay::Busy,
            _ => Replay::AwaitsWal,
        }
    }

    fn run_startup(&mut self) {
        if self.restored_at.take_if(|at| *at <= self.now).is_some() {
            assert_eq!(
                self.receiver,
                ReceiverState::Stopped,
                "a restored file replaces one that is being received"
            );
            self.received += FILE;
        }
        if self.replay() == Replay::Conflict || self.restored_at.is_some() {
            return;
        }
        if std::mem::take(&mut self.is_signaled) {
            (self.read, self.retry_at) = (self.written, self.now);
            self.is_detached =
                !self.read.has_source && (self.is_detached || self.receiver == ReceiverState::Stopped);
        }
        if self.replay() == Replay::Busy {
            self.replayed += 1;
        }
        let needs_source = self.is_detached || self.receiver.awaits_request();
        if self.replay() == Replay::AwaitsWal && needs_source && self.now >= self.retry_at {
            if self.read.has_archive && self.received + FILE <= self.archived {
                (self.receiver, self.restored_at) = (ReceiverState::Stopped, Some(self.now + RESTORE_TIME));
            } else if self.read.has_source {
                self.retry_at = self.now + RETRY_INTERVAL;
                self.request(false);
            }
        }
    }

    fn request(&mut self, is_agents: bool) {
        assert!(self.receiver.awaits_request(), "two requests at once");
        self.requests.push(self.now);
        let timeline = 1 + Timeline::from(self.received >= FORK);
        (self.receiver, self.is_agents) =
            (ReceiverState::Streaming { pid: self.requests.len() as i32, timeline }, is_agents);
    }

    fn run_receiver(&mut self) {
        match self.receiver {
            _ if self.situation.is_blocked || self.received < self.leaders.start => {
                self.receiver = ReceiverState::Stopped
            }
            ReceiverState::Idle => self.receiver = ReceiverState::Stopped,
            ReceiverState::Streaming { timeline: 1, .. } => {
                (self.received, self.receiver) = (FORK, ReceiverState::Waiting(1))
            }
            ReceiverState::Streaming { .. } => self.received = self.leaders.end,
            ReceiverState::Stopped | ReceiverState::Waiting(_) => {}
        }
    }

    fn run_agent(&mut self) {
        let seen = RecoverySnapshot {
            receiver: self.receiver,
            replay: self.replay(),
            is_consistent: true,
            has_no_source: [self.read, self.written] == [Settings::default(); 2],
            is_detached: self.is_detached,
            timeline: 2,
            hears_leader: true,
            leader_lacks_wal: self.received < self.leaders.start,
            commits_wait: self.situation.commits_wait,
            ..RecoverySnapshot::default()
        };
        let Some(agent) = &mut self.agent else { return };
        let action = agent.step(self.now, &seen);
        let settings = Settings { has_source: agent.source().is_some(), has_archive: agent.uses_archive() };
        self.agent_due = agent.next_step().unwrap_or(Millis::MAX).min(self.now + 1000);
        self.is_signaled |= std::mem::replace(&mut self.written, settings) != settings;
        match action {
            Some(Action::WakeStartup) => self.retry_at = self.now,
            Some(Action::ReloadStartup) => self.is_signaled = true,
            Some(Action::CancelQueries) => {
                assert!(self.situation.commits_wait, "a plain standby would let the query finish");
                (self.situation.hold, self.cancellations) = (None, self.cancellations + 1);
            }
            Some(Action::StopReceiver) if self.receiver != ReceiverState::Stopped => {
                self.receiver = ReceiverState::Idle
            }
            Some(Action::RequestStream | Action::RequestNextTimeline) => self.request(true),
            Some(Action::CompleteSegments) => assert_eq!(self.receiver, ReceiverState::Stopped),
            Some(Action::StopReceiver) | None => {}
        }
    }
}

fn held(by: Replay) -> Situation {
    Situation { hold: Some(by), ..Situation::default() }
}

#[test]
fn a_paused_or_delayed_follower_receives_the_next_timeline() {
    for hold in [Replay::Paused, Replay::Delayed] {
        let mut standby = Standby::new(true);
        standby.run(1000, held(hold));
        assert_eq!((standby.replayed, standby.received), (0, standby.leaders.end));
        standby.run(3000, Situation::default());
        assert!(!standby.is_agents && standby.received == standby.leaders.end);
    }
}

#[test]
fn a_query_is_canceled_only_when_commits_wait() {
    let mut standby = Standby::new(true);
    standby.run(600_000, held(Replay::Conflict));
    assert_eq!(standby.cancellations, 0);
    standby.run(2000, Situation { commits_wait: true, ..held(Replay::Conflict) });
    assert_eq!((standby.cancellations, standby.received), (1, standby.leaders.end));
}

#[test]
fn a_slow_archive_is_read_nearly_as_fast_as_by_a_plain_standby() {
    for (oldest, is_blocked) in [(1000, false), (0, true)] {
        let [plain, managed] = [false, true].map(|has_agent| {
            let mut standby = Standby { archived: 1000, leaders: oldest..1000, ..Standby::new(has_agent) };
            standby.run(120_000, Situation { is_blocked, ..Situation::default() });
            standby.replayed
        });
        assert!(plain > 500 && 10 * managed >= 9 * plain, "{managed} instead of {plain}");
    }
}

#[test]
fn attempts_after_a_break_are_prompt_and_then_rare() {
    let mut standby = Standby::new(true);
    standby.run(10_000, Situation::default());
    standby.requests.clear();
    standby.run(60_000, Situation { is_blocked: true, ..Situation::default() });
    assert!(standby.requests[2] < 12_000 && standby.requests.len() < 20, "{:?}", standby.requests);
}

fn situation() -> impl Strategy<Value = Situation> {
    let hold =
        prop::option::of(prop::sample::select(vec![Replay::Paused, Replay::Delayed, Replay::Conflict]));
    (hold, any::<[bool; 2]>()).prop_map(|(hold, [is_blocked, commits_wait])| Situation {
        hold,
        is_blocked,
        commits_wait,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn one_process_requests_wal_and_awaited_wal_arrives(
        history in prop::collection::vec((prop_oneof![10..200u64, 200..8000u64], situation()), 0..30),
        archived in 0..2 * FORK,
        last in situation(),
    ) {
        let mut standby = Standby { archived, ..Standby::new(true) };
        for (time, situation) in history {
            standby.run(time, situation);
        }
        let awaited = standby.leaders.end + 1;
        standby.run(15_000, Situation { is_blocked: false, commits_wait: true, ..last });
        prop_assert!(standby.received >= awaited);
        standby.run(15_000, Situation::default());
        prop_assert!(!standby.is_agents && standby.replayed + 1 >= standby.leaders.end);
    }
}

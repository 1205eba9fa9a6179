//! Runs the meter, the rule and the turns in a closed loop, in steps of one millisecond.

use super::*;
use crate::{Lsn, Replay};

/// Bytes that the follower replays per millisecond.
const SPEED: u64 = 20_000;

#[derive(Clone, Copy, Default)]
struct Writer {
    /// Each transaction writes so many bytes in so much time.
    bytes: u64,
    time: Millis,
    owed: u64,
    busy_until: Millis,
    waited: Millis,
}

#[derive(Default)]
struct World {
    settings: Settings,
    writers: Vec<Writer>,
    now: Millis,
    written: u64,
    replayed: u64,
    meter: ReplayMeter,
    /// What the leader knows, and the report that is on its way.
    outlook: ReplayOutlook,
    report: ReplayReport,
    last_turn: Millis,
}

impl World {
    /// One session with small transactions, and others that together write five times as fast as [`SPEED`].
    fn new(bound: Option<Millis>, sessions: u64) -> World {
        let mut writers = vec![Writer { bytes: 200, time: 5, ..Writer::default() }];
        writers.extend((0..sessions).map(|_| Writer {
            bytes: 5 * SPEED * 40 / sessions,
            time: 40,
            ..Writer::default()
        }));
        World {
            settings: Settings { max_replay_lag: bound, ..Settings::default() },
            writers,
            ..World::default()
        }
    }

    /// Returns the bytes that were written per millisecond, and the greatest backlog.
    fn run(&mut self, time: Millis, speed: u64, activity: Replay) -> (u64, u64) {
        let (before, mut backlog) = (self.written, 0);
        for _ in 0..time {
            self.now += 1;
            self.write();
            self.replayed = self.written.min(self.replayed + speed);
            backlog = backlog.max(self.written - self.replayed);
            if self.now.is_multiple_of(self.settings.heartbeat_send_period.into()) {
                self.outlook.0.insert(NodeId(2), self.report);
                self.report = self.meter.observe(self.now, Lsn(self.written), Lsn(self.replayed), activity);
            }
        }
        ((self.written - before) / time, backlog)
    }

    fn write(&mut self) {
        let (now, turn) = (self.now, self.outlook.write_rate(&self.settings).map(Turn::bytes));
        for writer in &mut self.writers {
            while writer.busy_until <= now {
                if let Some(rest) = turn.and_then(|bytes| writer.owed.checked_sub(bytes)) {
                    self.last_turn = Turn { end: self.last_turn }.next(now).end;
                    (writer.owed, writer.busy_until) = (rest, self.last_turn);
                    writer.waited += self.last_turn.saturating_sub(now);
                } else {
                    self.written += writer.bytes;
                    (writer.owed, writer.busy_until) =
                        (turn.map_or(0, |_| writer.owed + writer.bytes), now + writer.time);
                }
            }
        }
    }
}

#[test]
fn the_bound_holds_and_replay_stays_busy() {
    for (bound, sessions) in [(1000, 4), (2000, 1), (2000, 4), (2000, 32), (10_000, 4)] {
        let mut world = World::new(Some(bound), sessions);
        for speed in [SPEED, SPEED / 2, 2 * SPEED] {
            world.run(20_000, speed, Replay::Busy);
            let (rate, backlog) = world.run(20_000, speed, Replay::Busy);
            let case =
                format!("bound {bound}, {sessions} sessions, speed {speed}: rate {rate}, backlog {backlog}");
            assert!(backlog <= bound * speed && rate >= speed * 9 / 10, "{case}");
        }
        assert!(world.writers[0].waited < world.writers[1].waited / 5, "small transactions wait too long");
    }
}

#[test]
fn without_a_bound_the_lag_grows_and_is_estimated() {
    let mut world = World::new(None, 4);
    let (_, backlog) = world.run(10_000, SPEED, Replay::Busy);
    let estimate = world.outlook.estimate(&world.settings, |_| false).map_or(0, |estimate| estimate.replay);
    assert!(backlog / SPEED > 39_000 && estimate.abs_diff(backlog / SPEED) < 2000, "{estimate}");
}

#[test]
fn nobody_waits_while_replay_keeps_up() {
    let mut world = World::new(Some(1000), 4);
    world.run(20_000, 6 * SPEED, Replay::Busy);
    assert!(world.writers.iter().all(|writer| writer.waited == 0));
}

#[test]
fn a_held_replay_does_not_slow_writers() {
    for activity in [Replay::Paused, Replay::Delayed, Replay::Conflict, Replay::Busy] {
        let mut world = World::new(Some(2000), 4);
        world.run(5000, SPEED, Replay::Busy);
        world.run(3000, 0, activity);
        assert!(world.run(2000, 0, activity).0 >= 5 * SPEED, "{activity:?}");
    }
}

#[test]
fn writers_keep_the_minimum_rate() {
    let mut world = World::new(Some(2000), 4);
    world.run(5000, 1, Replay::Busy);
    assert!(world.run(160_000, 1, Replay::Busy).0.abs_diff(MIN_WRITE_RATE / 1000) < 30);
}

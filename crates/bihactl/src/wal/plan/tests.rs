//! Compares the plan with the truth for every short past of a cluster, every backup and every target.

use super::*;

/// What happens to the cluster.
#[derive(Clone, Copy, Debug)]
enum Event {
    Commit,
    Switchover,
    /// The last commit is in the archive, but the next leader lacks it.
    LossyFailover,
    /// The cluster returns to the state after this earlier event. Its former history has a further commit while the copy waits.
    Restore(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    /// Where the record begins. Each record has the length 1.
    at: Position,
    time: u32,
    is_commit: bool,
}

/// A history with all of its records.
#[derive(Clone, Debug)]
struct State {
    history: Vec<HistoryEntry>,
    records: Vec<Record>,
}

impl State {
    fn end(&self) -> Position {
        let timeline = self.history.last().map_or(0, |entry| entry.timeline);
        Position { timeline, lsn: Lsn(self.records.len() as u64) }
    }

    fn commits(&self) -> Vec<u32> {
        self.records.iter().filter(|record| record.is_commit).map(|record| record.time).collect()
    }
}

#[derive(Clone, Debug)]
struct Past {
    current: State,
    /// The state from each time on. The time of a state is its index.
    states: Vec<State>,
    /// The last state of each timeline, and whether a restore has opened that timeline.
    timelines: Vec<(State, bool)>,
    /// The index in `states` after each event.
    after_events: Vec<usize>,
}

impl Past {
    fn new() -> Past {
        let current =
            State { history: vec![HistoryEntry { timeline: 1, fork: Lsn(0) }], records: Vec::new() };
        let mut past = Past {
            states: vec![current.clone()],
            timelines: vec![(current.clone(), false)],
            current,
            after_events: Vec::new(),
        };
        past.apply(Event::Commit);
        past
    }

    /// Writes a record at the next time.
    fn write(&mut self, state: &mut State, is_commit: bool) {
        let time = u32::try_from(self.states.len()).expect("a short past");
        state.records.push(Record { at: state.end(), time, is_commit });
        self.timelines[state.end().timeline as usize - 1].0 = state.clone();
    }

    fn open_timeline(&mut self, state: &mut State, is_restored: bool) {
        let timeline = Timeline::try_from(self.timelines.len() + 1).expect("a short past");
        state.history.push(HistoryEntry { timeline, fork: state.end().lsn });
        self.timelines.push((state.clone(), is_restored));
        self.write(state, false);
    }

    fn continue_with(&mut self, state: State) {
        self.states.push(state.clone());
        self.current = state;
    }

    fn apply(&mut self, event: Event) {
        let mut state = self.current.clone();
        match event {
            Event::Commit => self.write(&mut state, true),
            Event::Switchover => self.open_timeline(&mut state, false),
            Event::LossyFailover => {
                state.records.pop_if(|last| last.is_commit);
                self.open_timeline(&mut state, false);
            }
            Event::Restore(event) => {
                let mut copy = self.states[self.after_events[event]].clone();
                self.open_timeline(&mut copy, true);
                self.continue_with(state.clone());
                self.write(&mut state, true);
                self.continue_with(state);
                state = copy;
                self.open_timeline(&mut state, false);
            }
        }
        self.continue_with(state);
        self.after_events.push(self.states.len() - 1);
    }

    fn plan(&self, backup: &State, goal: &Goal<u32>) -> Result<Plan, Refusal> {
        let end = backup.end();
        let later = self.timelines.iter().skip(end.timeline as usize);
        let branches = Vec::from_iter(
            later.filter_map(|(state, is_restored)| Branch::new(state.history.clone(), *is_restored)),
        );
        let first_time = |from: Position| {
            let records = &self.timelines[from.timeline as usize - 1].0.records;
            Ok(records.iter().find(|record| record.at >= from).map(|record| record.time))
        };
        // A backup begins with a checkpoint, whose time is the bound if no commit follows.
        let last_end = backup.records.last().map(|record| record.time);
        let contents = Contents { last_end, oldest_running: None };
        plan(&Backup { end, contents: Some(contents) }, &branches, goal, None, &first_time)
            .expect("no failure")
    }

    /// The commits after PostgreSQL's recovery, which begins at the end of the backup. `None` if the timeline lacks the backup.
    fn recover(&self, backup: &State, timeline: Timeline, time: u32) -> Option<Vec<u32>> {
        let rest = self.timelines[timeline as usize - 1].0.records.strip_prefix(backup.records.as_slice())?;
        let later = rest.iter().filter(|record| record.is_commit).map(|record| record.time);
        Some([backup.commits(), later.take_while(|commit| *commit <= time).collect()].concat())
    }

    /// Returns the numbers of accepted and of refused plans.
    fn check(&self, events: &[Event]) -> [usize; 2] {
        let mut counts = [0, 0];
        let times = (0..)
            .zip(&self.states)
            .map(|(time, truth)| (Goal::Time { time, is_exclusive: false }, time, truth));
        for (goal, time, truth) in times.chain([(Goal::End, u32::MAX, &self.current)]) {
            for backup in self.after_events.iter().map(|index| &self.states[*index]) {
                let planned = self.plan(backup, &goal);
                let case = format!("{events:?}, backup at {}, {goal:?}: {planned:?}", backup.end());
                match &planned {
                    Ok(plan) => {
                        assert_eq!(self.recover(backup, plan.timeline, time), Some(truth.commits()), "{case}")
                    }
                    Err(_) => assert!(
                        !truth.records.starts_with(&backup.records),
                        "a usable backup is refused: {case}"
                    ),
                }
                counts[usize::from(planned.is_err())] += 1;
            }
        }
        counts
    }
}

fn enumerate(past: &Past, events: &mut Vec<Event>, counts: &mut [usize; 2]) {
    const LENGTH: usize = 5;
    if events.len() == LENGTH {
        let [accepted, refused] = past.check(events);
        *counts = [counts[0] + accepted, counts[1] + refused];
        return;
    }
    let restores = (0..past.after_events.len()).map(Event::Restore);
    for event in [Event::Commit, Event::Switchover, Event::LossyFailover].into_iter().chain(restores) {
        let mut next = past.clone();
        next.apply(event);
        events.push(event);
        enumerate(&next, events, counts);
        events.pop();
    }
}

#[test]
fn every_plan_reaches_the_state_of_its_target_and_no_usable_backup_is_refused() {
    let mut counts = [0, 0];
    enumerate(&Past::new(), &mut Vec::new(), &mut counts);
    assert!(counts.iter().all(|count| *count > 50_000), "{counts:?}");
}

fn past_of(events: &[Event]) -> Past {
    let mut past = Past::new();
    events.iter().for_each(|event| past.apply(*event));
    past
}

#[test]
fn other_targets_are_ambiguous_only_after_a_branch_with_commits() {
    let past = past_of(&[Event::Commit, Event::Switchover, Event::Commit, Event::LossyFailover]);
    let backup = &past.states[1];
    let ambiguous = Err(Refusal::Ambiguous { newest: 3, others: vec![2] });
    assert_eq!(past.plan(backup, &Goal::Name), ambiguous);
    assert_eq!(past.plan(backup, &Goal::Lsn(Lsn(3))), ambiguous);
    assert_eq!(past.plan(backup, &Goal::Lsn(Lsn(2))).map(|plan| plan.timeline), Ok(3));
    assert_eq!(past.plan(backup, &Goal::Lsn(Lsn(0))), Err(Refusal::TooLate));
    let past = past_of(&[Event::Commit, Event::Switchover]);
    assert_eq!(past.plan(&past.states[1], &Goal::Name).map(|plan| plan.timeline), Ok(2));
}

#[test]
fn a_transaction_that_has_ended_before_the_backup_is_refused_across_a_wraparound() {
    let is_too_late = |oldest, xid| {
        let contents = Contents::<u32> { last_end: None, oldest_running: Some(oldest) };
        ends_after(
            &Backup { end: Position { timeline: 1, lsn: Lsn(1) }, contents: Some(contents) },
            &Goal::Xid(xid),
        )
    };
    assert!(is_too_late(100, 99) && is_too_late(5, u32::MAX));
    assert!(!is_too_late(100, 100) && !is_too_late(u32::MAX, 5));
}

#[test]
fn a_restore_without_archived_wal_is_undated() {
    let mut past = past_of(&[Event::Commit, Event::Restore(0)]);
    let goal = Goal::Time { time: 99, is_exclusive: false };
    assert_eq!(past.plan(&past.states[1], &goal), Ok(Plan { timeline: 3, undated_restore: None }));
    past.timelines[2].0.records.pop();
    assert_eq!(past.plan(&past.states[1], &goal), Ok(Plan { timeline: 1, undated_restore: Some(2) }));
}

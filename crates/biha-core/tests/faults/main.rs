//! Random faults in a simulated cluster. S1 to S6 of docs/reference/guarantees.md must always hold, and after the faults
//! there must be a leader in time (L1), also while links stay interrupted (L2).
//!
//! `SEED=n` runs one seed and prints its trace, and `TRACE="Vote Heartbeat"` adds these messages. `SEEDS=n`
//! sets the number of seeds, `FIRST=n` the first one, and `SURVEY=1` lists all that fail, not only the first.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

mod bites;
mod cascade;
mod combined;
mod fault;
mod figures;
mod forced;
mod given_up;
mod half;
mod lasting;
mod max_loss;
mod operator;
mod plots;
mod probe;
mod recovery;
mod replay_lag;
mod resumption;
mod run;
#[path = "../sim/mod.rs"]
mod sim;
mod sites;
mod sync_sites;
mod two_sites;
mod voting_site;

use std::panic::{AssertUnwindSafe, catch_unwind};

use figures::Figures;
use run::{Plan, Run, batches, changes, edited, minorities, operated, relaxed, relaxed_changes, unverified};

/// Seeds in an ordinary run.
const SEEDS: u64 = 1_000;
/// Seeds that have found an error before. They are always run, and first.
const REGRESSIONS: &str = include_str!("../data/seeds");

#[test]
fn safety_under_faults_and_liveness_after_them() {
    if let Some(seed) = number("SEED") {
        return replay(seed, &Plan::default());
    }
    let known: Vec<u64> = REGRESSIONS.lines().filter_map(seed_of).collect();
    for seed in known {
        one(seed, &Plan::default()).unwrap_or_else(|text| panic!("\n{text}"));
    }
    let figures = many(SEEDS, &Plan::default());
    let [died, switched] = figures.planned();
    println!("{died} leaders died alone, {switched} switchovers; {} runs excused", figures.excused);
    println!("{} times links were interrupted for long", figures.lasting);
    let enough = figures.seeds / 2;
    assert!(died > enough && switched > enough && figures.excused < figures.seeds / 20, "most is excused");
    assert!(figures.lasting > enough, "links are hardly ever interrupted for long");
}

/// With synchronous replication, no change of voters and quorums loses a commit, whatever else happens.
#[test]
fn safety_while_quorums_change() {
    match number("SEED") {
        Some(seed) => replay(seed, &changes()),
        None => drop(many(SEEDS / 2, &changes())),
    }
}

/// In relaxed mode no acknowledged commit is lost either, and in the end commits wait for all standbys again.
#[test]
fn safety_in_relaxed_mode() {
    match number("SEED") {
        Some(seed) => replay(seed, &relaxed()),
        None => {
            let figures = many(SEEDS / 4, &relaxed());
            println!("the leader was lost with others {} times", figures.halved);
            assert!(figures.halved > figures.seeds / 4, "the leader is hardly ever lost with others");
        }
    }
}

/// Nor is one while voters and quorums change besides.
#[test]
fn safety_of_relaxed_mode_while_quorums_change() {
    match number("SEED") {
        Some(seed) => replay(seed, &relaxed_changes()),
        None => drop(many(SEEDS / 4, &relaxed_changes())),
    }
}

/// After an nquorum that allowed two leaders, there is only one again as soon as all members have a majority.
#[test]
fn safety_after_quorums_that_were_no_majority() {
    match number("SEED") {
        Some(seed) => replay(seed, &minorities()),
        None => {
            let figures = many(2 * SEEDS / 5, &minorities());
            println!("judged again {} times, as two leaders were possible no more", figures.judged_again);
            assert!(figures.judged_again > figures.seeds / 100, "hardly any run is judged again");
        }
    }
}

/// In service mode nodes lead because an operator has chosen them, and all rules hold as always.
#[test]
fn safety_in_service_mode() {
    match number("SEED") {
        Some(seed) => replay(seed, &operated()),
        None => drop(many(SEEDS / 8, &operated())),
    }
}

/// A standby that PostgreSQL lets no client into votes and leads as others do.
#[test]
fn a_leader_whatever_transactions_are_open() {
    match number("SEED") {
        Some(seed) => replay(seed, &batches()),
        None => drop(many(SEEDS / 10, &batches())),
    }
}

/// What a node's own configuration files say of it reaches the cluster's configuration.
#[test]
fn own_settings_are_taken_over() {
    match number("SEED") {
        Some(seed) => replay(seed, &edited()),
        None => drop(many(SEEDS / 10, &edited())),
    }
}

/// The preference for verified nodes neither loses a commit nor leaves the cluster without a leader.
#[test]
fn safety_and_liveness_with_unverified_nodes() {
    match number("SEED") {
        Some(seed) => replay(seed, &unverified()),
        None => drop(many(SEEDS / 5, &unverified())),
    }
}

/// Runs this many seeds, unless the environment says otherwise.
fn many(usual: u64, plan: &Plan) -> Figures {
    let (first, seeds) = (number("FIRST").unwrap_or(0), number("SEEDS").unwrap_or(usual));
    let survey = number("SURVEY").is_some();
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let mut figures = Figures::default();
    std::thread::scope(|scope| {
        let share = |t: u64| {
            let mut figures = Figures::default();
            for seed in (first + t..first + seeds).step_by(threads as usize) {
                match one(seed, plan) {
                    Ok(seen) => figures.add(&seen),
                    Err(text) if survey => println!("{text}"),
                    Err(text) => return Err(text),
                }
            }
            Ok::<_, String>(figures)
        };
        let shares: Vec<_> = (0..threads).map(|t| scope.spawn(move || share(t))).collect();
        for share in shares {
            figures.add(&share.join().unwrap().unwrap_or_else(|text| panic!("\n{text}")));
        }
    });
    println!("{}", figures.table());
    assert!(figures.elections > 2 * seeds && figures.commits > 10 * seeds, "the runs show too little");
    figures
}

/// Reads a line of the file of regressions: the seed, and then what it had found.
fn seed_of(line: &str) -> Option<u64> {
    line.split_whitespace().next().filter(|word| !word.starts_with('#')).map(|word| word.parse().unwrap())
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The kinds of messages that a replay prints.
fn traced_messages() -> Vec<String> {
    std::env::var("TRACE").unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

/// Runs one seed, and each tenth twice. Returns its statistics if it passes and both runs are the same.
fn one(seed: u64, plan: &Plan) -> Result<Figures, String> {
    let test = match plan {
        Plan { changes: true, relaxed: true, .. } => "safety_of",
        Plan { changes: true, .. } => "safety_while",
        Plan { minorities: true, .. } => "safety_after",
        Plan { service_mode: true, .. } => "safety_in_service",
        Plan { relaxed: true, .. } => "safety_in_relaxed",
        Plan { more: Some(fault::Fault::FilesEdited), .. } => "own_settings",
        Plan { more: Some(fault::Fault::Verification), .. } => "unverified",
        _ => "safety_under",
    };
    let replay = format!("SEED={seed} cargo test -p biha-core --test faults {test} -- --nocapture");
    let once = || {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut run = Run::new(seed, plan);
            run.all().map(|()| (run.fingerprint(), run.figures))
        }));
        outcome
            .unwrap_or_else(|_| Err("panic".to_owned()))
            .map_err(|text| format!("seed {seed}: {text}\nreplay: {replay}"))
    };
    let first = once()?;
    if seed.is_multiple_of(10) && once()?.0 != first.0 {
        return Err(format!("seed {seed}: two runs of it differ\nreplay: {replay}"));
    }
    Ok(first.1)
}

fn replay(seed: u64, plan: &Plan) {
    let mut run = Run::new(seed, &Plan { tracing: true, ..plan.clone() });
    run.cluster.trace_messages = traced_messages();
    let result = catch_unwind(AssertUnwindSafe(|| run.all()));
    for line in &run.cluster.trace {
        println!("{line}");
    }
    for host in run.cluster.hosts.values() {
        println!("{:?}\n", host.controller);
    }
    result.unwrap_or_else(|_| Err("panic".to_owned())).unwrap();
}

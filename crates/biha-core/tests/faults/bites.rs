//! Shows that the simulation detects a missing rule: each rule is switched off once, and the promise that
//! needs it must be broken. All other checks are off, also those of messages and orders, because the harm
//! itself must be seen.
//!
//! Also shows what holds without some rules: S3 needs neither leases nor clocks.

use std::panic::{AssertUnwindSafe, catch_unwind};

use biha_core::MaxLoss;

use super::fault::Fault;
use super::max_loss;
use super::run::{Plan, Run, batches, changes, edited, minorities, relaxed};
use super::sim::{Mutation, Rule};

const ALL: [Rule; 12] = [
    Rule::S1,
    Rule::S2,
    Rule::S3,
    Rule::S4,
    Rule::S5,
    Rule::S6,
    Rule::Word,
    Rule::Order,
    Rule::Stream,
    Rule::Node,
    Rule::LastLeader,
    Rule::Address,
];

/// Most rules need less than a few hundred seeds; for the rarest, as many as in an ordinary run.
const WITHIN: u64 = 10_000;
/// What these tests printed when they last searched. Its seeds are tried first, which spares most of the time. After a change of the
/// simulation they may show nothing any more; then all are searched. CONTRIBUTING.md says how the file is renewed.
const FOUND: &str = include_str!("../data/bites");

/// The seeds to try for this harm.
fn seeds(harm: &str) -> impl Iterator<Item = u64> {
    let known = FOUND.lines().filter_map(|line| line.strip_prefix(harm)?.strip_prefix(BROKEN)?.parse().ok());
    known.collect::<Vec<u64>>().into_iter().chain(0..WITHIN)
}

const BROKEN: &str = " broken by seed ";

/// Runs seeds until one breaks the rule.
fn breaks(rule: Rule, mutations: &[Mutation], lossless: bool) {
    breaks_in(rule, Plan { mutations: mutations.to_vec(), lossless, ..Plan::default() });
}

fn breaks_in(rule: Rule, plan: Plan) {
    let expected = ALL.into_iter().filter(|other| *other != rule).collect();
    let plan = Plan { expected, ..plan };
    let mutations = &plan.mutations;
    let harm = format!("{mutations:?}: {rule:?}");
    let found = seeds(&harm).find(|seed| {
        let broken = catch_unwind(AssertUnwindSafe(|| Run::new(*seed, &plan).faults().is_err()));
        // A failed assertion in the core is noticed as well, but is not what this test looks for.
        broken.unwrap_or(false)
    });
    let seed = found.unwrap_or_else(|| panic!("{rule:?} holds in {WITHIN} seeds without {mutations:?}"));
    println!("{harm}{BROKEN}{seed}");
    // With the rule in force, the same seed must pass.
    let held = Run::new(seed, &Plan { mutations: Vec::new(), ..plan.clone() }).faults();
    held.unwrap_or_else(|text| panic!("{rule:?} is broken by seed {seed} with all rules: {text}"));
}

#[test]
fn told_before_written() {
    breaks(Rule::S1, &[Mutation::ToldBeforeWritten], false);
}

#[test]
fn max_loss_not_enforced() {
    for bound in [MaxLoss::Bytes(max_loss::BYTES), MaxLoss::Time(max_loss::TIME)] {
        for mutation in [Mutation::BoundNotAwaited, Mutation::PositionNotCompared] {
            breaks_in(Rule::S3, Plan { mutations: vec![mutation], ..max_loss::plan(bound) });
        }
    }
}

#[test]
fn no_stickiness() {
    breaks(Rule::S2, &[Mutation::NoStickiness], false);
}

#[test]
fn no_silence_after_a_start() {
    breaks(Rule::S2, &[Mutation::NoSilence], false);
}

#[test]
fn a_lease_longer_than_the_promise() {
    breaks(Rule::S2, &[Mutation::LeaseTooLong], false);
}

#[test]
fn a_gate_that_outlives_the_good_bye() {
    breaks(Rule::S2, &[Mutation::GateAfterGoodbye], false);
}

#[test]
fn a_receiver_that_goes_on() {
    let mutations = [Mutation::ReceiverGoesOn, Mutation::NoLease, Mutation::NoStickiness];
    breaks(Rule::S3, &mutations, true);
}

#[test]
fn a_server_in_production_that_votes() {
    breaks(Rule::S3, &[Mutation::ProductionVotes], true);
}

#[test]
fn a_leader_that_takes_silence_for_the_end() {
    breaks(Rule::LastLeader, &[Mutation::SilenceTakenForEnd], false);
}

#[test]
fn an_address_where_somebody_else_answers() {
    breaks(Rule::Address, &[Mutation::AnybodyAnswers], false);
}

#[test]
fn an_empty_memory() {
    breaks(Rule::S1, &[Mutation::EmptyMemory], false);
}

#[test]
fn the_next_free_timeline_number() {
    breaks(Rule::S4, &[Mutation::NextFreeTimeline], false);
}

#[test]
fn positions_that_are_not_compared() {
    breaks(Rule::S3, &[Mutation::PositionNotCompared], true);
}

#[test]
fn timelines_that_are_not_compared() {
    breaks(Rule::S3, &[Mutation::TimelineNotCompared], true);
}

#[test]
fn configurations_that_are_not_compared() {
    breaks(Rule::S6, &[Mutation::ConfigNotCompared], false);
}

#[test]
fn one_synchronous_standby_too_few() {
    breaks(Rule::S3, &[Mutation::OneStandbyLess], true);
}

#[test]
fn standbys_that_are_not_awaited() {
    let mutations = vec![Mutation::StandbysNotAwaited];
    breaks_in(Rule::S3, Plan { mutations, ..changes() });
}

#[test]
fn fewer_standbys_before_a_quorum_knows_it() {
    let mutations = vec![Mutation::RelaxedAtOnce];
    breaks_in(Rule::S3, Plan { mutations, ..relaxed() });
}

#[test]
fn names_that_are_not_awaited() {
    let mutations = vec![Mutation::NamesNotAwaited];
    breaks_in(Rule::S3, Plan { mutations, ..changes() });
}

#[test]
fn newcomers_that_count_at_once() {
    let mutations = vec![Mutation::NewcomersCounted];
    breaks_in(Rule::S3, Plan { mutations, more: Some(Fault::NewcomerCutOff), ..changes() });
}

#[test]
fn an_old_leader_that_is_followed_again() {
    let mutations = vec![Mutation::OldLeaderFollowed, Mutation::NoLease, Mutation::NoStickiness];
    let more = Some(Fault::OldLeaderReturns);
    breaks_in(Rule::S3, Plan { mutations, more, lossless: true, ..Plan::default() });
}

#[test]
fn a_proof_of_death_that_outlives_the_silence() {
    breaks(Rule::S2, &[Mutation::ProofOutlived], false);
}

#[test]
fn a_number_that_a_promotion_by_hand_took() {
    let mutations = vec![Mutation::HistoryFilesOverlooked];
    let more = Some(Fault::PromotionBreaksOff);
    breaks_in(Rule::S4, Plan { mutations, more, ..Plan::default() });
}

#[test]
fn a_promotion_by_hand_that_nobody_remembers() {
    let mutations = vec![Mutation::PromotionForgotten];
    let more = Some(Fault::PromotionUnseen);
    breaks_in(Rule::Stream, Plan { mutations, more, ..Plan::default() });
}

#[test]
fn a_promoted_voter_that_ignores_its_fork() {
    let mutations = vec![Mutation::ForkNotCompared];
    let more = Some(Fault::PromotedInOutage);
    breaks_in(Rule::S3, Plan { mutations, more, lossless: true, ..Plan::default() });
}

#[test]
fn timelines_of_one_number_that_nobody_tells_apart() {
    let mutations = vec![Mutation::OpenersUnsaid];
    breaks_in(Rule::Stream, Plan { mutations, ..minorities() });
}

#[test]
fn stale_quorums_that_nobody_remembers() {
    let mutations = vec![Mutation::StaleQuorumsUnsaid];
    breaks_in(Rule::S1, Plan { mutations, ..minorities() });
}

/// If a member that cannot lead has the most WAL, nobody may be elected before that was fetched.
#[test]
fn wal_that_nobody_fetches() {
    leaves_no_leader("L1", Mutation::NothingFetched, &Plan::default(), |_| Ok(()));
}

/// What a node's own configuration files say of it must reach the cluster's configuration.
#[test]
fn files_that_nobody_reads() {
    leaves_no_leader("own settings", Mutation::FilesUnread, &edited(), |_| Ok(()));
}

/// PostgreSQL may let nobody into a standby until its next leader, so the standby must vote and stand all the same.
#[test]
fn standbys_that_wait_for_clients() {
    leaves_no_leader("L1", Mutation::SessionsAwaited, &batches(), |_| Ok(()));
}

/// Who hears a leader that hears nobody must not be bound to it.
#[test]
fn promises_to_a_leader_without_a_quorum() {
    leaves_no_leader(
        "L2",
        Mutation::PromisesWithoutQuorum,
        &Plan::default(),
        Run::lead_beside_lasting_faults,
    );
}

/// In relaxed mode a new leader must learn what the standbys have that are left.
#[test]
fn survivors_that_nobody_hears() {
    leaves_no_leader("L1", Mutation::SurvivorsUnheard, &relaxed(), Run::outlive_half);
}

/// Runs seeds until one breaks this promise of a leader, which must hold with all rules.
fn leaves_no_leader(
    promise: &str,
    mutation: Mutation,
    plan: &Plan,
    asks: impl Fn(&mut Run) -> Result<(), String>,
) {
    let leads_on = |seed: u64, mutations: &[Mutation]| {
        let mut run = Run::new(seed, &Plan { mutations: mutations.to_vec(), ..plan.clone() });
        run.faults()?;
        run.recover()?;
        asks(&mut run)
    };
    let leaderless = |seed: &u64| leads_on(*seed, &[mutation]).is_err_and(|e| e.starts_with(promise));
    let harm = format!("{mutation:?}: {promise}");
    let seed = seeds(&harm).find(leaderless).unwrap_or_else(|| panic!("{promise} holds in {WITHIN} seeds"));
    println!("{harm}{BROKEN}{seed}");
    leads_on(seed, &[]).unwrap_or_else(|text| panic!("seed {seed} breaks it with all rules: {text}"));
}

/// Runs at least `minimum` seeds, and continues until one violates the rule. No other rule may be violated, except that a leader that
/// does not notice its successor may believe that no other node could lead.
fn breaks_only(rule: Rule, minimum: u64, plan: &Plan) {
    let plan = Plan { expected: vec![rule, Rule::LastLeader], ..plan.clone() };
    let violates = |seed: &u64| {
        let mut run = Run::new(*seed, &plan);
        run.faults().unwrap_or_else(|text| panic!("seed {seed} of {plan:?}: {text}"));
        run.cluster.checks.broken.contains_key(&rule)
    };
    let violations = (0..minimum).filter(violates).count();
    println!("{plan:?}: {rule:?} broken in {violations} of {minimum} seeds, all else holds");
    assert!(
        violations > 0 || (minimum..WITHIN).any(|seed| violates(&seed)),
        "{rule:?} holds in {WITHIN} seeds of {plan:?}"
    );
}

/// Acknowledged commits are not lost even if two leaders write at the same time.
#[test]
fn without_leases_only_s2_is_broken() {
    let mutations = vec![Mutation::NoLease, Mutation::NoStickiness];
    breaks_only(Rule::S2, 500, &Plan { mutations, lossless: true, ..Plan::default() });
}

/// The clocks are wrong by 40 %, while a lease allows for 10 % between two nodes.
#[test]
fn with_clocks_beyond_their_bound_only_s2_is_broken() {
    breaks_only(Rule::S2, 400, &Plan { clocks: Some(400_000), ..Plan::default() });
    breaks_only(Rule::S2, 400, &Plan { clocks: Some(400_000), lossless: true, ..Plan::default() });
}

/// The clocks stand still while their host is frozen, as with some hypervisors.
#[test]
fn with_clocks_that_stand_in_a_frozen_host_only_s2_is_broken() {
    breaks_only(Rule::S2, 250, &Plan { pausing_clocks: true, ..Plan::default() });
    breaks_only(Rule::S2, 250, &Plan { pausing_clocks: true, lossless: true, ..Plan::default() });
}

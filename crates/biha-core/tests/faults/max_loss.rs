//! No leader lacks more acknowledged commits than `max_loss` allows, also in relaxed mode and while voters and quorums change.

use biha_core::MaxLoss;

use super::run::{Plan, Run, changes, relaxed, relaxed_changes};
use super::{number, replay};

/// Each is worth about four commits.
pub const BYTES: u64 = 64;
pub const TIME: u64 = 60;

pub fn plan(bound: MaxLoss) -> Plan {
    Plan { lossless: true, max_loss: Some(bound), ..Plan::default() }
}

/// The greatest loss of all seeds.
fn greatest_loss(bound: MaxLoss) -> u64 {
    let plans = [plan(bound), changes(), relaxed(), relaxed_changes()];
    let plan = |seed: u64| Plan { max_loss: Some(bound), ..plans[seed as usize % plans.len()].clone() };
    if let Some(seed) = number("SEED") {
        replay(seed, &plan(seed));
    }
    let first = number("FIRST").unwrap_or(0);
    let losses = (first..first + number("SEEDS").unwrap_or(60)).map(|seed| {
        let mut run = Run::new(seed, &plan(seed));
        run.all().unwrap_or_else(|text| panic!("SEED={seed}: {text}"));
        run.cluster.checks.greatest_loss
    });
    losses.max().unwrap_or(0)
}

#[test]
fn safety_of_a_bound_in_bytes() {
    assert_eq!(greatest_loss(MaxLoss::Bytes(BYTES)), BYTES, "no run reaches the bound");
}

#[test]
fn safety_of_a_bound_in_time() {
    assert!(greatest_loss(MaxLoss::Time(TIME)) > TIME / 2, "no run comes near the bound");
}

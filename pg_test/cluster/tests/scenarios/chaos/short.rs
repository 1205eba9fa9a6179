//! `make chaos MINUTES=n`: one lossless round for each shape of a cluster. The rounds together take n minutes and judge only safety.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::chaos::round::Round;
use biha_cluster_tests::chaos::shape::Shape;

use super::{chaos, variable};

/// A round with fewer faults has shown too little to pass.
pub const LEAST_FAULTS: usize = 3;
/// The time for creating the cluster, for the last step, and for the checks at the end of a round.
const OVERHEAD: Duration = Duration::from_secs(180);
/// The shortest time for the steps of a round.
const LEAST_DURATION: Duration = Duration::from_secs(60);

/// The time for the steps of each round. The runner runs `JOBS` rounds at the same time.
fn duration() -> Result<Duration> {
    let minutes: u32 = variable("MINUTES", 20)?;
    let jobs: usize = variable("JOBS", 1)?;
    let turns = u32::try_from(Shape::ALL.len().div_ceil(jobs.max(1)))?;
    let least = (OVERHEAD + LEAST_DURATION) * turns;
    let total = Duration::from_secs(60) * minutes;
    ensure!(total >= least, "with JOBS={jobs}, MINUTES must be at least {}", least.as_secs() / 60);
    Ok(total / turns - OVERHEAD)
}

/// Each run has other faults, unless `SEED` is set.
fn short(name: &str, shape: Shape) -> Result<()> {
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?.as_secs();
    let duration = duration()?;
    // The plan has the proportions of the long rounds, and more steps than any machine completes.
    let parts = usize::try_from(duration.as_secs().div_ceil(60))?;
    let round = Round {
        seed,
        shape,
        lossless: true,
        autoreclone: true,
        faults: 30 * parts,
        planned: 7 * parts,
        useless: 4 * parts,
        diverging: 6 * parts,
        timed: false,
        duration: Some(duration),
    };
    chaos(name, round)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn five_nodes() -> Result<()> {
    short(test_name!(), Shape::Five)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn referee_with_wal() -> Result<()> {
    short(test_name!(), Shape::RefereeWithWal)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn referee_without_wal() -> Result<()> {
    short(test_name!(), Shape::Referee)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn relaxed_mode() -> Result<()> {
    short(test_name!(), Shape::Relaxed)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn three_nodes() -> Result<()> {
    short(test_name!(), Shape::Three)
}

#[test]
#[ignore = "make chaos MINUTES=20"]
fn two_sites() -> Result<()> {
    short(test_name!(), Shape::TwoSites)
}

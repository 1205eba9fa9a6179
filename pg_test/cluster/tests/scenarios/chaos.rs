//! Random faults of every kind and planned operations under lag, in every shape of a cluster: no commit is lost that must
//! not be, no two nodes lead at the same time, the cluster heals without an operator, and its archive can be restored.
//! `SEED=`, `FAULTS=`, `PLANNED=`, `DIVERGING=` and `SHAPE=` change a round.

mod everyday_states;
mod generated_states;
mod incremental_backups;
mod sequences;
mod short;

use std::env;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, ensure};
use biha_cluster_tests::chaos::round::{self, BRIEF, Round};
use biha_cluster_tests::chaos::shape::Shape;
use biha_cluster_tests::scenario::run;

fn variable<T: FromStr<Err: std::fmt::Display>>(name: &str, default: T) -> Result<T> {
    match env::var(name) {
        Ok(text) => text.parse().map_err(|error| anyhow!("invalid {name}={text}: {error}")),
        Err(_) => Ok(default),
    }
}

fn chaos(name: &str, round: Round) -> Result<()> {
    let (seed, shape) = (variable("SEED", round.seed)?, variable("SHAPE", round.shape)?);
    let (faults, planned) = (variable("FAULTS", round.faults)?, variable("PLANNED", round.planned)?);
    let diverging = variable("DIVERGING", round.diverging)?;
    let round = Round { seed, shape, faults, planned, diverging, ..round };
    run(name, round::builder(&round), &round::expected(&round), |cluster, figures| {
        let again = || match round.duration {
            Some(_) => format!(
                "to play it again: make chaos MINUTES={} SEED={seed} SCENARIO={name}",
                env::var("MINUTES").unwrap_or_default()
            ),
            None => format!(
                "to play it again: make test SCENARIO={name} SEED={seed} SHAPE={shape} FAULTS={faults} PLANNED={planned} DIVERGING={diverging}"
            ),
        };
        let report = round::run(cluster, &round).with_context(again)?;
        eprintln!("{}", report.table());
        figures.note("seed", round.seed);
        figures.note("faults", report.faults());
        figures.note("acknowledged", report.acknowledged);
        figures.note("lost", report.lost());
        figures.note("hands", report.manual_repairs());
        figures.time("longest without a leader while a majority lived", report.longest_leaderless());
        let least = if round.duration.is_some() { short::LEAST_FAULTS } else { faults };
        ensure!(report.faults() >= least, "only {} faults", report.faults());
        ensure!(report.violations.is_empty(), "{}\n{}", report.violations.join("\n"), again());
        Ok(())
    });
    Ok(())
}

/// A round with every kind of planned operation, of a difficult repair, and of a node that is alive but useless, between its faults.
const MIXED: Round = Round { planned: 7, useless: 4, diverging: 6, ..Round::DEFAULT };

/// Two short rounds that have all kinds of faults between them.
#[test]
fn brief_asynchronous() -> Result<()> {
    chaos(test_name!(), BRIEF[0])
}

#[test]
fn brief_lossless() -> Result<()> {
    chaos(test_name!(), BRIEF[1])
}

#[test]
fn chaos_asynchronous() -> Result<()> {
    chaos(test_name!(), Round { seed: 1, faults: 60, ..MIXED })
}

#[test]
fn chaos_lossless() -> Result<()> {
    chaos(test_name!(), Round { seed: 2, lossless: true, autoreclone: true, faults: 60, ..MIXED })
}

#[test]
fn chaos_lossless_of_five() -> Result<()> {
    chaos(test_name!(), Round { seed: 3, shape: Shape::Five, lossless: true, ..MIXED })
}

#[test]
fn chaos_asynchronous_with_reclones() -> Result<()> {
    chaos(test_name!(), Round { seed: 4, autoreclone: true, ..MIXED })
}

#[test]
fn chaos_with_a_referee() -> Result<()> {
    chaos(test_name!(), Round { seed: 5, shape: Shape::Referee, lossless: true, ..MIXED })
}

#[test]
fn chaos_with_a_wal_referee() -> Result<()> {
    chaos(test_name!(), Round { seed: 6, shape: Shape::RefereeWithWal, lossless: true, ..MIXED })
}

#[test]
fn chaos_in_relaxed_mode() -> Result<()> {
    chaos(test_name!(), Round { seed: 7, shape: Shape::Relaxed, lossless: true, ..MIXED })
}

#[test]
fn chaos_at_two_sites() -> Result<()> {
    chaos(test_name!(), Round { seed: 8, shape: Shape::TwoSites, lossless: true, ..MIXED })
}

/// Switchovers, clean stops and restarts of an asynchronous cluster with the default timeouts. The column "outage" of the
/// report has the pauses of writes.
#[test]
fn planned_operations_under_lag() -> Result<()> {
    chaos(test_name!(), Round { seed: 9, faults: 0, planned: 100, ..Round::DEFAULT })
}

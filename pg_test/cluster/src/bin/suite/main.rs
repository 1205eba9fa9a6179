//! The test runner of `make check`, `make check-full` and `make test`. `scripts/test/run` builds the tests and starts it.
//!
//! Each test is a process, and no test is retried. `JOBS=n` fixes the number of tests that run at the same time, and `REPEAT=n` runs
//! each scenario n times. `RESUME=1` reuses the results of tests whose inputs are unchanged, `OMIT=file` omits the tests of a list, and
//! `SHARD=i/n` runs one of n parts.
#![expect(clippy::print_stdout, reason = "the progress and the report are the program's output")]

mod artifacts;
mod inputs;
mod job;
mod list;
mod load;
mod machine;
mod plan;
mod report;
mod scenarios;
mod schedule;
mod shard;

use std::env;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::wait::judges_times;

use crate::plan::{Plan, Selection};
use crate::report::Report;

/// What a run consists of.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Mode {
    /// The tests that need no cluster.
    Small,
    /// Those and the main scenarios. Nothing is downloaded or built for them, and skips are allowed.
    Check,
    /// Everything but the external suites and random faults.
    CheckFull,
    /// The scenarios that these arguments of libtest select.
    Scenarios(Vec<String>),
}

/// The root of the checkout.
fn project() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The value of a variable. make passes an unset variable on as an empty one.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|text| !text.is_empty())
}

/// The value of a variable that must be a positive number if it is set.
fn positive(name: &str) -> Result<Option<usize>> {
    let Some(text) = variable(name) else { return Ok(None) };
    let number = text.parse().ok().filter(|number| *number > 0);
    number.map(Some).with_context(|| format!("{name} must be a positive number, and not \"{text}\""))
}

fn run() -> Result<bool> {
    let words: Vec<String> = env::args().skip(1).collect();
    let mode = match words.split_first().map(|(mode, rest)| (mode.as_str(), rest)) {
        Some(("small", [])) => Mode::Small,
        Some(("check", [])) => Mode::Check,
        Some(("check-full" | "prepare", [])) => Mode::CheckFull,
        Some(("scenarios", filters)) => Mode::Scenarios(filters.to_vec()),
        Some(("probe", [need])) => return machine::try_out(need).map(|()| true),
        _ => bail!("usage: suite small | check | check-full | prepare | scenarios [FILTER...]"),
    };
    let jobs = positive("JOBS")?.or(judges_times().then_some(1));
    let repeat = positive("REPEAT")?.unwrap_or(1);
    // `make check` is the check before a commit, which always runs its tests.
    let resumes = positive("RESUME")?.is_some() && mode != Mode::Check;
    let selection = Selection {
        repeat,
        omit: variable("OMIT"),
        shard: variable("SHARD").map(|text| text.parse()).transpose()?,
        only_preparations: words[0] == "prepare",
    };
    ensure!(
        repeat == 1 || matches!(mode, Mode::Scenarios(_)),
        "REPEAT applies only to \"make test SCENARIO=...\""
    );
    let results = PathBuf::from(env::var_os("BIHA_RESULTS").context("run \"make check\"")?);

    let mut report = Report::open(&results, resumes)?;
    let planned = Plan::new(&mode, &mut report)?.jobs(&selection)?;
    schedule::run(planned, jobs, &mut report)?;
    report.print_summary(mode == Mode::Check)
}

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

//! `make soak SOAK=chaos`: rounds of random faults for hours, each from a seed of its own, and then a report. It can also
//! repeat a single round.

use std::env;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use biha_cluster_tests::chaos::report::Report;
use biha_cluster_tests::chaos::round::{self, Round};
use biha_cluster_tests::chaos::shape::Shape;
use biha_cluster_tests::logs;

const USAGE: &str = "usage: chaos [--seed N] [--shape NAME] [--faults N] [--planned N] [--useless N] [--lossless] [--autoreclone]
             [--diverging N] [--hours H]
Without --hours one round. With it rounds of the seeds from N on, which take the shapes in turn, asynchronous and lossless,
with and without biha.autoreclone.";
/// Number of failed rounds after which it ends, because each of them keeps its cluster's files.
const FAILED_MAX: usize = 10;

struct Options {
    round: Round,
    hours: Option<f64>,
}

fn options() -> Result<Options> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let mut round = Round { seed: now, faults: 40, planned: 7, useless: 4, diverging: 6, ..Round::DEFAULT };
    let mut hours = None;
    let mut words = env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().context(USAGE);
        match word.as_str() {
            "--seed" => round.seed = value()?.parse().context(USAGE)?,
            "--shape" => round.shape = value()?.parse()?,
            "--planned" => round.planned = value()?.parse().context(USAGE)?,
            "--useless" => round.useless = value()?.parse().context(USAGE)?,
            "--diverging" => round.diverging = value()?.parse().context(USAGE)?,
            "--faults" => round.faults = value()?.parse().context(USAGE)?,
            "--hours" => hours = Some(value()?.parse().context(USAGE)?),
            "--lossless" => round.lossless = true,
            "--autoreclone" => round.autoreclone = true,
            _ => bail!(USAGE),
        }
    }
    Ok(Options { round, hours })
}

/// Makes a cluster and runs a round on it; keeps its files if anything is wrong.
fn play(round: &Round) -> Result<Report> {
    let mut cluster = round::builder(round).start()?;
    let result = round::run(&mut cluster, round).and_then(|mut report| {
        let lines = logs::check(&cluster.directory, cluster.servers(), &round::expected(round))?;
        report.violations.extend(lines);
        Ok(report)
    });
    if !result.as_ref().is_ok_and(|report| report.violations.is_empty()) {
        cluster.keep_files();
        eprintln!("kept: {}", cluster.directory.display());
    }
    result.map_err(|error| anyhow!("{error:#}\n{}", cluster.dump()))
}

/// In a thread of its own: making network namespaces moves the thread into one.
fn play_in_thread(round: Round) -> Result<Report> {
    thread::spawn(move || play(&round)).join().map_err(|_| anyhow!("the round panicked"))?
}

fn soak(first: Round, hours: f64) -> (Report, usize) {
    let end = Instant::now() + Duration::from_secs_f64(hours * 3600.0);
    let (mut total, mut failed) = (Report::default(), 0);
    let mut round = first;
    for (turn, shape) in Shape::ALL.into_iter().cycle().enumerate() {
        if Instant::now() >= end || failed >= FAILED_MAX {
            break;
        }
        // Eight passes through the shapes give each shape every combination.
        let pass = turn / Shape::ALL.len();
        round.shape = shape;
        round.lossless = (turn + pass) % 2 == 1;
        round.autoreclone = (turn / 2 + pass / 4) % 2 == 1;
        eprintln!("round {}: {round}", turn + 1);
        match play_in_thread(round) {
            Ok(report) => {
                if !report.violations.is_empty() {
                    failed += 1;
                    eprintln!("{}to play it again: chaos {round}", report.table());
                }
                total.add(report);
            }
            Err(error) => {
                failed += 1;
                eprintln!("{error:#}\nto play it again: chaos {round}");
                total.violations.push(format!("{round} did not heal"));
            }
        }
        round.seed += 1;
    }
    (total, failed)
}

#[expect(clippy::print_stdout, reason = "the report is the program's output")]
fn main() -> ExitCode {
    let result = options().and_then(|Options { round, hours }| match hours {
        Some(hours) => Ok(soak(round, hours)),
        None => play_in_thread(round).map(|report| (report, 0)),
    });
    match result {
        Ok((report, failed)) => {
            println!("{}", report.table());
            let good = failed == 0 && report.violations.is_empty();
            if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

//! The progress, the summary, and the files of a run in `target/suite`: `logs/`, `times.tsv`, and `passed/` for a resumed run.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use biha_cluster_tests::need::Need;

use crate::inputs::Inputs;
use crate::job::{Job, Outcome, Phase};

/// The number of lines that the summary shows from the beginning and from the end of a failed job's output.
const EXCERPT: usize = 120;

/// What a job has cost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub elapsed: Duration,
    pub cpu: Duration,
}

#[derive(Debug, Default)]
struct PhaseTotals {
    unfinished: usize,
    tests: usize,
    cpu: Duration,
    /// The start of its first job and the end of its last job.
    span: Option<(Instant, Instant)>,
}

/// The results so far.
#[derive(Debug)]
pub struct Report {
    directory: PathBuf,
    started: Instant,
    resumes: bool,
    inputs: Inputs,
    times: File,
    phases: BTreeMap<Phase, PhaseTotals>,
    /// The finished and all jobs that the progress shows.
    progress: (usize, usize),
    passed: usize,
    reused: usize,
    failures: Vec<(String, Option<PathBuf>)>,
    /// The number of tests for each reason.
    skips: BTreeMap<String, usize>,
    inapplicable: BTreeMap<Need, usize>,
    notes: Vec<String>,
}

impl Report {
    /// Begins a run. Unless it resumes the last run, it discards that run's times. Each job replaces only its own log,
    /// because another run in this checkout may still need the others.
    pub fn open(directory: &Path, resumes: bool) -> Result<Report> {
        fs::create_dir_all(directory.join("logs"))?;
        fs::create_dir_all(directory.join("passed"))?;
        let mut options = File::options();
        options.create(true).write(true).append(resumes).truncate(!resumes);
        let times = options.open(directory.join("times.tsv"))?;
        Ok(Report {
            directory: directory.into(),
            started: Instant::now(),
            resumes,
            inputs: Inputs::default(),
            times,
            phases: BTreeMap::new(),
            progress: (0, 0),
            passed: 0,
            reused: 0,
            failures: Vec::new(),
            skips: BTreeMap::new(),
            inapplicable: BTreeMap::new(),
            notes: Vec::new(),
        })
    }

    /// Does this run reuse a pass of the job with the same inputs? If so, the job is counted as reused.
    pub fn take_earlier_pass(&mut self, job: &Job) -> bool {
        let is_reused = self.resumes
            && pass_record(job).is_some_and(|record| {
                fs::read_to_string(self.file_of(job, "passed")).is_ok_and(|stored| stored == record)
            });
        if is_reused {
            self.reused += job.tests;
        }
        is_reused
    }

    /// From now on, a pass is recorded only if none of the job's files has changed during the run.
    pub fn watch(&mut self, inputs: Inputs) {
        self.inputs = inputs;
    }

    /// Counts a scenario that is about another PostgreSQL.
    pub fn note_inapplicable(&mut self, need: &Need) {
        *self.inapplicable.entry(need.clone()).or_default() += 1;
    }

    /// Adds a line to the summary.
    pub fn note(&mut self, line: String) {
        self.notes.push(line);
    }

    /// Announces the jobs that will run.
    pub fn expect(&mut self, jobs: &[Job]) {
        jobs.iter().for_each(|job| self.phases.entry(job.phase).or_default().unfinished += 1);
        self.progress.1 = jobs.iter().filter(|job| !job.phase.is_quiet()).count();
        let tests: usize = jobs.iter().map(|job| job.tests).sum();
        println!("Running {tests} tests. Their output is in {}.", self.directory.join("logs").display());
    }

    /// The file for a job's output.
    pub fn log_of(&self, job: &Job) -> PathBuf {
        self.file_of(job, "logs")
    }

    fn file_of(&self, job: &Job, folder: &str) -> PathBuf {
        let name =
            job.key().replace("::", ".").replace(|c: char| !c.is_alphanumeric() && !"._".contains(c), "-");
        self.directory.join(folder).join(name)
    }

    /// Counts a job that has passed or was skipped.
    pub fn count(&mut self, job: &Job, outcome: &Outcome) {
        match outcome {
            Outcome::Passed => self.passed += job.tests,
            Outcome::Skipped(lack) if job.tests > 0 => {
                *self.skips.entry(lack.clone()).or_default() += job.tests
            }
            Outcome::Skipped(_) | Outcome::Failed(_) => {}
        }
    }

    /// Records the end of an announced job, and shows the progress.
    pub fn finish(&mut self, job: &Job, outcome: &Outcome, usage: Usage, log: Option<PathBuf>) -> Result<()> {
        self.count(job, outcome);
        let (cpu, elapsed) = (usage.cpu.as_secs_f64(), usage.elapsed.as_secs_f64());
        writeln!(self.times, "{cpu:.1}\t{elapsed:.1}\t{}", job.key())?;
        // A failure also cancels an earlier pass with the same inputs.
        let record = pass_record(job).filter(|_| {
            *outcome == Outcome::Passed && !job.fingerprint.is_some_and(|hash| self.inputs.has_changed(hash))
        });
        fs::write(self.file_of(job, "passed"), record.unwrap_or_default())?;
        self.progress.0 += usize::from(!job.phase.is_quiet());
        let position = format!("[{}/{}]", self.progress.0, self.progress.1);
        match outcome {
            Outcome::Passed if job.phase.is_quiet() => {}
            Outcome::Passed => {
                println!("{position} ok {} ({elapsed:.0} s){}", job.key(), figures(job, log.as_deref()))
            }
            Outcome::Skipped(lack) => println!("{position} skipped {} ({lack})", job.key()),
            Outcome::Failed(how) => {
                println!("{position} FAILED {} ({how})", job.key());
                self.failures.push((job.key(), log));
            }
        }
        let (totals, now) = (self.phases.entry(job.phase).or_default(), Instant::now());
        let began = now - usage.elapsed;
        totals.span = Some((totals.span.map_or(began, |span| span.0.min(began)), now));
        totals.unfinished -= 1;
        totals.tests += job.tests;
        totals.cpu += usage.cpu;
        if job.phase.is_quiet() && totals.unfinished == 0 {
            println!("{position} finished {}: {} tests", job.phase, totals.tests);
        }
        Ok(())
    }

    /// The last line of the output.
    pub fn totals(&self) -> String {
        format!(
            "{} passed, {} failed, {} skipped",
            self.passed,
            self.failures.len(),
            self.skips.values().sum::<usize>()
        )
    }

    /// Prints the output of the failed jobs, the times, the reasons for skips, and the totals. Returns whether the run has succeeded.
    pub fn print_summary(&self, allows_skips: bool) -> Result<bool> {
        for (name, log) in &self.failures {
            if let Some(log) = log {
                println!(
                    "\n==== {name}: {}\n{}",
                    log.display(),
                    excerpt(&String::from_utf8_lossy(&fs::read(log)?))
                );
            }
        }
        self.print_times();
        self.notes.iter().for_each(|line| println!("{line}"));
        if self.reused > 0 {
            println!(
                "Reused: {} tests that passed earlier with the same inputs, and are not counted below.",
                self.reused
            );
        }
        for (need, count) in &self.inapplicable {
            println!("Not applicable: {count} for {need}.");
        }
        for (lack, count) in &self.skips {
            println!("Skipped: {count} for lack of {lack}");
        }
        let has_wrong_skips = !allows_skips && !self.skips.is_empty();
        if has_wrong_skips {
            println!("FAILED: only \"make check\" may skip tests");
        }
        self.failures.iter().for_each(|(name, _)| println!("FAILED: {name}"));
        println!("{}", self.totals());
        Ok(self.failures.is_empty() && !has_wrong_skips)
    }

    fn print_times(&self) {
        let row = |phase: &dyn std::fmt::Display, tests: usize, elapsed: f64, cpu: f64| {
            println!("{phase:<14}{tests:>6}{elapsed:>11.0}{cpu:>7.0}")
        };
        println!("\n{:<14}{:>6}{:>11}{:>7}", "phase", "tests", "elapsed s", "CPU s");
        // `scripts/test/run` writes the elapsed, user and system seconds of its build.
        let build =
            fs::read_to_string(self.directory.join("build-time")).unwrap_or_default().replace(',', ".");
        let build: Vec<f64> = build.split_whitespace().flat_map(str::parse).collect();
        let (build_elapsed, mut cpu) =
            (build.first().copied().unwrap_or_default(), build.iter().skip(1).sum());
        row(&"build", 0, build_elapsed, cpu);
        for (phase, totals) in &self.phases {
            let elapsed = totals.span.map_or(0.0, |(began, ended)| (ended - began).as_secs_f64());
            row(phase, totals.tests, elapsed, totals.cpu.as_secs_f64());
            cpu += totals.cpu.as_secs_f64();
        }
        let tests = self.phases.values().map(|totals| totals.tests).sum();
        row(&"total", tests, build_elapsed + self.started.elapsed().as_secs_f64(), cpu);
    }
}

/// The content of a job's file in `passed/`. It has the whole name, because two names can give the same file name.
fn pass_record(job: &Job) -> Option<String> {
    Some(format!("{:016x} {}\n", job.fingerprint?, job.key()))
}

/// What a scenario has measured. It prints that last, after the name of its function.
fn figures(job: &Job, log: Option<&Path>) -> String {
    let function = job.name.rsplit("::").next().and_then(|name| name.split(' ').next()).unwrap_or_default();
    let output = log.and_then(|log| fs::read_to_string(log).ok()).unwrap_or_default();
    let line = output.lines().rev().find_map(|line| Some(line.split_once(&format!("{function}: "))?.1));
    line.filter(|line| !line.is_empty()).map(|line| format!(": {line}")).unwrap_or_default()
}

fn excerpt(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    if lines.len() <= 2 * EXCERPT {
        return lines.join("\n");
    }
    format!("{}\n[...]\n{}", lines[..EXCERPT].join("\n"), lines[lines.len() - EXCERPT..].join("\n"))
}

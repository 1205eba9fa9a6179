//! A process that the runner starts, and the ways in which it ends.

use std::fmt;
use std::process::Command;
use std::time::Duration;

/// The exit status with which a script says that it cannot run on this machine (`scripts/test/not-run`).
pub const NOT_RUN: i32 = 77;

/// A part of a run, whose time is reported. Phases overlap, and an earlier phase has precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Downloads and builds that later jobs need. These are no tests.
    Preparation,
    Formatting,
    InServer,
    Unit,
    Packages,
    Scenarios,
    Newest,
    Previous,
    Lints,
    Proofs,
    ShortProofs,
}

impl Phase {
    /// Do its jobs compute without ever waiting? They get the processor time that the other jobs leave.
    pub fn is_background(self) -> bool {
        matches!(self, Phase::Lints | Phase::Proofs | Phase::ShortProofs)
    }

    /// Has it so many short jobs that the progress omits them?
    pub fn is_quiet(self) -> bool {
        matches!(self, Phase::Unit | Phase::Proofs | Phase::ShortProofs)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Phase::Preparation => "preparation",
            Phase::Formatting => "formatting",
            Phase::InServer => "in-server",
            Phase::Unit => "unit",
            Phase::Packages => "packages",
            Phase::Scenarios => "scenarios",
            Phase::Newest => "newest",
            Phase::Previous => "previous",
            Phase::Lints => "lints",
            Phase::Proofs => "proofs",
            Phase::ShortProofs => "short-proofs",
        })
    }
}

/// One process.
#[derive(Debug)]
pub struct Job {
    pub phase: Phase,
    /// Unique within the phase.
    pub name: String,
    pub command: Command,
    /// The number of tests that have passed if it succeeds.
    pub tests: usize,
    /// The preparations without which it is skipped.
    pub after: Vec<String>,
    /// Does it use cargo's build directory? Such jobs would only wait for each other's lock.
    pub builds: bool,
    /// Does it need the processors for itself?
    pub runs_alone: bool,
    /// The time after which it counts as hung.
    pub limit: Option<Duration>,
    /// The fingerprint of its inputs. Without one, its result is never reused.
    pub fingerprint: Option<u64>,
}

impl Job {
    /// A job of one test, which depends on no other job.
    pub fn new(phase: Phase, name: impl Into<String>, command: Command) -> Job {
        let tests = usize::from(phase != Phase::Preparation);
        Job {
            phase,
            name: name.into(),
            command,
            tests,
            after: Vec::new(),
            builds: false,
            runs_alone: false,
            limit: None,
            fingerprint: None,
        }
    }

    /// The name by which the progress and the files of a run know the job.
    pub fn key(&self) -> String {
        format!("{} {}", self.phase, self.name)
    }
}

/// How a job has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    /// With the way in which the process ended.
    Failed(String),
    /// With what this machine lacks.
    Skipped(String),
}

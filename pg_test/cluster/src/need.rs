//! What a scenario needs besides PostgreSQL and the loopback interface.
//!
//! A scenario calls [`require`] before it creates its first cluster; the builder's methods and [`crate::tools`] do so for it. The runner
//! first starts each scenario only to collect these declarations. It then provides or probes each need once, and skips the scenarios
//! whose needs this machine cannot meet. The harness checks each use against the declarations, so an undeclared use fails even as root.

use std::io::{Write, stderr, stdout};
use std::{env, fmt, process};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Set while the runner collects the declarations.
pub const COLLECTING: &str = "BIHA_COLLECT_NEEDS";
/// The declarations of the running scenario, as a JSON array.
pub const DECLARED: &str = "BIHA_NEEDS";
/// Precedes each declaration in a scenario's output.
pub const MARKER: &str = "biha-need:";
/// Follows the last declaration.
pub const END_MARKER: &str = "biha-needs-end";

/// A capability of the machine, a program, or a property of PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Need {
    /// A network namespace for each node, with links that can be cut.
    Network,
    /// A kernel that passes packets to a process, which delays them.
    PacketQueue,
    /// Private mounts, and namespaces for processes and shared memory.
    Mounts,
    /// File systems on loop devices.
    Disk,
    /// A program on the path.
    Program(String),
    /// The programs of a suite that only `make test EXTRA=…` runs.
    External(String),
    /// The build of an earlier release of biha.
    Release(String),
    /// A later major version of PostgreSQL with biha, to upgrade to.
    LaterPostgres,
    /// PostgreSQL's own test suites.
    RegressionSuites,
    /// The same of [`Need::LaterPostgres`].
    LaterRegressionSuites,
    /// An extension that is installed for this PostgreSQL.
    Extension(String),
    /// At least this major version of PostgreSQL.
    Postgres(u32),
    /// A PostgreSQL that is built with support for systemd.
    Systemd,
    /// No other test at the same time, because the tested promise holds only within a fixed timeout of biha.
    IdleProcessors,
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Need::Network => write!(f, "network namespaces"),
            Need::PacketQueue => write!(f, "packet queues"),
            Need::Mounts => write!(f, "mount namespaces"),
            Need::Disk => write!(f, "loop devices"),
            Need::Program(name) | Need::External(name) => write!(f, "{name}"),
            Need::Release(version) => write!(f, "biha {version}"),
            Need::LaterPostgres => write!(f, "a later PostgreSQL"),
            Need::RegressionSuites => write!(f, "PostgreSQL's test suites"),
            Need::LaterRegressionSuites => write!(f, "the test suites of a later PostgreSQL"),
            Need::Extension(name) => write!(f, "the extension {name}"),
            Need::Postgres(major) => write!(f, "PostgreSQL {major}"),
            Need::Systemd => write!(f, "a PostgreSQL with systemd support"),
            Need::IdleProcessors => write!(f, "idle processors"),
        }
    }
}

/// Declares a need of the scenario.
///
/// # Panics
/// If this is the first declaration of the need, and the scenario has already created a cluster.
pub fn require(need: Need) {
    if env::var_os(COLLECTING).is_some() {
        let json = serde_json::to_string(&need).expect("a need is serializable");
        writeln!(stdout(), "{MARKER}{json}").expect("the runner reads the output");
    } else if let Err(error) = expect_declared(&need) {
        panic!("{error:#}");
    }
}

/// Fails if a scenario runs that has not declared this need. Benchmarks and the demonstration declare nothing.
pub fn expect_declared(need: &Need) -> Result<()> {
    let Ok(declared) = env::var(DECLARED) else { return Ok(()) };
    ensure!(
        serde_json::from_str::<Vec<Need>>(&declared)?.contains(need),
        "the scenario uses {need}, so it must call require(Need::{need:?}) before it creates a cluster"
    );
    Ok(())
}

/// Marks the end of a scenario's declarations. This ends the process if the runner only collects them, or if there is no runner.
pub fn end_declarations() {
    if env::var_os(COLLECTING).is_some() {
        writeln!(stdout(), "{END_MARKER}").expect("the runner reads the output");
        process::exit(0);
    }
    if env::var_os(DECLARED).is_none() {
        // The test harness captures only the printing macros, and its captured output would be lost at the exit.
        writeln!(
            stderr(),
            "The scenarios need a private PostgreSQL: run \"make check\", or \"make test SCENARIO=NAME\"."
        )
        .ok();
        process::exit(1);
    }
}

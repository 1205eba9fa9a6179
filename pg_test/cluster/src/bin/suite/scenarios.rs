//! The cluster scenarios: the needs that they declare, and the groups to which they belong.

use std::env;
use std::process::Command;

use anyhow::Result;
use biha_cluster_tests::need::{self, Need};
use biha_cluster_tests::run::{both_streams, output, run};

use crate::artifacts::TestProgram;
use crate::machine::script;

/// The prefix of the rounds of random faults, which judge times and therefore run alone.
pub const CHAOS: &str = "chaos::";

/// One test of the program `servers`.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: String,
    pub needs: Vec<Need>,
    /// False for a test that only reads files of the checkout.
    pub has_servers: bool,
}

impl Scenario {
    /// Starts the scenario, which exits when it has declared its needs.
    pub fn collect(program: &TestProgram, name: &str) -> Result<Scenario> {
        let mut command = program.command(None);
        // A directory that the scenario has created by then must not outlive the run.
        command.args(arguments(name)).env(need::COLLECTING, "1").env("BIHA_TEST_DIR", env::temp_dir());
        let declared = output(&mut command)?;
        // A test that needs no cluster has run completely. Its failure is reported when it runs as a job.
        let text = both_streams(&declared);
        let lines = text.lines().filter_map(|line| Some(line.split_once(need::MARKER)?.1));
        let mut needs = lines.map(serde_json::from_str).collect::<Result<Vec<Need>, _>>()?;
        needs.sort();
        needs.dedup();
        Ok(Scenario { name: name.into(), needs, has_servers: text.contains(need::END_MARKER) })
    }

    /// Is it part of `make check-full`?
    pub fn is_ordinary(&self) -> bool {
        !self.name.starts_with(CHAOS) && !self.needs.iter().any(|need| matches!(need, Need::External(_)))
    }
}

/// The arguments with which libtest runs one scenario.
pub fn arguments(name: &str) -> [&str; 4] {
    ["--exact", name, "--include-ignored", "--nocapture"]
}

/// The scenarios in which versions of PostgreSQL may differ.
pub fn version_dependent(program: &TestProgram) -> Result<Vec<String>> {
    let filters = run(&mut Command::new(script("version-scenarios")))?;
    program.list(&filters.split_whitespace().map(Into::into).collect::<Vec<_>>())
}

//! Runs the suites that `scripts/test/regression-suites` provides.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{give_to_server_user, make_directory};
use biha_cluster_tests::tools::{Running, regression_suites};
use biha_cluster_tests::wait::wait_for;

use crate::common::LONG_ENOUGH;

/// The superuser that runs the suites. The objects of the superuser that initdb creates could not be given to another role.
pub const TESTER: &str = "tester";

/// Groups of tests. The tests of a group run concurrently.
pub type Schedule = Vec<Vec<String>>;

#[derive(Clone, Debug)]
pub struct Suite {
    program: &'static str,
    /// The directory with the tests and their expected output, relative to PostgreSQL's source.
    directory: PathBuf,
    schedule_file: &'static str,
    pub database: &'static str,
    user: &'static str,
    /// The database is not created again.
    continues: bool,
    /// `PGOPTIONS` of the tests' sessions.
    options: &'static str,
}

impl Suite {
    pub fn regression() -> Suite {
        Suite {
            program: "pg_regress",
            directory: "src/test/regress".into(),
            schedule_file: "parallel_schedule",
            database: "regression",
            user: TESTER,
            continues: false,
            options: "",
        }
    }

    pub fn isolation() -> Suite {
        Suite {
            program: "pg_isolation_regress",
            directory: "src/test/isolation".into(),
            schedule_file: "isolation_schedule",
            database: "isolation_regression",
            ..Suite::regression()
        }
    }

    /// The suites of the modules with index types. They leave their indexes in the database `contrib`, which must exist.
    pub fn contrib() -> Result<Vec<Suite>> {
        let mut directories = Vec::new();
        for entry in fs::read_dir(regression_suites().join("contrib"))? {
            let module = entry?;
            if module.path().join("schedule").exists() {
                directories.push(Path::new("contrib").join(module.file_name()));
            }
        }
        directories.sort();
        let common =
            Suite { schedule_file: "schedule", database: "contrib", continues: true, ..Suite::regression() };
        Ok(directories.into_iter().map(|directory| Suite { directory, ..common.clone() }).collect())
    }

    /// The suite in a database in which a crash has interrupted earlier tests. Their remains must not make a later test wait forever.
    pub fn after_crashes(self) -> Suite {
        Suite { continues: true, options: "-c statement_timeout=20s -c lock_timeout=2s", ..self }
    }

    /// The suite as the superuser that initdb has created, which a few expected outputs assume.
    pub fn with_initial_superuser(self) -> Suite {
        Suite { user: "postgres", ..self }
    }

    fn path(&self) -> PathBuf {
        regression_suites().join(&self.directory)
    }

    /// The suite's own schedule.
    pub fn schedule(&self) -> Result<Schedule> {
        let text = fs::read_to_string(self.path().join(self.schedule_file))?;
        let groups = text.lines().filter_map(|line| line.strip_prefix("test:"));
        Ok(groups.map(|group| group.split_whitespace().map(str::to_owned).collect()).collect())
    }

    /// The messages of the errors that the suite's expected outputs contain.
    pub fn provoked_errors(&self) -> Result<BTreeSet<String>> {
        let mut messages = BTreeSet::new();
        for entry in fs::read_dir(self.path().join("expected"))? {
            let output = fs::read(entry?.path())?;
            for line in String::from_utf8_lossy(&output).lines() {
                messages.extend(line.split_once("ERROR:  ").map(|(_, message)| message.to_owned()));
            }
        }
        Ok(messages)
    }

    /// Starts these tests against a server. The output stays in a numbered directory of the cluster.
    pub fn start(&self, cluster: &Cluster, node: &Node, schedule: &[Vec<String>]) -> Result<Run> {
        static RUNS: AtomicU32 = AtomicU32::new(1);
        let output = cluster.directory.join(format!("suite{}", RUNS.fetch_add(1, Ordering::Relaxed)));
        make_directory(&output)?;
        let lines: Vec<String> =
            schedule.iter().map(|group| format!("test: {}\n", group.join(" "))).collect();
        fs::write(output.join("schedule"), lines.concat())?;
        give_to_server_user(&output.join("schedule"))?;

        // pg_isolation_regress looks for isolationtester beside its real path.
        let mut command = node.runner.command(regression_suites().join(self.program).canonicalize()?);
        command.current_dir(self.path()).env("PGOPTIONS", self.options);
        command.arg("--inputdir").arg(self.path()).arg("--outputdir").arg(&output);
        command.arg("--schedule").arg(output.join("schedule")).arg("--bindir").arg(&node.bindir);
        command.arg("--dlpath").arg(regression_suites().join("libraries").canonicalize()?);
        command.args([
            "--host",
            &node.address.host,
            "--port",
            &node.address.port.to_string(),
            "--user",
            self.user,
        ]);
        command.args(["--dbname", self.database, "--max-connections=4"]);
        command.args(self.continues.then_some("--use-existing"));
        let process = Running::start(&mut command, &output.join("log"))?;
        Ok(Run { process, output, expected: self.path().join("expected"), tests: schedule.concat() })
    }

    /// Runs these tests, whatever their results are.
    pub fn run(&self, cluster: &Cluster, node: &Node, schedule: &[Vec<String>]) -> Result<()> {
        self.start(cluster, node, schedule)?.finish()
    }
}

/// A running pg_regress.
pub struct Run {
    process: Running,
    output: PathBuf,
    expected: PathBuf,
    tests: Vec<String>,
}

impl Run {
    fn result_file(&self, test: &str) -> PathBuf {
        self.output.join(format!("results/{test}.out"))
    }

    pub fn has_begun(&self, test: &str) -> bool {
        self.result_file(test).exists()
    }

    pub fn has_ended(&mut self) -> bool {
        !matches!(self.process.0.try_wait(), Ok(None))
    }

    /// Waits for the end, which a crash of the server can cause at any point.
    pub fn wait(&mut self) -> Result<()> {
        // A suite on an overloaded machine can need more than the limit of an ordinary wait.
        wait_for("the end of the suite", 3 * LONG_ENOUGH, || self.has_ended())
    }

    /// Waits until all tests have run.
    pub fn finish(&mut self) -> Result<()> {
        self.wait()?;
        // The exit status 1 means that a test has failed.
        let has_run = matches!(self.process.0.wait()?.code(), Some(0 | 1));
        let omitted: Vec<&String> = self.tests.iter().filter(|test| !self.has_connected(test)).collect();
        ensure!(
            has_run && omitted.is_empty(),
            "the suite has not run, or has omitted {omitted:?}: {}",
            fs::read_to_string(self.output.join("log"))?
        );
        Ok(())
    }

    /// The output of a test that has run.
    pub fn result(&self, test: &str) -> Result<Vec<u8>> {
        fs::read(self.result_file(test)).with_context(|| format!("the result of {test}"))
    }

    /// The outputs with which a test passes.
    fn expected_results(&self, test: &str) -> Vec<Vec<u8>> {
        let names = (0..=9).map(|number| format!("{test}_{number}.out")).chain([format!("{test}.out")]);
        names.filter_map(|name| fs::read(self.expected.join(name)).ok()).collect()
    }

    /// psql echoes the first line of a script only if it has connected. The notice of a login trigger can precede that line.
    fn has_connected(&self, test: &str) -> bool {
        let Ok(result) = self.result(test) else { return false };
        let expected = self.expected_results(test);
        let is_expected_start = |line: &[u8]| expected.iter().any(|output| output.starts_with(line));
        result.split_inclusive(|byte| *byte == b'\n').take(2).any(is_expected_start)
    }

    /// Waits for the end, and returns the tests whose output is none of their expected outputs.
    pub fn failed_tests(&mut self) -> Result<BTreeSet<String>> {
        self.finish()?;
        let mut failed = BTreeSet::new();
        for test in &self.tests {
            if !self.expected_results(test).contains(&self.result(test)?) {
                failed.insert(test.clone());
            }
        }
        Ok(failed)
    }
}

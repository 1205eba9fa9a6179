//! Turns a mode into jobs.

use std::fs;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::need::{self, Need};
use biha_cluster_tests::run::{find_bihactl, private_directory};

use crate::artifacts::TestProgram;
use crate::inputs::{Dependencies, Inputs};
use crate::job::{Job, Outcome, Phase};
use crate::machine::{Answer, Machine, Server, script};
use crate::report::Report;
use crate::scenarios::{self, CHAOS, Scenario};
use crate::shard::Shard;
use crate::{Mode, list, project, variable};

/// The test program of the scenarios.
const SCENARIOS: &str = "servers";
/// The test program of the extension. Its tests share one server, so they run in one process.
const EXTENSION: &str = "biha";
/// The test program that runs bihactl with real servers.
const BIHACTL_WITH_SERVERS: &str = "real_servers";
/// The model checker, the simulation and the fuzz targets.
const PROOFS: [&str; 3] = ["model", "faults", "replay"];
/// The proofs that disable a rule and must find the violation. They need the full depth and number of seeds.
const MUTATIONS: [&str; 2] = ["bites::", "without_each_rule"];
/// Short proofs allow one fault in the models, and simulate few clusters, whose seeds the full proofs do not use.
const SHORT: [(&str, &str); 3] = [("MODEL_DEPTH", "1"), ("SEEDS", "30"), ("FIRST", "1000")];
/// Every wait of a scenario ends earlier, even if the machine is overloaded.
const HUNG: Duration = Duration::from_secs(30 * 60);

/// Which of a mode's jobs run.
#[derive(Debug)]
pub struct Selection {
    /// The number of runs of each scenario.
    pub repeat: usize,
    /// The file that lists the omitted tests.
    pub omit: Option<String>,
    pub shard: Option<Shard>,
    /// Runs the downloads and builds that the tests need, and no test.
    pub only_preparations: bool,
}

/// The jobs of a run, while they are collected.
#[derive(Debug)]
pub struct Plan<'a> {
    mode: &'a Mode,
    programs: Vec<TestProgram>,
    machine: Machine,
    inputs: Inputs,
    report: &'a mut Report,
    jobs: Vec<Job>,
    /// The tests that this machine cannot run, with the reason.
    skipped: Vec<(Job, String)>,
}

impl<'a> Plan<'a> {
    pub fn new(mode: &'a Mode, report: &'a mut Report) -> Result<Plan<'a>> {
        let artifacts = variable("BIHA_ARTIFACTS").context("run \"make check\"")?;
        let programs = TestProgram::read_all(artifacts.as_ref())?;
        fs::remove_file(artifacts)?;
        let machine = Machine::new(*mode != Mode::Check)?;
        let build_start = variable("BIHA_BUILD_START").context("run \"make check\"")?;
        let inputs = Inputs::read(UNIX_EPOCH + Duration::from_millis(build_start.parse()?))?;
        Ok(Plan { mode, programs, machine, inputs, report, jobs: Vec::new(), skipped: Vec::new() })
    }

    /// The jobs in the order in which they should start. What cannot run is entered into the report.
    pub fn jobs(mut self, selection: &Selection) -> Result<Vec<Job>> {
        if !matches!(self.mode, Mode::Scenarios(_)) {
            self.add_small_tests()?;
        }
        if *self.mode != Mode::Small {
            self.add_scenarios(selection.repeat)?;
        }
        if *self.mode == Mode::CheckFull {
            self.add_lints_and_packages()?;
        }
        if let Some(file) = &selection.omit {
            let all = self.jobs.iter().chain(self.skipped.iter().map(|(job, _)| job));
            let omitted = list::read(file, &all.map(Job::key).collect::<Vec<_>>())?;
            self.jobs.retain(|job| !omitted.contains(&job.key()));
            self.skipped.retain(|(job, _)| !omitted.contains(&job.key()));
            self.report.note(format!("Omitted: {} tests of pg_test/cluster/{file}.", omitted.len()));
        }
        if let Some(shard) = selection.shard {
            let all = self.jobs.len();
            self.jobs.retain(|job| shard.contains(&job.key()));
            self.skipped.retain(|(job, _)| shard.contains(&job.key()));
            self.report.note(format!("In other shards: {} of {all} jobs.", all - self.jobs.len()));
        }
        if selection.only_preparations {
            self.skipped.clear();
        }
        for (job, lack) in self.skipped {
            self.report.count(&job, &Outcome::Skipped(lack));
        }
        self.jobs.retain(|job| !self.report.take_earlier_pass(job));
        self.report.watch(self.inputs);
        let needed = self
            .machine
            .preparations
            .into_iter()
            .filter(|first| self.jobs.iter().any(|job| job.after.contains(&first.name)));
        let mut jobs: Vec<Job> = needed.collect();
        if !selection.only_preparations {
            jobs.append(&mut self.jobs);
        }
        // The scenarios on all servers keep their common order.
        jobs.sort_by_key(|job| match job.phase {
            Phase::Newest | Phase::Previous => Phase::Scenarios,
            phase => phase,
        });
        Ok(jobs)
    }

    fn add_small_tests(&mut self) -> Result<()> {
        for name in [EXTENSION, BIHACTL_WITH_SERVERS].iter().chain(&PROOFS) {
            ensure!(
                self.programs.iter().any(|program| program.name == *name),
                "the test program \"{name}\" is not built"
            );
        }
        let mut format = Command::new("cargo");
        format.args(["fmt", "--all", "--", "--check"]).current_dir(project());
        let everything = self.inputs.fingerprint(Dependencies::Everything)?;
        self.jobs.push(Job { fingerprint: everything, ..Job::new(Phase::Formatting, "cargo fmt", format) });
        for program in self.programs.iter().filter(|program| program.name != SCENARIOS) {
            let tests = program.list(&[])?;
            let fingerprint = match program.name.as_str() {
                EXTENSION | BIHACTL_WITH_SERVERS => {
                    self.inputs.fingerprint(Dependencies::Program(&program.path))?
                }
                name if PROOFS.contains(&name) => {
                    self.inputs.fingerprint(Dependencies::Proof(&program.path))?
                }
                // The other tests are fast, and some of them read sources and pages.
                _ => everything,
            };
            if program.name == EXTENSION {
                let job = Job::new(
                    Phase::InServer,
                    "the extension's tests",
                    program.command(Some(script("in-server"))),
                );
                self.jobs.push(Job { tests: tests.len(), limit: Some(HUNG), fingerprint, ..job });
                continue;
            }
            for test in tests {
                let job = |phase| {
                    let mut command = program.command(None);
                    command.args(["--exact", &test, "--nocapture"]);
                    Job { fingerprint, ..Job::new(phase, format!("{}::{test}", program.name), command) }
                };
                if !PROOFS.contains(&program.name.as_str()) {
                    self.jobs.push(Job { limit: Some(HUNG), ..job(Phase::Unit) });
                    continue;
                }
                if !MUTATIONS.iter().any(|part| test.contains(part)) {
                    let mut short = job(Phase::ShortProofs);
                    short.command.envs(SHORT);
                    self.jobs.push(short);
                }
                // The fuzz targets have only one length.
                if *self.mode == Mode::CheckFull && program.name != "replay" {
                    self.jobs.push(job(Phase::Proofs));
                }
            }
        }
        Ok(())
    }

    fn add_scenarios(&mut self, repeat: usize) -> Result<()> {
        let program = self
            .programs
            .iter()
            .find(|program| program.name == SCENARIOS)
            .context("the scenarios are not built")?
            .clone();
        let all = program.list(&[])?;
        let mut names = match self.mode {
            Mode::Check => list::read("check-scenarios", &all)?,
            Mode::Scenarios(arguments) => {
                let with_ignored = program.list(&["--include-ignored".to_owned()])?;
                for filter in arguments.iter().filter(|word| !word.starts_with('-')) {
                    ensure!(
                        with_ignored.iter().any(|name| name.contains(filter)),
                        "no scenario has \"{filter}\" in its name"
                    );
                }
                program.list(arguments)?
            }
            Mode::CheckFull | Mode::Small => all.clone(),
        };
        ensure!(!names.is_empty(), "no scenario has such a name");
        // A long scenario that started last would leave the processors idle.
        let long = list::read("long-scenarios", &all)?;
        names.sort_by_key(|name| long.iter().position(|other| other == name).unwrap_or(long.len()));
        let mut selected =
            names.iter().map(|name| Scenario::collect(&program, name)).collect::<Result<Vec<_>>>()?;
        // The other scenarios run only if a filter names their file or themselves.
        let is_named = |name: &str| matches!(self.mode, Mode::Scenarios(filters) if filters.iter().any(|filter| names_scenario(filter, name)));
        selected.retain(|scenario| scenario.is_ordinary() || is_named(&scenario.name));
        ensure!(
            !selected.is_empty(),
            "only external or random scenarios match; name their file, as in SCENARIO={CHAOS}"
        );

        let on_newest =
            if *self.mode == Mode::CheckFull { scenarios::version_dependent(&program)? } else { Vec::new() };
        for number in 1..=repeat {
            for scenario in &selected {
                let name =
                    if repeat > 1 { format!("{} ({number})", scenario.name) } else { scenario.name.clone() };
                let mut lacks = self.add_scenario(&program, scenario, &name, Server::Current)?;
                let wants_newest =
                    *self.mode == Mode::CheckFull && (lacks.is_some() || on_newest.contains(&scenario.name));
                if wants_newest
                    && self.machine.answer(&Need::LaterPostgres, Server::Current)? != Answer::Inapplicable
                {
                    lacks = self.add_scenario(&program, scenario, &name, Server::Newest)?.and(lacks);
                    if lacks.is_some() {
                        lacks = self.add_scenario(&program, scenario, &name, Server::Previous)?.and(lacks);
                    }
                }
                if let Some(need) = lacks {
                    self.report.note_inapplicable(&need);
                }
            }
        }
        Ok(())
    }

    /// Returns the need because of which the scenario does not apply to that server, if there is one.
    fn add_scenario(
        &mut self,
        program: &TestProgram,
        scenario: &Scenario,
        name: &str,
        server: Server,
    ) -> Result<Option<Need>> {
        let mut command = program.command(self.machine.isolation()?);
        command
            .args(scenarios::arguments(&scenario.name))
            .env(need::DECLARED, serde_json::to_string(&scenario.needs)?);
        self.machine.offer_network(&mut command)?;
        let mut answers = Vec::new();
        for need in &scenario.needs {
            match self.machine.answer(need, server)? {
                Answer::Inapplicable => return Ok(Some(need.clone())),
                answer => answers.push(answer),
            }
        }
        answers.push(self.machine.install(server)?);
        if server != Server::Current {
            command.env("BIHA_PG_BINDIR", server.directory().join("bin"));
        }
        let phase = match server {
            Server::Current => Phase::Scenarios,
            Server::Newest => Phase::Newest,
            Server::Previous => Phase::Previous,
        };
        command.env("BIHA_TEMPLATES", private_directory().join(format!("{phase}-t")));
        // Soak tests and rounds of random faults take as long as they are told.
        let limit = matches!(self.mode, Mode::Check | Mode::CheckFull).then_some(HUNG);
        let runs_alone = scenario.needs.contains(&Need::IdleProcessors);
        let dependencies = if scenario.has_servers {
            Dependencies::Scenario(&scenario.name)
        } else {
            Dependencies::Everything
        };
        let fingerprint = self.inputs.fingerprint(dependencies)?;
        self.add(Job { limit, runs_alone, fingerprint, ..Job::new(phase, name, command) }, answers);
        Ok(None)
    }

    fn add_lints_and_packages(&mut self) -> Result<()> {
        let mut lint = Command::new("make");
        lint.arg("lint").current_dir(project());
        let fingerprint = self.inputs.fingerprint(Dependencies::Everything)?;
        self.jobs.push(Job { builds: true, fingerprint, ..Job::new(Phase::Lints, "make lint", lint) });
        let linters =
            Job::new(Phase::Lints, "the linters reject faulty scripts", Command::new(script("linters")));
        self.jobs.push(Job { fingerprint, ..linters });

        let fingerprint = self.inputs.fingerprint(Dependencies::Package)?;
        let mut debian = Command::new(script("debian"));
        debian.arg(find_bihactl()?);
        let later = self.machine.answer(&Need::LaterPostgres, Server::Current)?;
        let job = Job::new(Phase::Packages, "Debian's clusters under systemd", debian);
        self.add(Job { fingerprint, ..job }, vec![later]);
        let mut package = Command::new(script("package"));
        package.arg("deb");
        self.jobs.push(Job { fingerprint, ..Job::new(Phase::Packages, "the Debian package", package) });
        Ok(())
    }

    /// Adds a job, or reports it as skipped if one of its needs is not met.
    fn add(&mut self, mut job: Job, answers: Vec<Answer>) {
        for answer in answers {
            match answer {
                Answer::Met | Answer::Inapplicable => {}
                Answer::After(preparation) => job.after.push(preparation),
                Answer::Unmet(lack) => return self.skipped.push((job, lack)),
            }
        }
        self.jobs.push(job);
    }
}

/// Does the filter have the whole name of the scenario's file or of its function? A part of a name may match by accident.
fn names_scenario(filter: &str, name: &str) -> bool {
    filter.split("::").any(|word| name.split("::").any(|part| part == word))
}

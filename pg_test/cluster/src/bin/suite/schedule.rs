//! Runs jobs side by side, as many as keep the processors busy.
//!
//! The runner has one thread. It adopts and reaps all orphans, so the tests need no init process, and no server outlives the run.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_cluster_tests::process;
use biha_cluster_tests::wait::{LONG_ENOUGH, wait_for};
use rustix::process::{Signal, WaitOptions, WaitStatus, wait};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};

use crate::job::{Job, NOT_RUN, Outcome, Phase};
use crate::load::{INTERVAL, Load};
use crate::report::{Report, Usage};

/// The most jobs for each processor. Scenarios that have waited together may all become busy together.
const JOBS_PER_PROCESSOR: usize = 3;

struct Running {
    job: Job,
    started: Instant,
    /// `None` if the output goes to the terminal.
    log: Option<PathBuf>,
}

struct Scheduler<'a> {
    waiting: Vec<Job>,
    running: BTreeMap<i32, Running>,
    prepared: BTreeMap<String, Outcome>,
    /// The fixed number of jobs at a time, if the user has given one.
    fixed: Option<usize>,
    shows_output: bool,
    load: Load,
    report: &'a mut Report,
}

/// Runs the jobs, in their order as far as their dependencies allow.
pub fn run(jobs: Vec<Job>, fixed: Option<usize>, report: &mut Report) -> Result<()> {
    process::adopt_orphans()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, interrupted.clone())?;
    }
    report.expect(&jobs);
    let tests = jobs.iter().filter(|job| job.phase != Phase::Preparation);
    let shows_output =
        tests.clone().all(|job| job.phase == Phase::Scenarios) && (fixed == Some(1) || tests.count() == 1);
    let (running, prepared) = (BTreeMap::new(), BTreeMap::new());
    let mut scheduler =
        Scheduler { waiting: jobs, running, prepared, fixed, shows_output, load: Load::new(), report };
    let result = scheduler.run_until(&interrupted);
    kill_descendants()?;
    if interrupted.load(Ordering::Relaxed) {
        eprintln!("interrupted; all servers are stopped");
        // At this exit status, `scripts/test/with-biha` removes the clusters' files.
        std::process::exit(128 + SIGINT);
    }
    result
}

impl Scheduler<'_> {
    fn run_until(&mut self, interrupted: &AtomicBool) -> Result<()> {
        let (mut ends, writer) = UnixStream::pair()?;
        ends.set_read_timeout(Some(INTERVAL))?;
        signal_hook::low_level::pipe::register(SIGCHLD, writer)?;
        while !(self.waiting.is_empty() && self.running.is_empty()) {
            self.start_jobs()?;
            // The wait lasts until a process ends, or until the load is to be judged again.
            ends.read_exact(&mut [0]).ok();
            if interrupted.load(Ordering::Relaxed) {
                break;
            }
            while let Some((pid, status, cpu)) = reap() {
                self.finish(pid, status, cpu)?;
            }
            for (pid, running) in &self.running {
                if running.job.limit.is_some_and(|limit| running.started.elapsed() > limit) {
                    process::signal(*pid, Signal::KILL)?;
                }
            }
        }
        Ok(())
    }

    fn start_jobs(&mut self) -> Result<()> {
        let (processors, mut has_capacity) = (self.load.processors, self.load.has_capacity());
        loop {
            let background =
                self.running.values().filter(|running| running.job.phase.is_background()).count();
            let foreground = self.running.len() - background;
            let is_reserved = self.running.values().any(|running| running.job.runs_alone);
            let allows = |job: &Job| match self.fixed {
                _ if job.runs_alone => self.running.is_empty(),
                _ if is_reserved => false,
                Some(fixed) => self.running.len() < fixed,
                None if job.phase.is_background() => background < processors,
                None => {
                    foreground <= processors || (has_capacity && foreground < JOBS_PER_PROCESSOR * processors)
                }
            };
            let is_building = self.running.values().any(|running| running.job.builds);
            // A build with low priority would keep the preparations, and so their scenarios, waiting.
            let must_prepare = self.waiting.iter().any(|job| job.builds && job.phase == Phase::Preparation);
            let may_build = |job: &Job| !is_building && (job.phase == Phase::Preparation || !must_prepare);
            let is_ready = |job: &Job| {
                (!job.builds || may_build(job))
                    && job.after.iter().all(|name| self.prepared.contains_key(name))
            };
            let Some(next) = self.waiting.iter().position(|job| allows(job) && is_ready(job)) else {
                return Ok(());
            };
            let job = self.waiting.remove(next);
            has_capacity &= job.phase.is_background();
            self.start(job)?;
        }
    }

    fn start(&mut self, mut job: Job) -> Result<()> {
        for name in &job.after {
            let lack = match &self.prepared[name] {
                Outcome::Passed => continue,
                Outcome::Failed(_) => format!("{name}: its preparation has failed"),
                Outcome::Skipped(why) => format!("{name}: {why}"),
            };
            return self.report.finish(&job, &Outcome::Skipped(lack), Usage::default(), None);
        }
        if job.phase.is_background() {
            job.command = with_low_priority(&job.command);
        }
        let log = (!self.shows_output).then(|| self.report.log_of(&job));
        if let Some(log) = &log {
            let file = File::create(log).with_context(|| format!("could not create {}", log.display()))?;
            job.command.stdout(file.try_clone()?).stderr(file);
        }
        let child = job
            .command
            .stdin(Stdio::null())
            .spawn()
            .with_context(|| format!("could not start {}", job.name))?;
        self.running.insert(child.id().try_into()?, Running { job, started: Instant::now(), log });
        Ok(())
    }

    fn finish(&mut self, pid: i32, status: WaitStatus, cpu: Duration) -> Result<()> {
        let Some(Running { job, started, log }) = self.running.remove(&pid) else { return Ok(()) };
        let elapsed = started.elapsed();
        let outcome = match (status.exit_status(), status.terminating_signal()) {
            (Some(0), _) => Outcome::Passed,
            (Some(NOT_RUN), _) => {
                let output = log.as_ref().and_then(|log| fs::read_to_string(log).ok()).unwrap_or_default();
                Outcome::Skipped(output.lines().last().unwrap_or("see above").into())
            }
            (Some(code), _) => Outcome::Failed(format!("exit status {code}")),
            _ if job.limit.is_some_and(|limit| elapsed > limit) => {
                Outcome::Failed("it hung, and was killed".into())
            }
            (_, signal) => Outcome::Failed(format!("signal {}", signal.unwrap_or_default())),
        };
        if job.phase == Phase::Preparation {
            self.prepared.insert(job.name.clone(), outcome.clone());
        }
        self.report.finish(&job, &outcome, Usage { elapsed, cpu }, log)
    }
}

fn with_low_priority(command: &Command) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(command.get_program()).args(command.get_args());
    nice.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    nice.current_dir(command.get_current_dir().unwrap_or(".".as_ref()));
    nice
}

/// Reaps one child that has ended. Returns its ID, its status, and the processor time of it and its descendants.
fn reap() -> Option<(i32, WaitStatus, Duration)> {
    let ticks = || process::read(std::process::id().try_into().ok()?).map(|own| own.ended_ticks);
    let before = ticks()?;
    let (pid, status) = wait(WaitOptions::NOHANG).ok()??;
    Some((pid.as_raw_nonzero().get(), status, process::cpu_time(ticks().unwrap_or(before) - before)))
}

/// Kills the children until there are none. The children of a killed process become this process's children.
fn kill_descendants() -> Result<()> {
    let own = std::process::id().try_into()?;
    wait_for("the end of all processes of the tests", LONG_ENOUGH, || {
        while reap().is_some() {}
        let left = process::descendants(own);
        left.iter().for_each(|process| drop(process::signal(process.pid, Signal::KILL)));
        left.is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(phase: Phase, name: &str, script: &str, after: &[&str]) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let after = after.iter().map(ToString::to_string).collect();
        let fingerprint = (phase != Phase::Preparation).then_some(1);
        Job { after, fingerprint, ..Job::new(phase, name, command) }
    }

    /// The scheduler reaps every child of the process, so this must remain the only test here that starts any.
    #[test]
    fn each_outcome_is_counted_and_a_resumed_run_repeats_only_what_has_not_passed() {
        let results = std::env::temp_dir().join(format!("biha-suite-test-{}", std::process::id()));
        let orphan = results.join("orphan");
        let jobs = || {
            vec![
                job(Phase::Preparation, "present", "true", &[]),
                job(Phase::Preparation, "absent", "echo no such tool; exit 77", &[]),
                job(
                    Phase::Unit,
                    "passes",
                    &format!("setsid sleep 600 & echo $! >{}", orphan.display()),
                    &["present"],
                ),
                job(Phase::Unit, "fails", "false", &[]),
                job(Phase::Proofs, "crashes", "kill -SEGV $$", &[]),
                job(Phase::Unit, "is skipped", "true", &["present", "absent"]),
                Job { limit: Some(Duration::ZERO), ..job(Phase::Unit, "hangs", "exec sleep 600", &[]) },
            ]
        };
        let mut report = Report::open(&results, false).unwrap();
        run(jobs(), None, &mut report).unwrap();
        assert_eq!(report.totals(), "1 passed, 3 failed, 1 skipped");
        assert!(!report.print_summary(true).unwrap());
        assert!(!process::alive(fs::read_to_string(&orphan).unwrap().trim().parse().unwrap()));

        let mut resumed = Report::open(&results, true).unwrap();
        let repeated: Vec<_> =
            jobs().into_iter().filter(|job| !resumed.take_earlier_pass(job)).map(|job| job.name).collect();
        assert_eq!(repeated, ["present", "absent", "fails", "crashes", "is skipped", "hangs"]);
        assert!(!resumed.take_earlier_pass(&Job { fingerprint: Some(2), ..jobs().remove(2) }));
        assert!(!resumed.take_earlier_pass(&Job { fingerprint: None, ..jobs().remove(2) }));
        assert!(!Report::open(&results, false).unwrap().take_earlier_pass(&jobs()[2]));
        run(vec![job(Phase::Unit, "passes", "false", &[])], None, &mut resumed).unwrap();
        assert!(!resumed.take_earlier_pass(&jobs()[2]));

        let mut skipping = Report::open(&results, false).unwrap();
        run(
            vec![job(Phase::Unit, "passes", "true", &[]), job(Phase::Unit, "cannot run", "exit 77", &[])],
            Some(1),
            &mut skipping,
        )
        .unwrap();
        assert_eq!(
            (skipping.print_summary(true).unwrap(), skipping.print_summary(false).unwrap()),
            (true, false)
        );
        fs::remove_dir_all(&results).unwrap();
    }
}

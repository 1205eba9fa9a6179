//! One round: a cluster under load, the faults of a seed one after the other, and the checks.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::chaos::backup::Backup;
use crate::chaos::check::reports::{self, Reports};
use crate::chaos::check::{self, Criteria, liveness, losses};
use crate::chaos::fault::{
    InjectedFault, ManualRepair, Remedy, inject, make_anew, remove, repair_stuck_nodes, undo,
};
use crate::chaos::plan::{DIVERGING, FaultKind, PLANNED, Step, USELESS, insert, plan};
use crate::chaos::record::{RoundRecord, StepRecord};
use crate::chaos::report::Report;
use crate::chaos::shape::Shape;
use crate::chaos::timing::{HEARTBEAT, LONG_TIMEOUT, sleep_ms, unix_micros};
use crate::chaos::workload::Workload;
use crate::chaos::{doubt, varied};
use crate::cluster::{Builder, Cluster};
use crate::comparison;
use crate::http;
use crate::logs::{Expected, expect};
use crate::need::{Need, require};
use crate::network::Network;
use crate::oracle::{Load, Oracle};
use crate::problems::Output;
use crate::timer;
use crate::wait::wait_until;

/// `biha.watchdog_timeout`: a leader whose disk hangs for longer gives up its leadership.
const WATCHDOG_TIMEOUT: &str = "1s";

/// What a round is like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round {
    /// The seed that decides the faults.
    pub seed: u64,
    /// The members of the cluster.
    pub shape: Shape,
    /// Do commits wait for synchronous standbys, so that no acknowledged commit may be lost?
    pub lossless: bool,
    /// Do nodes that cannot be rewound copy the leader by themselves, so that no operator may be needed?
    pub autoreclone: bool,
    /// Number of faults.
    pub faults: usize,
    /// Number of planned operations under lag between the faults.
    pub planned: usize,
    /// Number of further faults that leave a node alive but useless.
    pub useless: usize,
    /// Number of further faults that make the repair of a diverged leader difficult.
    pub diverging: usize,
    /// Is it a violation if the cluster takes longer than L1 allows? Only if nothing else uses this machine. A cluster that
    /// takes no writes at all is always an error.
    pub timed: bool,
    /// The time after which no further step begins. Such a round judges only safety, so that several can run at the same time.
    pub duration: Option<Duration>,
}

/// Two short rounds that have every kind of fault between them. They also have a leader whose disk hangs for longer than the
/// watchdog waits, and rewinds that are killed while they copy files.
pub const BRIEF: [Round; 2] = [
    Round { seed: 456, diverging: 3, autoreclone: true, timed: false, ..Round::DEFAULT },
    Round { seed: 531, diverging: 3, lossless: true, autoreclone: false, timed: false, ..Round::DEFAULT },
];

impl Round {
    /// Faults of an asynchronous cluster of three nodes.
    pub const DEFAULT: Round = Round {
        seed: 1,
        shape: Shape::Three,
        lossless: false,
        autoreclone: false,
        faults: 30,
        planned: 0,
        useless: 0,
        diverging: 0,
        timed: true,
        duration: None,
    };

    /// Can this kind of fault be injected?
    fn allows(&self, kind: FaultKind) -> bool {
        // A rewind needs a new leader while the old one is down. A single synchronous standby cannot take writes alone, or lacks the
        // commits that relaxed mode has confirmed without it.
        let needs_old_leader = self.lossless && matches!(self.shape, Shape::Referee | Shape::Relaxed);
        self.shape.allows(kind)
            && !(needs_old_leader && (kind == FaultKind::RewindKilled || DIVERGING.contains(&kind)))
    }

    /// Without `biha.autoreclone` a node whose rewind is interrupted has to be replaced, which not every round allows.
    fn has_autoreclone(&self) -> bool {
        self.autoreclone || !self.allows(FaultKind::Membership)
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Round { seed, shape, faults, planned, useless, .. } = self;
        write!(f, "--seed {seed} --shape {shape} --faults {faults} --planned {planned} --useless {useless}")?;
        write!(f, " --diverging {}", self.diverging)?;
        let flags = [(self.lossless, "lossless"), (self.autoreclone, "autoreclone")];
        flags.into_iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, name)| write!(f, " --{name}"))
    }
}

/// The cluster that a round needs.
pub fn builder(round: &Round) -> Builder {
    let builder = round
        .shape
        .members(Cluster::builder().encrypted(), round.lossless)
        .network(Network::Namespaces)
        .small_segments()
        // Pages reach the disk soon after their change, and a spread checkpoint is in progress most of the time.
        .setting("shared_buffers", "4MB")
        .setting("checkpoint_timeout", "30s")
        .setting("max_prepared_transactions", &varied::SLOTS.to_string())
        .setting("track_commit_timestamp", "on")
        .setting("max_wal_size", "128MB")
        .setting("autovacuum", "on")
        .setting("archive_mode", "on")
        .setting("biha.http_listen", http::LISTEN)
        .setting("biha.switchover_shutdown", if round.seed.is_multiple_of(3) { "fast" } else { "immediate" })
        .setting("biha.autoreclone", if round.has_autoreclone() { "on" } else { "off" });
    if round.faults == 0 {
        // Planned operations alone run with the timeouts that users have.
        return builder;
    }
    require(Need::PacketQueue);
    builder
        .heartbeat(HEARTBEAT.0, HEARTBEAT.1)
        .setting("biha.watchdog_timeout", WATCHDOG_TIMEOUT)
        .disks()
        .clocks()
}

/// The log lines that a round may cause. Faults make servers complain of many things, so only lines that no fault can excuse
/// count as wrong, such as internal errors.
pub fn expected(round: &Round) -> Vec<Expected> {
    let mut lines = vec![
        expect(" WARNING:  ", "faults"),
        expect(" ERROR:  ", "faults"),
        expect(" FATAL:  ", "faults"),
        expect("was terminated by signal 9", "killed by the test"),
        expect(" PANIC:  *No space left on device", "a full disk"),
        expect(" PANIC:  *Read-only file system", "a disk that refuses writes"),
        expect(" PANIC:  *Input/output error", "a disk that refuses writes"),
        expect("was terminated by signal 6", "a PANIC"),
        expect(" XX000 FATAL:  could not write init file", "a full disk, at a login"),
        // PostgreSQL gives this message no SQLSTATE of its own, so it looks like an internal error.
        expect(
            " XX000 ERROR:  requested timeline * is not in this server's history",
            "a leader was lost at once",
        ),
        expect(" XX000 FATAL:  archive command was terminated by signal", "its server crashes or stops"),
        expect("pg_rewind: error: ", "its source may go away"),
        expect("pg_rewind: fatal: ", "its source may go away"),
    ];
    if round.shape == Shape::TwoSites {
        lines.push(expect(
            " XX000 ERROR:  requested starting point * is ahead of the WAL flush position",
            "a relay lags behind its follower, which then returns to the leader",
        ));
    }
    lines
}

/// Runs a round on a cluster that was made with [`builder`]. An error means that the cluster did not heal, or that the
/// nodes' data differs. Everything else that is wrong is in the report.
pub fn run(cluster: &mut Cluster, round: &Round) -> Result<Report> {
    let started = Instant::now();
    if round.duration.is_none() {
        timer::measure_elapsed_time();
    }
    round.shape.configure(cluster)?;
    let is_strict = round.lossless && round.shape.is_strict();
    if is_strict {
        cluster.leader()?.biha_value("SELECT biha.set_lossless('require')")?;
    }
    if round.lossless {
        let lossless = cluster.leader()?.biha_value("SELECT bool_and(lossless) FROM biha.config()")?;
        ensure!(lossless == "t", "it is not lossless");
    }
    let mut backup = Backup::start(cluster)?;
    let patient = node_ids(cluster);
    let load = Load { rate: Some(100), patient, ..Load::measured() };
    let workload = Workload::start(cluster, round.seed)?;
    let oracle = Oracle::start(cluster, load)?;
    let mut record = RoundRecord::default();
    let mut steps = plan(round.seed, round.faults, |kind| round.allows(kind));
    insert(&mut steps, &PLANNED, round.seed, round.planned);
    insert(&mut steps, &USELESS, round.seed, round.useless);
    let diverging: Vec<_> = DIVERGING.into_iter().filter(|kind| round.allows(*kind)).collect();
    if !diverging.is_empty() {
        insert(&mut steps, &diverging, round.seed, round.diverging);
    }
    for (number, step) in steps.iter().enumerate() {
        if round.duration.is_some_and(|duration| started.elapsed() >= duration) {
            break;
        }
        // WAL that changes files is never trimmed, and its volume would saturate a slow link.
        workload.change_files(number % 3 != 2 && !step.faults.iter().any(|fault| fault.kind.slows()));
        // An outage spans two steps, so that a node which was copied in the first can be elected in the second.
        backup.set_outage(cluster, round.faults > 0 && number % 5 >= 3)?;
        let repairs = comparison::repairs(cluster)?;
        let (done, wrong_reports) = Reports::of(cluster)
            .watch(&oracle, || run_step(cluster, round, step, &oracle, &workload, &mut record))
            .with_context(|| format!("step {} of {}: {step}", number + 1, steps.len()))?;
        eprintln!(
            "{:3}/{} {step}: led after {:.1} s, healed {:.1} s after it was over, term {} to {}",
            number + 1,
            steps.len(),
            done.leaderless.as_secs_f64(),
            (done.healed - done.undone).as_secs_f64(),
            done.before.1,
            done.after.1
        );
        record.steps.push(done);
        record.violations.extend(wrong_reports);
        Reports::of(cluster).expect_healed(&[Output::Page])?;
        // Page images in later WAL would overwrite a difference before the end of the round.
        if comparison::repairs(cluster)? != repairs {
            comparison::expect_same_data(cluster)
                .with_context(|| format!("after step {}: {step}", number + 1))?;
        }
    }
    let seen = workload.stop()?;
    let load = oracle.stop()?;
    ensure!(comparison::expect_same_data(cluster)? > 0, "no nodes were left to compare");
    let criteria = Criteria { lossless: round.lossless, timed: round.timed, has_faults: round.faults > 0 };
    let mut report = check::judge(cluster, criteria, &load, &seen, record)?;
    report.violations.extend(backup.violations(cluster)?);
    if round.faults > 0 {
        report.violations.extend(reports::cause_outage(cluster, is_strict)?);
    }
    if round.diverging > 0 && !diverging.is_empty() {
        doubt::run(cluster, round.seed).context("after a disk has lost writes")?;
    }
    Ok(report)
}

fn leader_and_term(cluster: &Cluster) -> Result<(u32, u32)> {
    let leader = cluster.wait_healthy(LONG_TIMEOUT)?;
    Ok((leader.id, leader.own_status()?.term))
}

/// Injects the faults of a step, undoes them, and waits until the cluster has healed.
fn run_step(
    cluster: &mut Cluster,
    round: &Round,
    step: &Step,
    oracle: &Oracle,
    workload: &Workload,
    record: &mut RoundRecord,
) -> Result<StepRecord> {
    let before = leader_and_term(cluster)?;
    let members = node_ids(cluster);
    let began = Instant::now();
    let (mut faults, mut hits): (Vec<InjectedFault>, Vec<Instant>) = (Vec::new(), Vec::new());
    for (index, fault) in step.faults.iter().enumerate() {
        if index > 0 {
            sleep_ms(step.gap);
        }
        let spared: Vec<u32> = faults.iter().map(|fault| fault.node).collect();
        let injected = inject(cluster, before.0, fault, &spared).with_context(|| format!("{fault}"))?;
        eprintln!("    {} {fault}: node {} {}", time_of_day(), injected.node, injected.description);
        hits.push(injected.hit_at.unwrap_or_else(Instant::now));
        faults.push(injected);
    }
    sleep_ms(step.faults.iter().map(|fault| fault.duration).max().unwrap_or(0));
    undo(cluster, &mut faults)?;
    let undone = Instant::now();
    // The leader may be a node that was added during this step, which the clients do not know yet.
    update_clients(cluster, oracle, workload);
    let (leaderless, leader_since) = liveness::wait_leader(cluster)?;
    record.violations.extend(liveness::leader_too_late(step, leaderless).filter(|_| round.timed));
    let repairs = repair(cluster, round, &faults)?;
    record.violations.extend(liveness::unexpected_repairs(round.has_autoreclone(), step, &repairs));
    update_clients(cluster, oracle, workload);
    let after = leader_and_term(cluster)?;
    let healed = Instant::now();
    oracle.wait_acks(20, LONG_TIMEOUT)?;
    if step.faults.iter().any(|fault| fault.kind.is_planned() || USELESS.contains(&fault.kind)) {
        // A crash in the next step may lose only the newest rows.
        cluster.wait_caught_up(LONG_TIMEOUT)?;
    }
    record.violations.extend(faults.iter().filter_map(|fault| fault.violation.clone()));
    check_promises(cluster, record, &faults);
    record.history.read(cluster)?;
    if !round.lossless && after.1 > before.1 {
        losses::read_lost_transactions(cluster, &mut record.lost_transactions)?;
    }
    record.interruptions.extend(faults.iter().flat_map(|fault| &fault.interruptions).copied());
    let hits_until_undone = step.faults.iter().any(|fault| fault.kind.hits_until_undone());
    let now = node_ids(cluster);
    Ok(StepRecord {
        step: step.clone(),
        began,
        last_hit: if hits_until_undone { undone } else { hits.into_iter().max().unwrap_or(began) },
        undone,
        healed,
        before,
        after,
        cut_off: faults.iter().filter(|fault| fault.cuts_clients).map(|fault| fault.node).collect(),
        node_removed: members.iter().any(|id| !now.contains(id)),
        leaderless: leaderless.total,
        leader_since,
        manual_repairs: repairs.len(),
        missed: faults.iter().filter(|fault| fault.missed).count(),
    })
}

/// Tells all clients the addresses of the members.
fn update_clients(cluster: &Cluster, oracle: &Oracle, workload: &Workload) {
    oracle.set_hosts(cluster.addresses());
    oracle.set_patient(cluster.nodes().iter().map(|node| (node.id, node.address.clone())).collect());
    workload.set_hosts(cluster.addresses());
}

fn node_ids(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes().iter().map(|node| node.id).collect()
}

/// Does what an operator has to do after the faults: removals that were put off, and repairs. Gives the repairs.
fn repair(cluster: &mut Cluster, round: &Round, faults: &[InjectedFault]) -> Result<Vec<ManualRepair>> {
    let mut repairs = Vec::new();
    for fault in faults {
        match &fault.remedy {
            Remedy::MakeAnew(repair) => {
                make_anew(cluster, repair.node())?;
                repairs.push(repair.clone());
            }
            Remedy::Remove(id) => remove(cluster, *id)?,
            _ => {}
        }
    }
    let sick_disk = faults.iter().any(|fault| fault.sick_disk);
    repairs.extend(repair_stuck_nodes(cluster, sick_disk, round.has_autoreclone())?);
    Ok(repairs)
}

/// Promise S6: every node knows the changes of the configuration that were confirmed during the step.
fn check_promises(cluster: &Cluster, record: &mut RoundRecord, faults: &[InjectedFault]) {
    for sql in faults.iter().filter_map(|fault| fault.promised.as_ref()) {
        for node in cluster.nodes() {
            let known = wait_until("a change to be known", LONG_TIMEOUT, || {
                ensure!(node.biha_value(sql)? == "t", "it is not");
                Ok(())
            });
            if known.is_err() {
                record.violations.push(format!("S6: node {} has lost a change: {sql}", node.id));
            }
        }
    }
}

/// The time in the format of the servers' logs, to find the lines that belong to a fault.
fn time_of_day() -> String {
    let ms = unix_micros() / 1000 % 86_400_000;
    format!("{:02}:{:02}:{:02}.{:03}", ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60, ms % 1000)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::chaos::fault::kills_rewind_while_copying;
    use crate::chaos::plan::KINDS;
    use crate::chaos::plan::Target;

    /// Is this a leader's disk that hangs for two seconds longer than the watchdog waits?
    fn hangs_the_leader(step: &Step) -> bool {
        let fault = step.faults[0];
        let long =
            fault.kind == FaultKind::DiskHangs && fault.target == Target::Leader && fault.duration >= 3000;
        long && step.faults.len() == 1
    }

    /// For each rewind that the round kills, whether it is killed while it copies files.
    fn rewinds(round: &Round) -> Vec<bool> {
        let steps = plan(round.seed, round.faults, |_| true);
        let faults = steps.into_iter().flat_map(|step| step.faults);
        let rewinds = faults.filter(|fault| fault.kind == FaultKind::RewindKilled);
        rewinds.map(|fault| kills_rewind_while_copying(&fault)).collect()
    }

    #[test]
    fn the_brief_rounds_have_every_kind_between_them() {
        let steps = || BRIEF.iter().flat_map(|round| plan(round.seed, round.faults, |_| true));
        let kinds: BTreeSet<_> = steps().flat_map(|step| step.faults).map(|fault| fault.kind).collect();
        let missing: Vec<_> = KINDS.iter().filter(|kind| !kinds.contains(kind)).collect();
        assert!(missing.is_empty(), "{missing:?}");
        assert!(steps().any(|step| hangs_the_leader(&step)), "no hang is longer than the watchdog waits");
        // One of the rounds is with biha.autoreclone, and one without.
        assert!(BRIEF[0].autoreclone && !BRIEF[1].autoreclone);
        assert!(
            BRIEF.iter().all(|round| rewinds(round).contains(&true)),
            "no rewind is killed while it copies"
        );
    }
}

//! The run of one seed: a cluster, its faults, and the checks during and after them.

use biha_core::*;

use super::fault::Fault;
use super::figures::Figures;
use super::operator::Operator;
use super::sim::{Chaos, Cluster, Fingerprint, Mutation, Rng, Rule, ServerMode};

/// How wrong the clocks may be, in parts per million. Two of them together differ by less than the 10 % by
/// which a lease is shorter than its promise.
const CLOCKS: [u64; 4] = [0, 100, 20_000, 45_000];
/// The numbers of nodes and how often each is chosen.
const NODES: [(u32, u64); 14] = [
    (1, 8),
    (2, 24),
    (3, 150),
    (4, 30),
    (5, 100),
    (6, 12),
    (7, 36),
    (8, 4),
    (9, 20),
    (12, 4),
    (16, 8),
    (24, 1),
    (32, 2),
    (64, 1),
];

/// What a run is for.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub mutations: Vec<Mutation>,
    /// Rules that are broken on purpose and not checked.
    pub expected: Vec<Rule>,
    /// Three to five nodes, synchronous.
    pub lossless: bool,
    /// Voters and quorums change all the time. A change with which a commit could be lost is refused.
    pub changes: bool,
    /// nquorum may be set to less than a majority, so that two leaders are possible until it is one again.
    pub minorities: bool,
    /// Service mode begins and ends between the faults, and an operator chooses leaders.
    pub service_mode: bool,
    /// Commits may wait for fewer standbys while some are missing.
    pub relaxed: bool,
    /// Commits may be this far ahead of the standbys.
    pub max_loss: Option<MaxLoss>,
    /// Every second fault is this one.
    pub more: Option<Fault>,
    /// The clocks are wrong by up to so many parts per million.
    pub clocks: Option<u64>,
    /// The clocks stand still while their host is frozen.
    pub pausing_clocks: bool,
    pub tracing: bool,
}

/// Voters and quorums change all the time, and no acknowledged commit may be lost.
pub fn changes() -> Plan {
    Plan { lossless: true, changes: true, more: Some(Fault::QuorumsShift), ..Plan::default() }
}

/// Relaxed mode: the number of standbys that commits wait for follows those that are there, and no acknowledged commit may
/// be lost.
pub fn relaxed() -> Plan {
    Plan { lossless: true, relaxed: true, more: Some(Fault::HalfLost), ..Plan::default() }
}

/// Both [`relaxed`] and [`changes`].
pub fn relaxed_changes() -> Plan {
    Plan { relaxed: true, ..changes() }
}

/// As [`Plan::changes`], but without synchronous replication, and with any nquorum.
pub fn minorities() -> Plan {
    Plan { minorities: true, more: Some(Fault::MajorityAgain), ..Plan::default() }
}

/// Nodes await the verification of a repair, some of them until the end.
pub fn unverified() -> Plan {
    Plan { more: Some(Fault::Verification), ..Plan::default() }
}

/// The configuration files of the nodes are edited.
pub fn edited() -> Plan {
    Plan { more: Some(Fault::FilesEdited), ..Plan::default() }
}

/// Transactions with very many subtransactions are open on the leader, so PostgreSQL lets no client into new standbys.
pub fn batches() -> Plan {
    Plan { more: Some(Fault::BatchOpen), ..Plan::default() }
}

/// An operator chooses leaders, most of the time in service mode.
pub fn operated() -> Plan {
    Plan { service_mode: true, ..Plan::default() }
}

pub struct Run {
    pub seed: u64,
    pub cluster: Cluster,
    pub rng: Rng,
    pub timeout: Millis,
    pub requests: RequestId,
    pub figures: Figures,
    pub operator: Operator,
    pub last_fault: Fault,
    /// How many nodes it began with, and may have at most.
    pub nodes: u32,
    pub most_nodes: u32,
    /// How often nodes have got another address.
    pub moves: u16,
    /// Clients commit once in so many ms.
    pace: Millis,
    /// The clients make a pause.
    pub quiet: bool,
    next_commit: Millis,
    /// Voters are added and removed, and what counts as a quorum changes.
    pub voters_change: bool,
    /// Any nquorum is asked for.
    pub minorities: bool,
    /// An operator chooses leaders.
    pub service_mode: bool,
    /// Servers may be promoted by hand. Then two nodes may use one timeline number, which they must report as
    /// an error.
    pub hands: bool,
    pub by_hand: bool,
    /// The fault that happens most often.
    pub more: Option<Fault>,
    /// Rules are switched off, so the run does not wait for the cluster to recover.
    pub mutated: bool,
    clock_error: u64,
    extreme_clocks: bool,
    pausing_clocks: bool,
}

impl Run {
    pub fn new(seed: u64, plan: &Plan) -> Run {
        let mut rng = Rng::new(seed ^ 0x5eed);
        let mut cluster = Cluster::new(seed);
        cluster.tracing = plan.tracing;
        cluster.mutations.clone_from(&plan.mutations);
        cluster.checks.expected.clone_from(&plan.expected);
        let mut config = some_config(&mut rng, plan.lossless);
        config.settings.max_replay_lag =
            (plan.more == Some(Fault::ReplayLag)).then_some(super::replay_lag::BOUND);
        if plan.changes {
            config.settings.lossless = Lossless::Require;
        }
        if plan.relaxed {
            let min = rng.below(u64::from(config.settings.sync_standbys) + 1);
            config.settings.sync_standbys_min = min as i32;
        }
        if plan.max_loss.is_some() {
            let when = if plan.relaxed { WhenUnavailable::Continue } else { WhenUnavailable::Wait };
            config.settings.lossless = Lossless::Warn;
            config.settings.choose_max_loss(plan.max_loss, when);
            config.derive_standbys();
            cluster.checks.max_loss = plan.max_loss;
        }
        let (nodes, timeout) = (config.members.len() as u32, config.settings.election_timeout());
        let voters_change = plan.changes || plan.minorities || !plan.lossless && rng.one_in(3);
        if voters_change && seed % 8 == 3 {
            // This number waits until another voter has joined.
            config.settings.nquorum = Some(config.voters().count() as u32 + 1);
        }
        let guarded = config.lossless().0 && config.enforces_sync_commit();
        cluster.checks.lossless =
            guarded && (!voters_change || config.settings.lossless == Lossless::Require);
        let mut run = Run {
            seed,
            cluster,
            timeout,
            requests: 0,
            figures: Figures::default(),
            operator: Operator::default(),
            last_fault: Fault::Repair,
            nodes,
            most_nodes: nodes + 2,
            moves: 0,
            pace: rng.pick(if plan.lossless { &[10, 10, 10, 50] } else { &[10, 10, 100, 1000] })
                + Millis::from(nodes),
            quiet: false,
            next_commit: 0,
            voters_change,
            minorities: plan.minorities,
            service_mode: plan.service_mode,
            hands: !guarded && plan.max_loss.is_none() && rng.one_in(8),
            by_hand: false,
            more: plan.more,
            mutated: !plan.mutations.is_empty() || !plan.expected.is_empty(),
            clock_error: plan.clocks.unwrap_or(rng.pick(&CLOCKS)),
            extreme_clocks: plan.clocks.is_some(),
            pausing_clocks: plan.pausing_clocks,
            rng,
        };
        for id in config.members.keys().copied() {
            let options = Options { autorewind: true, autoreclone: false, trust_refused: false };
            run.cluster.add_host(id, config.clone(), options);
            run.set_clock(id);
        }
        run
    }

    pub fn set_clock(&mut self, id: NodeId) {
        let clock = &mut self.cluster.host_mut(id).clock;
        clock.offset = self.rng.below(100_000_000);
        let error = self.clock_error as i64;
        let some = self.rng.below(2 * self.clock_error + 1) as i64 - error;
        clock.ppm = self.rng.pick(&[if self.extreme_clocks { error } else { some }, error, -error]);
        clock.pauses = self.pausing_clocks;
    }

    /// Faults and the recovery from them. Then a failover, a switchover, the death of a leader's controller while another
    /// node is away, links that stay interrupted, and the loss of the leader with others.
    pub fn all(&mut self) -> Result<(), String> {
        self.faults()?;
        self.recover()?;
        self.fail_over()?;
        self.switch_over()?;
        self.lead_without_one()?;
        self.lead_beside_lasting_faults()?;
        self.outlive_half()?;
        self.figures.of(self.nodes, &self.cluster);
        Ok(())
    }

    /// Only the faults, without the recovery from them. The rules of safety are checked meanwhile.
    pub fn faults(&mut self) -> Result<(), String> {
        for id in self.cluster.ids() {
            self.cluster.boot(id);
        }
        self.work(self.timeout)?;
        self.disturb()
    }

    /// Clients commit for so long.
    pub fn work(&mut self, ms: Millis) -> Result<(), String> {
        let end = self.cluster.now + ms;
        while self.cluster.now < end {
            let elections = self.cluster.checks.elections();
            let due = self.next_commit.max(self.cluster.now + 1);
            self.cluster.run(due.min(end).min(self.cluster.now + 20) - self.cluster.now);
            if self.cluster.now >= self.next_commit && !self.quiet {
                self.next_commit = self.cluster.now + self.pace;
                self.commit();
            }
            let elected = self.cluster.checks.elections() - elections;
            if elected > 0 {
                self.figures.elected(self.last_fault, elected);
            }
            self.operate();
            self.verdict()?;
        }
        Ok(())
    }

    /// A client commits at each server that is not in recovery.
    pub(super) fn commit(&mut self) {
        for id in self.cluster.ids() {
            if self.cluster.host(id).server.mode == ServerMode::Production {
                let _ = self.cluster.commit(id);
            }
        }
    }

    pub fn verdict(&self) -> Result<(), String> {
        match self.cluster.checks.violations.first() {
            Some(_) => Err(self.cluster.checks.violations.join("\n")),
            None => Ok(()),
        }
    }

    fn disturb(&mut self) -> Result<(), String> {
        let rng = &mut self.rng;
        self.cluster.chaos = Chaos {
            loss: rng.pick(&[0, 0, 20, 200]),
            duplicates: rng.pick(&[0, 50]),
            jitter: rng.pick(&[0, 5, 50, self.timeout]),
            failing_orders: rng.pick(&[0, 20, 100]),
            crash: rng.pick(&[0, 0, 1, 10]),
            lying_hints: rng.one_in(2),
            torn_wal: rng.one_in(2),
            slow_start: rng.pick(&[0, 0, 200, 2 * self.timeout]),
            slow_writes: rng.pick(&[0, 0, 50, 500]),
            slow_write: rng.pick(&[20, 200, self.timeout]),
        };
        let faults = if self.nodes > 16 { 3 + self.rng.below(8) } else { 5 + self.rng.below(30) };
        for _ in 0..faults {
            self.fault()?;
            if self.service_mode {
                self.serve();
            }
            let most = self.rng.pick(&[200, self.timeout, 3 * self.timeout]);
            let wait = self.rng.below(most);
            self.work(wait)?;
        }
        Ok(())
    }

    pub fn leader(&self) -> Option<NodeId> {
        let now = self.cluster.now;
        self.cluster.hosts.values().find(|h| h.gate > 0 && h.gate_open(now)).map(|h| h.id)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        self.cluster.fingerprint
    }
}

fn some_config(rng: &mut Rng, lossless: bool) -> ClusterConfig {
    let nodes = if lossless { rng.pick(&[3, 3, 4, 5, 5]) } else { some_number_of_nodes(rng) };
    let referee = nodes > 2 && rng.one_in(4);
    let mut config = ClusterConfig::default();
    for id in 1..=nodes {
        let mode = match rng.below(2) {
            0 if referee && id == nodes => Mode::Referee,
            1 if referee && id == nodes => Mode::RefereeWithWal,
            _ => Mode::Regular,
        };
        let priority = if rng.one_in(4) { rng.below(200) as i32 } else { -1 };
        config.members.insert(NodeId(id), super::sim::member(mode, priority));
    }
    config.settings.heartbeat_send_period = rng.pick(&[50, 100, 200]);
    config.settings.heartbeat_max_lost = 4 + rng.below(7) as u32;
    if nodes > 2 && (rng.one_in(2) || lossless) {
        let k = (config.voters().count() - config.nquorum()) as u32;
        let standbys = config.wal_voters().count().saturating_sub(1) as u32;
        config.settings.sync_standbys = (k + rng.below(2) as u32).min(standbys);
        config.settings.lossless = rng.pick(&[Lossless::Warn, Lossless::Require]);
    }
    config
}

fn some_number_of_nodes(rng: &mut Rng) -> u32 {
    let all: u64 = NODES.iter().map(|(_, weight)| weight).sum();
    let mut chosen = rng.below(all);
    for (nodes, weight) in NODES {
        match chosen.checked_sub(weight) {
            Some(rest) => chosen = rest,
            None => return nodes,
        }
    }
    3
}

//! The plan of a round: which faults come in which order. A seed decides that before anything is done.

use std::fmt;

use crate::random::Random;

/// A kind of fault. What is killed, stopped or without power is started again afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// kill -9 of the postmaster alone.
    KillPostmaster,
    /// kill -9 of biha's controller.
    KillController,
    /// kill -9 of biha's agent.
    KillAgent,
    /// kill -9 of one other process of the server.
    KillBackend,
    /// kill -9 of all processes of a node.
    KillNode,
    /// kill -9 of all processes of all nodes.
    KillAll,
    /// All processes of a node are stopped (SIGSTOP) for less than the lease.
    FreezeShort,
    /// All processes of a node are stopped (SIGSTOP) for more than the lease.
    FreezeLong,
    /// All packets between a node and the others are dropped in one direction.
    CutOneWay,
    /// All packets between a node and one other are dropped.
    CutPair,
    /// All packets between a node and all others are dropped. Clients still reach it.
    Partition,
    /// All packets to and from a node are dropped, also those of clients.
    Silence,
    /// The link of a node goes down, as when its cable is pulled. Its kernel notices that.
    LinkDown,
    /// Some of the packets that other nodes send to a node are lost.
    Loss,
    /// Packets that other nodes send to a node arrive late, and in another order.
    Delay,
    /// Packets to a node queue up in front of a slow link. Those that do not fit into the queue are dropped.
    SlowLink,
    /// An operator makes another node the leader with `biha.set_leader()`.
    Switchover,
    /// An operator changes a setting of the cluster.
    Settings,
    /// An operator adds a node and removes another.
    Membership,
    /// `pg_ctl stop -m fast`.
    StopFast,
    /// `pg_ctl stop -m immediate`.
    StopImmediate,
    /// pg_rewind is killed while it rewinds a former leader.
    RewindKilled,
    /// The state file of a node is truncated while the node is down.
    StateTruncated,
    /// One bit of the state file of a node changes while the node is down.
    StateFlipped,
    /// The state file of a node is replaced by another node's while the node is down.
    StateSwapped,
    /// The disk of a node is full.
    DiskFull,
    /// The file system of a node becomes read-only, until it is checked while the node is down.
    DiskRefuses,
    /// The disk of a node does not answer.
    DiskHangs,
    /// The disk of a node answers slowly.
    DiskSlow,
    /// A node loses its power, and with it all that it had written and not synced.
    PowerLoss,
    /// All nodes lose their power at the same time.
    PowerLossAll,
    /// `bihactl add` or its pg_basebackup is killed while it copies the leader, and then repeated.
    AddKilled,
    /// A node is stopped, killed and started several times in quick succession.
    RestartStorm,
    /// The wall clock of a node is set forwards or backwards by minutes to weeks.
    ClockStep,
    /// The postmaster alone is stopped (SIGSTOP), so no new session starts.
    PostmasterHangs,
    /// The WAL senders or the WAL receiver of a node are stopped (SIGSTOP).
    StreamHangs,
    /// The other nodes cannot open connections to the PostgreSQL port of a node.
    PortClosed,
    /// Large packets from the leader's server are dropped on their way to one follower, or to all.
    WrongMtu,
    /// A new leader is killed before its first checkpoint has ended.
    CrashBeforeCheckpoint,
    /// The leader is killed, and its successor too while the former leader is being repaired.
    DoubleFailover,
    /// The leader loses its power, and loses it again while it is being repaired.
    PowerLossInRepair,
    /// `bihactl switchover` while the followers lag.
    LagSwitchover,
    /// A fast shutdown of the leader while the followers lag. The node stays down for seconds.
    LagStop,
    /// A fast shutdown of the leader while the followers lag. The node is started again at once.
    LagRestart,
    /// `bihactl restart --rolling` while the followers lag.
    LagRolling,
    /// All servers are shut down while the followers lag, and started again, both in a random order.
    LagStopAll,
}

use FaultKind::{
    AddKilled, ClockStep, CrashBeforeCheckpoint, CutOneWay, CutPair, Delay, DiskFull, DiskHangs, DiskRefuses,
    DiskSlow, DoubleFailover, FreezeLong, FreezeShort, KillAgent, KillAll, KillBackend, KillController,
    KillNode, KillPostmaster, LagRestart, LagRolling, LagStop, LagStopAll, LagSwitchover, LinkDown, Loss,
    Membership, Partition, PortClosed, PostmasterHangs, PowerLoss, PowerLossAll, PowerLossInRepair,
    RestartStorm, RewindKilled, Settings, Silence, SlowLink, StateFlipped, StateSwapped, StateTruncated,
    StopFast, StopImmediate, StreamHangs, Switchover, WrongMtu,
};

/// All kinds of faults, except [`PLANNED`], [`DIVERGING`] and [`USELESS`].
pub const KINDS: [FaultKind; 34] = [
    KillPostmaster,
    KillController,
    KillAgent,
    KillBackend,
    KillNode,
    KillAll,
    FreezeShort,
    FreezeLong,
    CutOneWay,
    CutPair,
    Partition,
    Silence,
    LinkDown,
    Loss,
    Delay,
    SlowLink,
    Switchover,
    Settings,
    Membership,
    StopFast,
    StopImmediate,
    RewindKilled,
    StateTruncated,
    StateFlipped,
    StateSwapped,
    DiskFull,
    DiskRefuses,
    DiskHangs,
    DiskSlow,
    PowerLoss,
    PowerLossAll,
    AddKilled,
    RestartStorm,
    ClockStep,
];

/// The planned operations under lag. The switchover is the most frequent one, as it is in practice.
pub const PLANNED: [FaultKind; 7] =
    [LagSwitchover, LagSwitchover, LagSwitchover, LagStop, LagRestart, LagRolling, LagStopAll];

/// The faults that leave a node alive but useless.
pub const USELESS: [FaultKind; 4] = [PostmasterHangs, StreamHangs, PortClosed, WrongMtu];

/// The faults that leave a leader with diverged WAL, and make its repair difficult.
pub const DIVERGING: [FaultKind; 3] = [CrashBeforeCheckpoint, DoubleFailover, PowerLossInRepair];

/// Kinds that are injected in an instant, so that any two of them can be there at the same time.
const PAIRS: [FaultKind; 21] = [
    KillPostmaster,
    KillController,
    KillAgent,
    KillBackend,
    KillNode,
    FreezeShort,
    FreezeLong,
    CutOneWay,
    CutPair,
    Partition,
    Silence,
    LinkDown,
    StopImmediate,
    Loss,
    Delay,
    DiskFull,
    DiskRefuses,
    DiskHangs,
    DiskSlow,
    PowerLoss,
    ClockStep,
];
/// Kinds that are there while an operator gives a command. They leave no node alive that does not answer.
const WITH_COMMANDS: [FaultKind; 12] = [
    KillPostmaster,
    KillController,
    KillAgent,
    KillBackend,
    KillNode,
    StopImmediate,
    Loss,
    Delay,
    SlowLink,
    DiskSlow,
    PowerLoss,
    ClockStep,
];
/// Kinds that are commands of an operator.
const COMMANDS: [FaultKind; 4] = [Switchover, Settings, Membership, StopFast];

impl FaultKind {
    /// Is it a planned operation under lag?
    pub fn is_planned(self) -> bool {
        PLANNED.contains(&self)
    }

    /// Does it replace a node by a new one?
    pub fn replaces_a_node(self) -> bool {
        matches!(self, Membership | AddKilled | StateTruncated | StateFlipped | StateSwapped)
    }

    /// Does it end a leadership in order, so that no acknowledged commit is lost even without synchronous standbys?
    pub fn loses_nothing(self) -> bool {
        matches!(self, Switchover | StopFast | Settings | Membership | AddKilled) || USELESS.contains(&self)
    }

    /// Is a disk or a link slow or unreliable, so that no limit can be set on how long anything takes?
    pub fn slows(self) -> bool {
        matches!(self, Loss | Delay | SlowLink | DiskHangs | DiskSlow | WrongMtu) || self.is_planned()
    }

    /// Can it end a leadership at any time until it is undone, so that the leader goes on acknowledging until then?
    pub fn hits_until_undone(self) -> bool {
        matches!(self, Loss | Delay | SlowLink | DiskFull | DiskRefuses | DiskSlow) || USELESS.contains(&self)
    }

    /// May the disk have no room for the WAL that a node keeps of lost transactions?
    pub fn may_keep_no_wal(self) -> bool {
        matches!(self, DiskFull | DiskRefuses)
    }

    /// How long the fault lasts, in ms. For a node that is killed or stopped, how long it stays down.
    fn duration(self, random: &mut Random) -> u64 {
        match self {
            FreezeShort => random.between(50, 250),
            FreezeLong => random.between(600, 1500),
            CutOneWay | CutPair | Partition | Silence | LinkDown => random.between(300, 1500),
            Loss | Delay | SlowLink => random.between(1000, 2500),
            KillPostmaster | KillNode | KillAll | StopFast | StopImmediate | PowerLoss | PowerLossAll => {
                random.between(0, 800)
            }
            DiskFull | DiskRefuses | DiskHangs => random.between(300, 3500),
            DiskSlow => random.between(1000, 3000),
            ClockStep => random.between(200, 1500),
            PostmasterHangs => random.between(1000, 4000),
            StreamHangs | PortClosed | WrongMtu => random.between(3000, 12_000),
            _ => 0,
        }
    }
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node that leads when the step begins.
    Leader,
    /// The follower with this index. An index beyond the last one begins at the first again.
    Follower(usize),
}

/// One fault of the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Its kind.
    pub kind: FaultKind,
    /// The node that it hits.
    pub target: Target,
    /// How long it lasts, in ms.
    pub duration: u64,
    /// Seed of everything else that is random about it, such as the process that is killed.
    pub chance: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.target {
            Target::Leader => write!(f, "{:?} of the leader", self.kind)?,
            Target::Follower(_) => write!(f, "{:?} of a follower", self.kind)?,
        }
        if self.duration > 0 { write!(f, " ({} ms)", self.duration) } else { Ok(()) }
    }
}

/// One fault, or two that are there at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// One or two faults, which hit different nodes.
    pub faults: Vec<Fault>,
    /// Time between the first fault and the second, in ms.
    pub gap: u64,
}

impl Step {
    /// Is it a planned operation under lag?
    pub fn is_planned(&self) -> bool {
        self.faults.iter().any(|fault| fault.kind.is_planned())
    }

    /// The name under which the report counts it.
    pub fn name(&self) -> String {
        match self.faults.as_slice() {
            [one] => format!("{:?}", one.kind),
            _ => "two at once".to_owned(),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.faults.iter().map(Fault::to_string).collect();
        write!(f, "{}", faults.join(&format!(" and, {} ms later, ", self.gap)))
    }
}

/// Makes steps with `faults` faults in all. Single faults are of each kind equally often, and every fourth step has two
/// faults. Only kinds for which `can` gives true are used.
pub fn plan(seed: u64, faults: usize, can: impl Fn(FaultKind) -> bool) -> Vec<Step> {
    let mut random = Random::new(seed);
    let mut bag: Vec<FaultKind> = Vec::new();
    let (mut steps, mut planned) = (Vec::new(), 0);
    while planned < faults {
        let pair = steps.len() % 4 == 3 && planned + 2 <= faults;
        let kinds = if pair {
            two_kinds(&mut random, &can)
        } else {
            if bag.is_empty() {
                bag = possible(&KINDS, &can);
                random.shuffle(&mut bag);
            }
            bag.pop().into_iter().collect()
        };
        planned += kinds.len();
        let faults = kinds.into_iter().map(|kind| random_fault(kind, &mut random)).collect();
        steps.push(Step { faults, gap: random.between(0, 300) });
    }
    steps
}

/// Inserts `count` steps of these kinds at random places. The faults of the seed and their order stay the same.
pub fn insert(steps: &mut Vec<Step>, kinds: &[FaultKind], seed: u64, count: usize) {
    let mut random = Random::new(!seed);
    let mut bag = Vec::new();
    for _ in 0..count {
        if bag.is_empty() {
            bag = kinds.to_vec();
            random.shuffle(&mut bag);
        }
        let fault = |kind: FaultKind| match kind.is_planned() || DIVERGING.contains(&kind) {
            true => Fault { kind, target: Target::Leader, duration: 0, chance: random.draw() },
            false => random_fault(kind, &mut random),
        };
        let faults = bag.pop().map(fault).into_iter().collect();
        steps.insert(random.index(steps.len() + 1), Step { faults, gap: 0 });
    }
}

fn possible(kinds: &[FaultKind], can: impl Fn(FaultKind) -> bool) -> Vec<FaultKind> {
    kinds.iter().copied().filter(|kind| can(*kind)).collect()
}

fn two_kinds(random: &mut Random, can: impl Fn(FaultKind) -> bool) -> Vec<FaultKind> {
    let (paired, beside_commands) = (possible(&PAIRS, &can), possible(&WITH_COMMANDS, &can));
    let commands = possible(&COMMANDS, &can);
    let mut any = |list: &[FaultKind]| list[random.index(list.len())];
    let first = any(&paired);
    match any(&[KillAll, Loss, Settings, Settings]) {
        KillAll => vec![first, KillAll],
        Loss => vec![first, any(&paired)],
        _ => match (any(&beside_commands), any(&commands)) {
            // Over a slow link the base backup of the new node would take minutes.
            (SlowLink, Membership) => vec![Loss, Membership],
            (fault, command) => vec![fault, command],
        },
    }
}

fn random_fault(kind: FaultKind, random: &mut Random) -> Fault {
    let follower = Target::Follower(random.index(16));
    let target = if random.below(10) < 6 { Target::Leader } else { follower };
    Fault { kind, target, duration: kind.duration(random), chance: random.draw() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_is_one_plan_and_holds_every_kind() {
        let steps = plan(1, 60, |_| true);
        assert_eq!(steps, plan(1, 60, |_| true));
        assert_ne!(steps, plan(2, 60, |_| true));
        assert_eq!(steps.iter().map(|step| step.faults.len()).sum::<usize>(), 60);
        let kinds: BTreeSet<FaultKind> =
            steps.iter().flat_map(|step| &step.faults).map(|fault| fault.kind).collect();
        assert_eq!(kinds.len(), KINDS.len(), "{kinds:?}");
    }

    #[test]
    fn planned_operations_of_every_kind_are_inserted_between_the_same_faults() {
        let faults = plan(1, 20, |_| true);
        let mut steps = faults.clone();
        insert(&mut steps, &PLANNED, 1, PLANNED.len());
        let (planned, others): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(Step::is_planned);
        assert_eq!(others, faults);
        let kinds: BTreeSet<FaultKind> = planned.iter().map(|step| step.faults[0].kind).collect();
        assert_eq!(kinds, BTreeSet::from(PLANNED));
    }
}

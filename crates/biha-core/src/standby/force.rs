//! The only table of the force that biha may use on a standby. Each use is recorded in the node's history.

/// An intervention that a plain standby would not suffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Force {
    /// Cancels the queries on this standby while they block replay.
    CancelQueries,
    /// Kills the running `restore_command`.
    InterruptRestore,
    /// Ends an operator's pause of replay.
    ResumeReplay,
    /// Restarts the server in place, which ends all sessions and a pause.
    Restart,
}

impl Force {
    /// How the history names this intervention.
    pub fn predicate(self) -> &'static str {
        match self {
            Force::CancelQueries => "cancels the queries that block replay",
            Force::InterruptRestore => "interrupts restore_command",
            Force::ResumeReplay => "ends the pause of replay",
            Force::Restart => "restarts in place",
        }
    }
}

/// Why force is considered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The core has ordered a change of the source of WAL, for an election or to repair a stream.
    Order,
    /// This node was elected, and must replay its WAL.
    Promotion,
    /// No WAL arrives from the leader.
    NoWal,
    /// Recovery follows a timeline or a history file that leads away from the leader.
    WrongTimeline,
    /// The startup process or the WAL receiver hangs, so this node cannot vote.
    HungProcess,
    /// PostgreSQL has paused replay because the leader has raised a setting.
    RaisedSetting,
}

/// The facts on which the table depends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Circumstances {
    /// The operator has suspended automatic actions.
    pub service_mode: bool,
    /// Replay is paused.
    pub is_paused: bool,
    /// A restart stops no writes: the other members suffice for the leader, or commits wait already.
    pub is_dispensable: bool,
    /// See [`crate::Node::commits_need_stream`].
    pub commits_wait: bool,
}

impl Circumstances {
    /// Whether `force` is allowed for `reason`. The error names the first condition that does not hold.
    pub fn permit(self, force: Force, reason: Reason) -> Result<(), &'static str> {
        let unattended = (!self.service_mode, "service mode is on");
        let unpaused = (!self.is_paused, "replay is paused");
        let dispensable = (self.is_dispensable, "the leader needs this node");
        let awaited = (self.commits_wait, "no commit waits for this node");
        let conditions: &[(bool, &str)] = match (reason, force) {
            (Reason::Promotion, _) | (Reason::Order, Force::CancelQueries | Force::InterruptRestore) => &[],
            (Reason::NoWal, Force::CancelQueries) => &[awaited],
            // The cause is unknown, and may lie with the leader. The other restarts are certain to help, also without a quorum.
            (Reason::NoWal, Force::Restart) => &[unattended, unpaused, dispensable],
            (Reason::WrongTimeline, Force::Restart) => &[unattended, unpaused],
            (Reason::HungProcess | Reason::RaisedSetting, Force::Restart) => &[unattended],
            _ => return Err("that is not necessary"),
        };
        conditions.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, obstacle)| Err(obstacle))
    }
}

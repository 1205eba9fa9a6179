//! How a switchover treats the transactions that are open on the leader, and how much time it has. The agent acts on both.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Millis;

/// The default drain gets this fraction of the budget at most. It may take its time twice: in the wait and in the hold.
const DRAIN_DIVISOR: u32 = 4;
/// This many ms of the budget are reserved for the checkpoint and the promotion.
const PREWARM_RESERVE: u32 = 3000;
/// Prewarming gets this fraction of the rest.
const PREWARM_DIVISOR: u32 = 3;

/// The operator's choice for one switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Drain {
    /// How long each transaction may continue, in ms. With 0 none is waited for, and none is held.
    pub timeout: u32,
    /// What happens if a transaction needs longer.
    pub on_timeout: OnDrainTimeout,
    /// How many more ms the requester waits for the switchover; `u32::MAX` without a timeout, and 0 if that is unknown.
    pub budget: u32,
}

impl Drain {
    /// The drain of every switchover for which the operator has chosen no other.
    pub const DEFAULT: Drain = Drain { timeout: 2000, on_timeout: OnDrainTimeout::Terminate, budget: 0 };
    /// No transaction is waited for.
    pub const NONE: Drain = Drain { timeout: 0, ..Drain::DEFAULT };
    /// The longest timeout, in seconds. The agent does no other work during a drain.
    pub const MAX_SECONDS: u32 = 600;

    /// The default drain, shortened so that it fits into the budget.
    pub fn default_within(budget: u32) -> Drain {
        let limit = if budget == 0 { u32::MAX } else { budget / DRAIN_DIVISOR };
        Drain { timeout: Drain::DEFAULT.timeout.min(limit), budget, ..Drain::DEFAULT }
    }

    /// How long the switchover may wait for the prewarming of its target, in ms.
    pub fn prewarm_time(self) -> u32 {
        if self.timeout == 0 { 0 } else { self.budget.saturating_sub(PREWARM_RESERVE) / PREWARM_DIVISOR }
    }

    /// Deducts elapsed time from the budget.
    pub(crate) fn after(self, elapsed: Millis) -> Drain {
        Drain { budget: self.budget.saturating_sub(elapsed.try_into().unwrap_or(u32::MAX)), ..self }
    }
}

/// What a switchover does about a transaction that outlasts the drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OnDrainTimeout {
    /// The switchover proceeds, and the leader's restart ends the session.
    Terminate,
    /// The switchover is canceled.
    Cancel,
}

impl OnDrainTimeout {
    /// The name users write.
    pub fn name(self) -> &'static str {
        match self {
            OnDrainTimeout::Terminate => "terminate",
            OnDrainTimeout::Cancel => "cancel",
        }
    }
}

impl FromStr for OnDrainTimeout {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let all = [OnDrainTimeout::Terminate, OnDrainTimeout::Cancel];
        all.into_iter().find(|action| action.name() == name).ok_or(r#"must be "terminate" or "cancel""#)
    }
}

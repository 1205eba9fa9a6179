//! How a switchover treats the transactions that are open on the leader. The core only passes this on to the agent.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The operator's choice for one switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Drain {
    /// How long each transaction may continue, in ms. With 0 none is waited for, and none is held.
    pub timeout: u32,
    /// What happens if a transaction needs longer.
    pub on_timeout: OnDrainTimeout,
}

impl Drain {
    /// The drain of every switchover for which the operator has chosen no other.
    pub const DEFAULT: Drain = Drain { timeout: 2000, on_timeout: OnDrainTimeout::Terminate };
    /// No transaction is waited for.
    pub const NONE: Drain = Drain { timeout: 0, on_timeout: OnDrainTimeout::Terminate };
    /// The longest timeout, in seconds. The agent does no other work during a drain.
    pub const MAX_SECONDS: u32 = 600;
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

//! Which level of durability is in force. The leader observes what the configuration cannot tell, and reports that to the other members,
//! so every node gives the same verdict.

use std::sync::atomic::Ordering;

use biha_core::{DurabilityVerdict, Impairment, Level};
use serde::{Deserialize, Serialize};

use crate::board::{self, Status};

/// The verdict, with the number of commits that have asked for less.
pub fn verdict(status: &Status) -> DurabilityVerdict {
    let verdict = status.config.durability(status.impairment);
    match lowered_commits(status).filter(|_| verdict.in_force > Level::Async) {
        Some(exception) => DurabilityVerdict { text: format!("{}; {exception}", verdict.text), ..verdict },
        None => verdict,
    }
}

/// Says how many commits on the leader did not wait for synchronous standbys, if any.
pub fn lowered_commits(status: &Status) -> Option<String> {
    let count = match status.leader == Some(status.node) {
        true => board::commits().lowered.load(Ordering::Relaxed),
        false => status.leaders_lowered_commits,
    };
    (count > 0)
        .then(|| format!("but {count} commits since the leader started asked for less (synchronous_commit)"))
}

/// What a leader knows about the durability of its commits, besides the configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Observations {
    pub impairment: Option<Impairment>,
    /// The commits whose sessions have lowered `synchronous_commit`.
    pub lowered_commits: u64,
}

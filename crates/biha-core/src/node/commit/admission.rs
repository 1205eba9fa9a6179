//! A change of the configuration that waits until its standbys have all commits.

use crate::command::CommandError;
use crate::config::ClusterConfig;
use crate::node::invalid;
use crate::node::origin::Origin;
use crate::{Millis, NodeId};

use crate::node::barrier::FlushBarrier;

/// A configuration that is safe only when enough of its standbys have everything. Commits wait for those standbys already,
/// and then the change begins.
///
/// So a member is admitted to which commits were not sent safely before. And so a new leader relaxes that has too few
/// standbys for what it inherited.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct Admission {
    pub purpose: Purpose,
    /// The configuration that follows.
    pub next: ClusterConfig,
    pub barrier: FlushBarrier,
    /// What is recorded when the change is made.
    pub cause: Option<String>,
}

/// What an [`Admission`] is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) enum Purpose {
    /// This member gets its vote.
    Vote(NodeId),
    /// Missing members lose their votes.
    Relax,
    /// A change under a level of durability (`transition.rs`), with the user who waits for it.
    Transition { origin: Option<Origin>, deadline: Millis },
}

impl Admission {
    /// The user who waits for the change.
    pub(in crate::node) fn origin(&self) -> Option<Origin> {
        if let Purpose::Transition { origin, .. } = self.purpose { origin } else { None }
    }
}

/// Commits continue to wait for so many standbys after an admission was aborted. PostgreSQL may still count the member that was to
/// be admitted, and with fewer standbys that one alone could be enough. But it has no vote, so the next leader could lack such a
/// commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct FormerCount {
    pub standbys: u32,
    pub barrier: FlushBarrier,
}

/// Why a transition is refused or aborted.
pub(in crate::node) fn too_few_standbys() -> CommandError {
    invalid(
        "too few standbys have all commits: after this change, an elected leader could lack some",
        "Nothing was changed. Start the nodes that are down and wait until they have caught up, or lower the level with \
         biha.set_durability.",
    )
}

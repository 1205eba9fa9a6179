//! Records of which every node has a copy, and which need no leader.

/// A record whose copies converge. Merging must be commutative, associative and idempotent, so that the nodes can exchange their copies
/// in any order and any number of times.
pub trait Merge {
    /// Adds what another copy knows.
    fn merge(&mut self, other: &Self);
}

//! What a commit waits for: synchronous standbys, relaxed mode, and the changes between them.

pub(super) mod absent_voters;
pub(super) mod admission;
mod default_level;
pub(super) mod relax;
pub(super) mod rule;
pub(super) mod standbys;
pub(super) mod sync;
pub(super) mod transition;
mod vote_transfer;

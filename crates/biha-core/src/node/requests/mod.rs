//! Commands: where they come from, how they reach the leader, and how it carries them out.

pub(super) mod commands;
pub(super) mod forward;
mod schedule;

//! What runs in every client's session: who is admitted, which statements are refused, and the commit gate.
//!
//! **Architecture invariant:** it only reads what the controller has published, except for the counts of its outcomes and
//! the state of its own transaction or exit. Nothing here decides who leads.

pub mod consumer;
pub mod consumer_limits;
pub mod exit;
pub mod gate;
mod guard;
mod incremental_backup;
pub mod login;
pub mod outcomes;
mod standby_identity;
pub mod utility;

//! What must hold during a round and at its end.

mod content;
mod coverage;
mod judge;
pub mod liveness;
pub mod losses;
mod old_leader;
pub mod reports;

pub use judge::{Criteria, judge};

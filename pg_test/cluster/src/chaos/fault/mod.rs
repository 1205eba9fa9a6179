//! Injecting faults into a cluster, and undoing them. [`inject()`] and [`undo()`] are the way in.

mod damage;
mod divergence;
mod exit_watch;
mod hardware;
mod inject;
mod injected;
mod interrupted;
mod links;
mod operator;
mod planned;
mod undo;
mod useless;

pub use damage::{SHARED_ROWS, kills_rewind_while_copying};
pub use inject::inject;
pub use injected::{InjectedFault, ManualRepair, Remedy};
pub use operator::{make_anew, remove, repair_stuck_nodes};
pub use undo::undo;

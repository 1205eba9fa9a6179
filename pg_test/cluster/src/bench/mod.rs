//! Figures: what `make bench` measures, each beside its target.

pub mod busy;
mod cpu_usage;
pub mod entry_points;
pub mod faults;
mod figure;
pub mod max_loss;
mod memory;
pub mod overhead;
pub mod prewarm;
pub mod proxy;
pub mod rebuild;
pub mod releases;
pub mod replay_lag;
pub mod scale;
pub mod sites;
pub mod status;
pub mod steady;
pub mod synchronous_pause;
pub mod throughput;
pub mod verification;

pub use figure::{Figure, Spread, Target, ms, repeat, spread, table};

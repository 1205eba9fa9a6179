//! The durability of commits, and what clients are told of them.

pub mod client_outcomes;
pub mod current_reads;
pub mod default_level;
pub mod durability;
pub mod lossless;
pub mod lost_acknowledged_wal;
pub mod lost_rows;
pub mod lost_transactions;
pub mod max_loss;
pub mod prepared_transactions;
pub mod relaxed_mode;
pub mod synchronous;
pub mod true_replies;

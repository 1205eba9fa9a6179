//! biha's own cluster settings, such as the durability and each node's priority.
//!
//! Unlike cluster parameters, they are stored in the cluster's configuration, have no versions, and are changed one at a time.

mod names;
mod plan;
mod setters;
mod stored;

pub use names::{Difference, Shown, Wanted, is_cluster_setting, similar_setting};
pub use plan::Plan;
pub use setters::Setters;
pub use stored::read_config;

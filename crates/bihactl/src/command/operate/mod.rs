//! Commands for the maintenance of a running cluster, and for emergencies.

pub mod acknowledge;
pub mod drill;
pub mod encryption;
pub mod off;
pub mod reclone;
pub mod reload;
pub mod repair;
pub mod restart;
pub mod rotate;
pub mod service_mode;
pub mod settings;
pub mod switchover;

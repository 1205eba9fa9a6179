//! The manual's commands, and the examples of deployments.

pub mod ansible;
pub mod bihactl_run;
pub mod manual;
pub mod procedures;
pub mod quick_start;
pub mod recipes;

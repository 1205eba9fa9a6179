//! Commands that connect a cluster to its clients and to other programs.

pub mod balancer_check;
pub mod config;
pub mod proxy;
pub mod vip;

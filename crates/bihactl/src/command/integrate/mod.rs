//! Commands that connect a cluster to its clients and to other programs.

pub mod balancer_check;
pub mod generate;
pub mod proxy;
pub mod vip;

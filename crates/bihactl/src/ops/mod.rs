//! The operations on a cluster or a node that more than one command performs.

pub mod doctor;
pub mod member;
pub mod plain_member;
pub mod plain_server;
pub mod proxy;
pub mod schedule;
pub mod settle;
pub mod setup;
pub mod switchover;

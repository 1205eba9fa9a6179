//! Replication slots, and WAL clients that are no members.

pub mod kept_slots;
pub mod logical_slots;
pub mod many_slots;
pub mod outside_standbys;
pub mod replication_clients;
pub mod subscriptions;

//! Forwards connections to the leader and to the followers, for `bihactl proxy` and `bihactl run`.
//!
//! `cluster` listens to the nodes and publishes `routes`, by which `clients` connects, relays and ends connections.

mod clients;
mod cluster;
pub mod endpoint;
mod listen;
mod metrics;
mod resolver;
mod routes;
pub mod service;
mod status;

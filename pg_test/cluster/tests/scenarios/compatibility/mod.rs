//! PostgreSQL's own suites, other extensions, and what biha assumes of the server.

pub mod assumptions;
pub mod declarations;
pub mod extension_workers;
pub mod good_neighbor;
pub mod other_libraries;
pub mod postgres_suites;
pub mod server_features;

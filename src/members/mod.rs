//! The other members' servers, as PostgreSQL's own programs and libpq reach them: connection strings, logins, questions. The
//! members log in with a role of their own, which the leader keeps as they need it.
//!
//! What the controllers say to each other does not come through here (`biha-io`).

pub mod accepted_password;
pub mod block_repair;
pub mod block_state;
pub mod call;
pub mod conninfo;
pub mod hba;
pub mod libpq_environment;
pub mod logins;
pub mod psql;
pub mod query;
pub mod replaced_pages;
pub mod request;
pub mod role;
pub mod rows;

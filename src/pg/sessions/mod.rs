//! Sessions with a database: their logins, statements and privileges.

pub mod activity;
pub mod backends;
pub mod client_rules;
pub mod database_check;
pub mod database_worker;
pub mod function_hook;
pub mod owner_privileges;
pub mod procedure;
pub mod quiet_session;
pub mod role_password;
pub mod scram;
pub mod utility;

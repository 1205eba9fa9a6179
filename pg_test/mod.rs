//! In-server tests, one file for each area. They run in one server on which biha is loaded but not configured. Such a
//! server must behave as if biha were absent.
#![allow(clippy::unwrap_used, reason = "tests")]

pub mod callbacks;
pub mod guard;
pub mod lifecycle;
pub mod own_role;
pub mod reference_pages;
pub mod sqlapi;
pub mod versions;
pub mod walreader;

use std::io::Write;

/// pgrx calls this before each test. Without the private PostgreSQL, pgrx would install the test build into this machine's.
#[expect(clippy::disallowed_methods, reason = "this runs in the test program, and not in a server")]
pub fn setup(_options: Vec<&str>) {
    if std::env::var_os("BIHA_PRIVATE").is_none() {
        // The test harness captures only the printing macros, and its captured output would be lost at the exit.
        writeln!(std::io::stderr(), "These tests need a private PostgreSQL: run \"make check\".").ok();
        std::process::exit(1);
    }
}

/// Lines for the postgresql.conf of the server that runs the tests.
pub fn postgresql_conf_options() -> Vec<&'static str> {
    vec!["shared_preload_libraries = 'biha'"]
}

//! Scenarios with real servers. Each folder is a group of subjects. Each file has one subject, and begins with one sentence that says what it shows.
//!
//! Each scenario makes a cluster of its own. In one process they run one after the other (`--test-threads=1`), because their
//! timing matters. Several processes can run at the same time, each with a scenario that `--exact` names.

/// The name of the test that contains this.
macro_rules! test_name {
    () => {{
        fn here() {}
        let path = std::any::type_name_of_val(&here).rsplit("::");
        path.skip(1).find(|part| *part != "{{closure}}").expect("a function has a name")
    }};
}

mod backups;
mod chaos;
mod clients;
mod commits;
mod common;
mod compatibility;
mod configuration;
mod consumers;
mod documentation;
mod failovers;
mod harness;
mod membership;
mod migrations;
mod monitoring;
mod repairs;
mod replication;
mod security;
mod switchovers;
mod verification;

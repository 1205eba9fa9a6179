//! Scenarios whose prerequisites this machine lacks.

use std::env;

/// Reports that a scenario is not run for want of `prerequisite`. Under CI this fails the scenario, because a green run must mean
/// that everything has run.
pub fn not_run(scenario: &str, prerequisite: &str) {
    assert!(
        env::var_os("CI").is_none(),
        "{scenario} needs {prerequisite}, and nothing may be skipped under CI"
    );
    eprintln!("{scenario}: NOT RUN, it needs {prerequisite}");
}

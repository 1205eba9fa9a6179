//! Lets a test interrupt a command at an exact step.

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{Signal, getpid, kill_process};

/// In a debug build, stops this process if a test has armed the point, as the extension's `files/pause_point.rs` does. If the test asks for
/// that, only this thread waits, so that the other hosts still get answers.
pub fn pause_point(pgdata: &Path, name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    let [armed, reached] = ["pause", "paused"].map(|prefix| pgdata.join(format!("pg_biha/{prefix}.{name}")));
    let Ok(scope) = fs::read(&armed) else { return };
    if fs::remove_file(armed).is_err() || fs::write(&reached, std::process::id().to_string()).is_err() {
        return;
    }
    if scope == b"thread" {
        while reached.exists() {
            thread::sleep(Duration::from_millis(20));
        }
    } else {
        // The test fails if the process does not stop.
        let _ = kill_process(getpid(), Signal::STOP);
    }
}

/// [`pause_point`] for a data directory that has no pg_biha. The test creates that directory beside it.
pub fn pause_point_without_biha(pgdata: &Path, name: &str) {
    pause_point(&pgdata.join(".."), name);
}

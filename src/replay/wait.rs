//! Lets the replay of a follower wait for what it lacks. Its server continues: it receives WAL, votes, and answers queries.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;

use biha_core::{Diagnostic, failure};
use once_cell::sync::OnceCell;
use pgrx::{GucFlags, PgLogLevel, PgSqlErrorCode};

use super::{RESERVE, make_room, missing_disk_space, own_user, unusable};
use crate::files;
use crate::pg::intercept::redo::{self, Record};
use crate::pg::processes::sharedpage;
use crate::pg::recovery;
use crate::pg::report::ToPostgres;
use crate::pg::shown_setting::Shown;

/// How often the startup process checks its signals, and after how many such checks it checks the disk.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
const SIGNAL_POLLS_PER_DISK_POLL: u32 = 10;
/// How many bytes of a sentence the others can read.
const LENGTH: usize = 512;

/// The setting that shows what the startup process waits for.
struct Obstacle;

/// Its value: a text that ends with the first 0.
static SHOWN: OnceCell<&'static [AtomicU8; LENGTH]> = OnceCell::new();

/// Defines the setting that shows it.
pub(super) fn register() {
    Obstacle::define(c"biha.replay_waits_for", c"Shows what the replay of WAL waits for on this server, such as a missing directory of a tablespace.", c"Empty if it does not wait.", GucFlags::empty());
}

impl Shown for Obstacle {
    fn value() -> String {
        waits_for()
    }
}

/// What the startup process waits for; empty if it does not wait.
fn waits_for() -> String {
    let bytes = SHOWN.get().map(|shown| shown.iter().map(|byte| byte.load(Relaxed)));
    let text: Vec<u8> = bytes.into_iter().flatten().take_while(|byte| *byte != 0).collect();
    String::from_utf8_lossy(&text).into_owned()
}

/// Fails if this server cannot be promoted because its replay waits. Another node may be able to lead at once.
pub fn may_lead() -> Result<(), Diagnostic> {
    match waits_for() {
        missing if missing.is_empty() => Ok(()),
        missing => Err(failure!("replay waits: {missing}")),
    }
}

fn publish(text: &str) {
    let Some(shown) = SHOWN.get() else { return };
    let bytes = text.bytes().take(LENGTH - 1).chain(std::iter::repeat(0));
    shown.iter().zip(bytes).for_each(|(place, byte)| place.store(byte, Relaxed));
}

/// Has the startup process of this server wait where it lacks something. Called in `_PG_init` of a member.
pub(super) fn install() {
    // Without the page nothing is shown, and the log still has it.
    if let Ok(page) = sharedpage::map() {
        let _ = SHOWN.set(page);
    }
    redo::install(before);
}

/// Returns once this server has what the record needs.
fn before(record: &Record) {
    let copied = match record {
        Record::NewDatabase { copied: Some(source), .. } => files::disk_usage(source).unwrap_or_default(),
        _ => 0,
    };
    while_missing(&hint(record), || missing(record, copied));
}

/// Holds replay for as long as `missing` returns a reason.
pub(super) fn while_missing(hint: &str, missing: impl Fn() -> Option<String>) {
    let mut said = String::new();
    while let Some(missing) = missing() {
        if missing != said {
            report(&missing, hint);
            publish(&missing);
            said = missing;
        }
        (0..SIGNAL_POLLS_PER_DISK_POLL).for_each(|_| redo::pause(SIGNAL_POLL_INTERVAL));
    }
    if !said.is_empty() {
        publish("");
        pgrx::log!("replay has resumed");
    }
}

/// What this server lacks, as a sentence without its full stop.
fn missing(record: &Record, copied: u64) -> Option<String> {
    match record {
        // It lies in the data directory.
        Record::NewTablespace(location) if location.as_os_str().is_empty() => None,
        Record::NewTablespace(location) => unusable(location, own_user()),
        // PostgreSQL removes what is there from an earlier replay, and then there is disk space.
        Record::NewDatabase { directory, .. } if fs::exists(directory).unwrap_or(false) => None,
        Record::NewDatabase { tablespace, .. } => {
            // Even a database whose pages follow in the WAL begins with a few files.
            let needed = copied.max(if recovery::accepts_sessions() { RESERVE } else { 0 });
            make_room(*tablespace, needed);
            missing_disk_space(
                Path::new("."),
                *tablespace,
                needed,
                recovery::is_consistent(),
                files::free_bytes,
            )
        }
    }
}

fn hint(record: &Record) -> String {
    match record {
        Record::NewTablespace(location) => format!(
            "Create the directory on this machine, owned by the user that runs the server: install -d -m 700 -o postgres '{}'. \
             Replay resumes automatically.",
            location.display()
        ),
        Record::NewDatabase { .. } => {
            "Mount the disk, or free space on it. Replay resumes automatically.".to_owned()
        }
    }
}

fn report(missing: &str, hint: &str) {
    failure!("replay waits: {missing}").detail("Until replay resumes, this node does not see the leader's changes and cannot replace the leader.").hint(hint).report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}

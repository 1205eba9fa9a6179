//! Settings that must have a certain value on a member, whatever the configuration files say. A recovery to a point in
//! time needs others, and biha stands aside from it.

use std::ffi::CStr;
use std::fs;
use std::path::Path;

use once_cell::sync::OnceCell;
use pgrx::PgLogLevel;

use super::trial;
use super::{BACKUP_LABEL, RECOVERY_SIGNAL};
use crate::files::{paths, state_files};
use crate::lifecycle::messages::report;
use crate::pg::{control, settings};
use crate::settings::guc;

/// Names, and the values that a member needs. The first five ask for a recovery to a point in time.
const REQUIRED: [(&CStr, &str); 9] = [
    (c"recovery_target", ""),
    (c"recovery_target_lsn", ""),
    (c"recovery_target_name", ""),
    (c"recovery_target_time", ""),
    (c"recovery_target_xid", ""),
    // With another value this node could not follow a new leader.
    (c"recovery_target_timeline", "latest"),
    // Without it nobody could connect to a follower.
    (c"hot_standby", "on"),
    // With "minimal" a server does not start as a standby that has replication slots, and followers could not replay what it
    // writes as a leader.
    (c"wal_level", "replica"),
    // Since version 19. A timeout would keep the last commits of a leader that stops from reaching its successor.
    SHUTDOWN_TIMEOUT,
];

const SHUTDOWN_TIMEOUT: (&CStr, &str) = (c"wal_sender_shutdown_timeout", "-1");
const MAX_SLOTS: &CStr = c"max_replication_slots";
const ADDRESSES: &CStr = c"listen_addresses";

/// How long the operator's recovery_end_command may take, in seconds. Until then the new leader accepts no writes.
const END_COMMAND_TIMEOUT: u32 = 10;

/// Settings that have another value in the configuration files. They are reported when the server starts.
static IGNORED: OnceCell<Vec<&'static CStr>> = OnceCell::new();

/// The list of addresses to which this node's own was added. That is reported, too.
static COMPLETED: OnceCell<String> = OnceCell::new();

/// The file or setting that asks for a recovery to a point in time; `None` if nothing does.
///
/// A recovery target in the configuration files counts only in a restored copy. Elsewhere it may be left over from a
/// restore of long ago. PostgreSQL regards targets only when it starts as a standby. So it ignored this one until the
/// server became a member, each of whose starts is a standby's.
pub fn recovery_target() -> Option<String> {
    if Path::new(RECOVERY_SIGNAL).exists() {
        return Some(RECOVERY_SIGNAL.into());
    }
    let target = differing().find(|(_, required)| required.is_empty()).filter(|_| is_restored_copy());
    target.map(|(name, _)| name.to_string_lossy().into_owned())
}

/// Names of the settings that do not have the value that a member needs, with that value.
fn differing() -> impl Iterator<Item = (&'static CStr, &'static str)> {
    // What is written with the level "logical" has all that "replica" has.
    let differs = |(name, required): &(&CStr, &str)| {
        let is_more = |value: &str| *name == c"wal_level" && value == "logical";
        settings::get(name).is_some_and(|value| value != *required && !is_more(&value))
    };
    REQUIRED.into_iter().filter(differs)
}

/// Is this a base backup of a member that has not been started yet? A backup_label alone does not tell: a rewind and a
/// re-clone leave one as well, but also a note of their result. A new member that bihactl has just copied has one, but
/// its controller has never run.
fn is_restored_copy() -> bool {
    let has_run = |file: control::ControlFile| {
        state_files::load_state(file.system_identifier).map_or(true, |hard| hard.incarnation.0 > 0)
    };
    Path::new(BACKUP_LABEL).exists()
        && !Path::new(paths::REWIND_RESULT).exists()
        && control::read().is_none_or(has_run)
}

/// Gives all settings the values that a member needs. To be called in `_PG_init`.
pub fn put_in_force() {
    let mut ignored: Vec<_> = differing().collect();
    ignored.iter().for_each(|(name, required)| settings::set_at_start(name, required));
    // Unlike the other settings, this one could also be changed by a reload.
    if settings::get(SHUTDOWN_TIMEOUT.0).is_some() {
        settings::set_at_start(SHUTDOWN_TIMEOUT.0, SHUTDOWN_TIMEOUT.1);
    }
    let slots = number_of_slots();
    let limit = settings::get(MAX_SLOTS).and_then(|value| value.parse().ok());
    if limit.is_some_and(|limit: usize| limit < slots) {
        settings::set_at_start(MAX_SLOTS, &slots.to_string());
        ignored.push((MAX_SLOTS, ""));
    }
    // An empty value is fixed too, because a reload would otherwise bring a command without the limits into force.
    let command = settings::get(c"recovery_end_command").filter(|command| !command.is_empty());
    settings::set_at_start(
        c"recovery_end_command",
        &command.map(|command| limited(&command)).unwrap_or_default(),
    );
    if let (Some(list), Some(host)) = (settings::get(ADDRESSES), guc::HOST.get())
        && let Some(completed) = biha_io::own_address::completed(&list, &host.to_string_lossy())
    {
        settings::set_at_start(ADDRESSES, &completed);
        let _ = COMPLETED.set(completed);
    }
    // This fails only if they are set already, and the postmaster calls this once.
    let _ = IGNORED.set(ignored.into_iter().map(|(name, _)| name).collect());
    // All settings have their last values now.
    trial::examine();
}

/// A shell command that runs this one, and fails in an ordinary way if it hangs or does not exist. Otherwise a promotion would wait for
/// it for ever, or end the server: PostgreSQL takes status 127 for a signal (`ExecuteRecoveryCommand` in xlogarchive.c). As all
/// nodes have the same command, nobody would lead.
fn limited(command: &str) -> String {
    let quoted = biha_io::quote::shell_word(command);
    format!("timeout -k 1 {END_COMMAND_TIMEOUT} sh -c {quoted} || exit 1")
}

/// How many replication slots this server has. With a lower limit it does not start.
fn number_of_slots() -> usize {
    let names = fs::read_dir("pg_replslot").into_iter().flatten().flatten().map(|entry| entry.file_name());
    // PostgreSQL removes these when it starts.
    names.filter(|name| !name.as_encoded_bytes().ends_with(b".tmp")).count()
}

/// Warns of settings in the configuration files that are ignored. To be called when the server starts.
pub fn report_ignored() {
    if let Some(addresses) = COMPLETED.get() {
        let text = format!(
            "parameter \"listen_addresses\" omits this node's address: the server listens on \"{addresses}\""
        );
        let hint = "The other nodes connect to this address (biha.host), and could not follow this node without it. Add the \
             address to the list.";
        report(PgLogLevel::WARNING, text, Some(hint));
    }
    for name in IGNORED.get().into_iter().flatten() {
        let name = name.to_string_lossy();
        let hint = if name.starts_with("recovery_target") {
            "Remove it from the configuration files. To restore a copy to a point in time, remove biha from it first: bihactl \
             remove -D DIRECTORY --force."
        } else {
            "Remove it from the configuration files."
        };
        let text = format!("parameter \"{name}\" is ignored: this node is a member of a cluster");
        report(PgLogLevel::WARNING, text, Some(hint));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_command_that_is_not_there_fails_in_an_ordinary_way() {
        let status =
            |command: &str| Command::new("sh").args(["-c", &limited(command)]).status().unwrap().code();
        assert_eq!(status("test 'a b' = \"a b\" # a comment"), Some(0));
        assert_eq!(status("exit 3"), Some(1));
        assert_eq!(status("/nowhere/command 2>/dev/null"), Some(1));
        assert_eq!(status("kill -9 $$"), Some(1));
    }
}

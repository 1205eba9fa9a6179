//! What biha does within a trial start, which is `postgres -C shared_memory_size`. That ends before PostgreSQL makes its
//! sockets, reads pg_hba.conf and takes its memory, so these are checked here.

mod memory;
mod sockets;

use std::env;
use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::Path;
use std::sync::OnceLock;

use biha_core::Diagnostic;
use pgrx::prelude::*;
use rustix::fs::{Access, access};

use crate::files::certificates::CertificateFiles;
use crate::files::rule_lines;
use crate::pg::processes::postmaster;
use crate::pg::report::ToPostgres;
use crate::pg::sessions::client_rules;
use crate::pg::wal::slots;
use crate::pg::{clock, internals, process, settings};
use crate::settings::guc;

/// Environment variable that makes a start a trial, and tells it of the [`Running`] server.
pub const VARIABLE: &str = "BIHA_TRIAL_START";

/// Environment variable that makes a mistake in pg_ident.conf fail the trial.
pub const CHECKS_MAPS: &str = "BIHA_TRIAL_CHECKS_MAPS";

/// Environment variable that says that the running server already differs from what biha was built for. A restart then makes nothing
/// worse, and the switchover away from that server needs one.
pub const ACCEPTS_MISMATCH: &str = "BIHA_TRIAL_ACCEPTS_MISMATCH";

/// File in the trial's data directory that shows that biha has taken part.
pub const PROOF: &str = "biha.trial";

/// The server whose place the one that is tried would take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    /// Process ID of its postmaster.
    pub pid: i32,
    pub port: u16,
    /// Port of its control channel; `None` if the channel is not to be checked.
    pub control_port: Option<u16>,
    /// A logical replication slot that it has.
    pub logical_slot: Option<String>,
}

impl Running {
    /// The variable's value.
    pub fn to_value(&self) -> String {
        let control = self.control_port.map(|port| format!(" control={port}")).unwrap_or_default();
        let slot = self.logical_slot.as_ref().map(|name| format!(" slot={name}")).unwrap_or_default();
        format!("pid={} port={}{control}{slot}", self.pid, self.port)
    }

    fn from_value(value: &str) -> Option<Running> {
        let find = |name| value.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        Some(Running {
            pid: find("pid")?.parse().ok()?,
            port: find("port")?.parse().ok()?,
            control_port: find("control").and_then(|port| port.parse().ok()),
            logical_slot: find("slot").map(str::to_owned),
        })
    }
}

const LOG_LEVEL: &CStr = c"log_min_messages";

static RUNNING: OnceLock<Running> = OnceLock::new();

/// In a trial start, ends the process with an error if the server would not start. Elsewhere it does nothing. To be called
/// in `_PG_init` of a member, once all settings have their last values.
pub fn examine() {
    let Some(running) = env::var(VARIABLE).ok().and_then(|value| Running::from_value(&value)) else { return };
    let running = RUNNING.get_or_init(|| running);
    // If this fails, the trial's result says less.
    let _ = fs::write(PROOF, "");
    // With this option PostgreSQL hides what is less than FATAL, as the lines of pg_hba.conf that it does not understand.
    settings::set_at_start(LOG_LEVEL, "warning");
    // How much memory the server needs is known only when all libraries have asked for theirs.
    postmaster::at_exit(end);
    if let Some(text) = refusal(running) {
        Diagnostic::new(text).report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
    }
    let is_silent = rules_have_passwords();
    let text = if !load_rules(is_silent) {
        let note = if is_silent {
            ". The wrong line is not shown, because the file has a password for LDAP or RADIUS"
        } else {
            ""
        };
        format!("could not load \"{}\"{note}", postmaster::hba_file().display())
    } else if env::var_os(CHECKS_MAPS).is_some() && !client_rules::load_maps() {
        format!("could not load \"{}\"", postmaster::ident_file().display())
    } else {
        return;
    };
    Diagnostic::new(text).report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
}

/// PostgreSQL's messages would quote the rest of a password that contains an unquoted space, so a file with passwords is read silently.
fn rules_have_passwords() -> bool {
    let lines = rule_lines::read(&postmaster::hba_file()).unwrap_or_default();
    let mut texts = lines.iter().map(|line| String::from_utf8_lossy(&line.text).to_lowercase());
    texts.any(|text| text.contains("ldapbindpasswd") || text.contains("radiussecret"))
}

fn load_rules(is_silent: bool) -> bool {
    if is_silent {
        settings::set_at_start(LOG_LEVEL, "fatal");
    }
    let is_valid = client_rules::load();
    settings::set_at_start(LOG_LEVEL, "warning");
    is_valid
}

/// Whether this process is a trial start. Valid after [`examine`].
pub fn is_running() -> bool {
    RUNNING.get().is_some()
}

fn text(name: &CStr) -> String {
    settings::get(name).unwrap_or_default()
}

fn number(name: &CStr) -> u64 {
    text(name).parse().unwrap_or(0)
}

/// What is wrong with the settings.
fn refusal(running: &Running) -> Option<String> {
    if let Some(slot) = running.logical_slot.as_ref().filter(|_| !slots::can_decode()) {
        let level = text(c"wal_level");
        return Some(format!(
            "wal_level is {level}, and there is the logical replication slot \"{slot}\"; set it to logical, or drop the slot"
        ));
    }
    let port = u16::try_from(number(c"port")).unwrap_or(0);
    let addresses = text(c"listen_addresses");
    let refused = |port, own| sockets::refused_addresses(&addresses, port, own);
    refused(port, running.port)
        .or_else(|| refused(guc::control_port(), running.control_port?))
        .or_else(|| sockets::refused_directory(&text(c"unix_socket_directories")))
        .or_else(|| {
            internals::mismatch().filter(|_| env::var_os(ACCEPTS_MISMATCH).is_none()).map(str::to_owned)
        })
        .or_else(refused_socket_group)
        .or_else(missing_log_directory)
        .or_else(missing_log_subdirectory)
        .or_else(|| running.control_port.and_then(|_| unusable_certificate()))
}

/// The server would start, but could not rejoin its cluster.
fn unusable_certificate() -> Option<String> {
    let why = guc::USE_SSL.get().then(|| CertificateFiles::configured().load_valid().err())??;
    Some(format!("biha's certificates cannot be used: {why}"))
}

/// PostgreSQL gives its sockets to this group (`Setup_AF_UNIX` in pqcomm.c). The trial does the same with a file of its own.
fn refused_socket_group() -> Option<String> {
    let group = text(c"unix_socket_group");
    if group.is_empty() || text(c"unix_socket_directories").is_empty() || !Path::new(PROOF).exists() {
        return None;
    }
    let result =
        group.parse().ok().or_else(|| process::group_id(&group)).map(|id| chown(PROOF, None, Some(id)));
    let why = result.map_or(Some("there is no such group".to_owned()), |result| {
        result.err().map(|error| error.to_string())
    })?;
    Some(format!("the server could not give its sockets to group \"{group}\" (unix_socket_group): {why}"))
}

/// PostgreSQL does not make the directories that `log_filename` names.
fn missing_log_subdirectory() -> Option<String> {
    let pattern = text(c"log_filename");
    let (pattern, _) = pattern.rsplit_once('/').filter(|_| text(c"logging_collector") == "on")?;
    let directory = format!("{}/{}", text(c"log_directory"), clock::format_for_log(pattern)?);
    let error = access(&directory, Access::WRITE_OK | Access::EXEC_OK).err()?;
    Some(format!(
        "the server could not write its log in \"{directory}\" (log_filename): {}",
        io::Error::from(error)
    ))
}

/// PostgreSQL makes the directory, but not those above it.
fn missing_log_directory() -> Option<String> {
    let directory = text(c"log_directory");
    let path = Path::new(&directory);
    let place = if path.exists() {
        path
    } else {
        path.parent().filter(|path| *path != Path::new("")).unwrap_or(Path::new("."))
    };
    let error = access(place, Access::WRITE_OK | Access::EXEC_OK)
        .err()
        .filter(|_| text(c"logging_collector") == "on")?;
    Some(format!(
        "the server could not write its log in \"{directory}\" (log_directory): {}",
        io::Error::from(error)
    ))
}

/// Called when the trial ends. The last message of its exit would look like a reason.
#[pg_guard]
unsafe extern "C-unwind" fn end(code: i32, _argument: pg_sys::Datum) {
    let shortage = RUNNING.get().filter(|_| code == 0).and_then(missing_memory);
    if let Some(text) = &shortage {
        Diagnostic::new(text.clone()).report(PgLogLevel::LOG, PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY);
    }
    settings::set_at_start(LOG_LEVEL, "fatal");
    if shortage.is_some() {
        postmaster::exit(1);
    }
}

fn missing_memory(running: &Running) -> Option<String> {
    // The values are in MB, rounded up, and in blocks of 8 kB.
    let needed = number(c"shared_memory_size").saturating_sub(1) << 20;
    let buffers = number(c"shared_buffers") >> 7;
    let maps = procfs::process::Process::new(running.pid).and_then(|server| server.maps());
    let huge_page = (text(c"huge_pages") == "on").then(|| number(c"huge_page_size") << 10);
    let shortage = memory::shortage(needed, huge_page, memory::held(maps.into_iter().flatten()))?;
    let connections = text(c"max_connections");
    Some(format!("{shortage} (shared_buffers is {buffers} MB, and max_connections is {connections})"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_trial_is_told_of_the_running_server() {
        for (control_port, logical_slot) in [(None, None), (Some(5433), Some("mine".to_owned()))] {
            let running = Running { pid: 7, port: 5432, control_port, logical_slot };
            assert_eq!(Running::from_value(&running.to_value()), Some(running));
        }
        assert_eq!(Running::from_value(""), None);
    }
}

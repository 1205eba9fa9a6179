//! Makes sure that a reload applies `pg_biha/server.conf`, whatever others have done to the configuration files.
//!
//! Elections and replication depend on reloads. PostgreSQL applies nothing if any file has a syntax error, names an unknown
//! parameter or cannot be read, and it resets biha's parameters if an include line is lost. In these cases reloads read
//! `pg_biha/fallback.conf` in place of postgresql.conf, which is never edited. The fallback has the operator's last valid settings
//! and includes `server.conf`.
//!
//! Every reload also reads postgresql.auto.conf. That file belongs to the server, so its unusable lines are commented out.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use biha_core::Diagnostic;
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use crate::files::{self, cluster_conf, paths};
use crate::pg::intercept::config_files::{self, Line};
use crate::pg::processes::postmaster;
use crate::pg::report::ToPostgres;

/// The parameters that no other file may override: a voter that still received WAL could lose acknowledged commits.
const RESERVED: [&str; 2] = ["primary_conninfo", "primary_slot_name"];
/// The last parameter of `server.conf`.
const EPOCH: &str = "biha.receiver_epoch";

/// Examines the configuration files, and chooses the file that reloads read. Returns whether another reload is needed.
///
/// Files with an error are bypassed only if a reload `is_needed` for biha's own settings. Until then such a reload changes
/// nothing, and the log and `pg_file_settings` show the error as on any other server.
pub fn update(is_needed: bool) -> bool {
    let is_substituted = config_files::is_substituted();
    let has_repaired = is_needed && repair_auto_conf();
    let mut lines = config_files::parse(&postmaster::config_file(), true);
    let overridden = why_overridden(&lines);
    if !lines.iter().any(|line| line.file.ends_with(paths::NODE_CONF) || is_own(line)) {
        lines.extend(config_files::parse(paths::NODE_CONF.as_ref(), false));
    }
    let error = lines.iter().find_map(Line::describe_error);
    let has_changed = error.is_none() && save(&text(&lines));
    if error.is_some() && !is_needed && !is_substituted {
        return false;
    }
    let Some(problem) = error.or(overridden).filter(|_| Path::new(paths::FALLBACK_CONF).exists()) else {
        let is_restored = config_files::substitute(None);
        if is_restored {
            log!("biha: the configuration files are usable again");
        }
        return is_restored || has_repaired;
    };
    let is_new = config_files::substitute(Some(paths::FALLBACK_CONF.as_ref()));
    // Each reload by the operator is answered, as PostgreSQL does not report the problem any more.
    if is_new || !is_needed {
        warn(
            format!("configuration files are not usable: {problem}"),
            &format!("Reloads read the last valid settings from \"{}\" instead.", paths::FALLBACK_CONF),
            "Correct the files and reload them. Until then this server cannot restart as a member of the cluster.",
        );
    }
    is_new || has_changed || has_repaired
}

/// Saves the settings with which the server has just started.
pub fn save_at_start() {
    let lines = config_files::parse(&postmaster::config_file(), true);
    if lines.iter().all(|line| line.error.is_none()) {
        save(&text(&lines));
    }
}

fn is_own(line: &Line) -> bool {
    line.file.ends_with(paths::SERVER_CONF)
}

/// Why these lines do not put `server.conf` into effect; `None` if they do.
fn why_overridden(lines: &[Line]) -> Option<String> {
    let Some(own) = lines.iter().rposition(|line| is_own(line) && line.name == EPOCH) else {
        return Some(format!(
            "\"{}\" must include \"{}\", and that file \"{}\"",
            postmaster::config_file().display(),
            paths::NODE_CONF,
            paths::SERVER_CONF
        ));
    };
    let later = lines[own..].iter().find(|line| RESERVED.contains(&line.name.as_str()))?;
    Some(format!("file \"{}\" line {} sets \"{}\"", later.file.display(), later.number, later.name))
}

/// The fallback for these lines. PostgreSQL uses the last value of each parameter.
fn text(lines: &[Line]) -> Vec<u8> {
    let mut text = b"# Written by biha; changes are lost.\n".to_vec();
    for line in lines.iter().filter(|line| !is_own(line)) {
        if !line.file.ends_with(paths::CLUSTER_CONF) {
            text.extend(line.text());
        } else if line.name == cluster_conf::VERSION {
            // That file changes with the node's role, so it is included and not copied.
            text.extend(format!("include_if_exists '../{}'\n", paths::CLUSTER_CONF).bytes());
        }
    }
    text.extend(b"include 'server.conf'\n");
    text
}

/// Replaces the fallback, and returns whether it has changed. No start reads the file, so it need not be durable.
fn save(text: &[u8]) -> bool {
    if fs::read(paths::FALLBACK_CONF).is_ok_and(|saved| saved == text) {
        return false;
    }
    let new = files::with_suffix(paths::FALLBACK_CONF.as_ref(), ".tmp");
    let saved = (OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new))
        .and_then(|mut file| file.write_all(text))
        .and_then(|()| fs::rename(&new, paths::FALLBACK_CONF));
    saved.inspect_err(|error| log!("could not write file \"{}\": {error}", paths::FALLBACK_CONF)).is_ok()
}

/// Comments out the lines of postgresql.auto.conf that keep `server.conf` from taking effect. Returns whether there were any.
fn repair_auto_conf() -> bool {
    let lines = config_files::parse(paths::AUTO_CONF.as_ref(), false);
    let is_unusable = |line: &&Line| line.error.is_some() || RESERVED.contains(&line.name.as_str());
    let unusable = lines.iter().filter(|line| line.file.ends_with(paths::AUTO_CONF)).filter(is_unusable);
    let numbers: Vec<usize> = unusable.map(|line| line.number).collect();
    if numbers.is_empty() {
        return false;
    }
    let repaired = comment_out(paths::AUTO_CONF.as_ref(), &numbers);
    let text = match &repaired {
        Ok(()) => format!("commented out lines {numbers:?} of file \"{}\"", paths::AUTO_CONF),
        Err(error) => {
            format!("could not comment out lines {numbers:?} of file \"{}\": {error}", paths::AUTO_CONF)
        }
    };
    let detail = "These lines contain errors or set parameters that biha manages. They prevent elections and replication.";
    warn(text, detail, "Change this file only with ALTER SYSTEM.");
    repaired.is_ok()
}

fn comment_out(file: &Path, numbers: &[usize]) -> io::Result<()> {
    let mut text = Vec::new();
    for (index, line) in fs::read(file)?.split_inclusive(|byte| *byte == b'\n').enumerate() {
        if numbers.contains(&(index + 1)) {
            text.extend(b"# disabled by biha: ");
        }
        text.extend(line);
    }
    let mode = fs::metadata(file)?.permissions();
    biha_io::durable_write(file, &text)?;
    fs::set_permissions(file, mode)
}

fn warn(text: String, detail: &str, hint: &str) {
    Diagnostic::new(text)
        .detail(detail)
        .hint(hint)
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
}

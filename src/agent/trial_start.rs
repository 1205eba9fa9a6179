//! Whether this server would start again now, with its present files, settings and machine. A restart in place uses those,
//! and a server that does not start stays down.
//!
//! A trial start answers that: PostgreSQL itself goes as far as it can without becoming a server
//! (`postgres -C shared_memory_size`). It reads all settings, checks the control file and the data directory's rights, loads
//! the libraries and the certificates. It does that in a [`TrialStage`], as the data directory is locked. What PostgreSQL would
//! do only later, biha checks within the trial ([`trial`](crate::lifecycle::trial)).

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use biha_core::Diagnostic;
use biha_io::trial_stage::TrialStage;
use pgrx::GucFlags;

use crate::agent::slots::kept_logical;
use crate::files::paths;
use crate::lifecycle::trial::{ACCEPTS_MISMATCH, CHECKS_MAPS, PROOF, Running, VARIABLE};
use crate::pg::processes::{exec, postmaster, wait};
use crate::pg::shown_setting::Shown;
use crate::pg::{internals, settings};
use crate::settings::client_rules::RuleFile;
use crate::settings::{guc, programs};

/// How long a trial start may take. Clients can write meanwhile.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);
const DATA_DIRECTORY: &str = "data_directory";

/// Defines the setting that makes a trial start each time that it is shown. To be called in `_PG_init`.
pub fn register() {
    programs::define_marker(c"biha.start_error");
    // SHOW ALL must not start a program.
    StartErrors::define(
        c"biha.start_errors",
        c"Shows why this server would not start again with its present files.",
        c"Empty if it would.",
        GucFlags::NO_SHOW_ALL | GucFlags::SUPERUSER_ONLY,
    );
}

struct StartErrors;

impl Shown for StartErrors {
    fn value() -> String {
        let is_requested = programs::is_requested("biha.start_errors", "biha.check_start()");
        // A server that is no member has nobody who would restart it in place.
        if !is_requested || guc::ID.get() == 0 {
            String::new()
        } else {
            check().err().map(String::from).unwrap_or_default()
        }
    }
}

/// Why a trial start has not succeeded.
enum Failure {
    /// The server would not start.
    Proven(String),
    /// The trial could not be made, or has not ended in time.
    Unknown(String),
}

impl Failure {
    fn into_diagnostic(self) -> Diagnostic {
        let (Failure::Proven(text) | Failure::Unknown(text)) = self;
        text.into()
    }
}

/// Fails with the reason unless the server would start again.
pub fn check() -> Result<(), Diagnostic> {
    try_start(None, &[]).map_err(Failure::into_diagnostic)
}

/// Whether the server would start again, or why that is unknown.
pub fn would_start() -> Result<bool, Diagnostic> {
    match try_start(None, &[]) {
        Err(Failure::Unknown(reason)) => Err(reason.into()),
        result => Ok(result.is_ok()),
    }
}

/// As [`check`], if the configuration files were replaced by one file with this text. postgresql.auto.conf is read as usual.
/// `rules` name the files that replace pg_hba.conf and pg_ident.conf.
pub fn check_with(configuration: &[u8], rules: &[(RuleFile, &Path)]) -> Result<(), Diagnostic> {
    try_start(Some(configuration), rules).map_err(Failure::into_diagnostic)
}

fn try_start(configuration: Option<&[u8]>, rules: &[(RuleFile, &Path)]) -> Result<(), Failure> {
    let data = postmaster::data_directory();
    // A file system in memory makes no trial wait for a busy disk.
    let places = ["/dev/shm".into(), env::temp_dir(), data.join(paths::DIR)];
    let stage = TrialStage::mirroring(&data, &places).map_err(could_not)?;
    if let Some(text) = configuration {
        fs::write(stage.configuration(), text).map_err(could_not)?;
    }
    let next = go_through(&stage, rules, DATA_DIRECTORY)?;
    let real = |path: &Path| fs::canonicalize(path).ok();
    if real(next.trim_end_matches('\n').as_ref()) != real(&data) {
        return Err(Failure::Proven(format!(
            "the server would start with data directory \"{}\" in its present files",
            next.trim()
        )));
    }
    // This setting is computed only after the libraries were loaded.
    go_through(&stage, rules, "shared_memory_size")?;
    if stage.data().join(PROOF).exists() {
        return Ok(());
    }
    // biha is of an older version, or is not loaded: then the server would follow nobody.
    let libraries = go_through(&stage, rules, "shared_preload_libraries")?;
    match libraries.contains("biha") {
        true => Ok(()),
        false => Err(Failure::Proven(format!(
            "the server would start without biha, as shared_preload_libraries is \"{}\" in its present files",
            libraries.trim()
        ))),
    }
}

/// Makes a start that ends when it can show this setting. Returns the value. The data directory is looked up without the
/// stage, which needs no lock.
fn go_through(stage: &TrialStage, rules: &[(RuleFile, &Path)], setting: &str) -> Result<String, Failure> {
    let mut child = command(stage, rules, setting)
        .and_then(|mut c| exec::OwnedChild::start(&mut c))
        .map_err(could_not)?;
    if !wait::until(TRIAL_TIMEOUT, || !child.is_running()) {
        return Err(Failure::Unknown(format!(
            "a trial start of the server has not ended after {} s",
            TRIAL_TIMEOUT.as_secs()
        )));
    }
    let text = |file| fs::read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if child.0.wait().map_err(could_not)?.success() {
        return text(stage.value()).map_err(could_not);
    }
    let data = postmaster::data_directory();
    let said = text(stage.messages()).map_err(could_not)?;
    let said = said.replace(&*stage.data().to_string_lossy(), &data.to_string_lossy());
    if stage.configuration().exists() {
        let said = said.replace(&*stage.configuration().to_string_lossy(), paths::CLUSTER_CONF);
        return Err(Failure::Proven(format!("the server would not start: {}", sentences(&said))));
    }
    Err(Failure::Proven(format!("the server would not start with its present files: {}", sentences(&said))))
}

fn could_not(error: io::Error) -> Failure {
    Failure::Unknown(format!("could not check whether the server would start again: {error}"))
}

fn command(stage: &TrialStage, rules: &[(RuleFile, &Path)], shown: &str) -> io::Result<Command> {
    let line = fs::read(format!("/proc/{}/cmdline", postmaster::pid()))?;
    let mut command = Command::new(postmaster::executable());
    let arguments = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0).skip(1);
    command.args(arguments.map(|argument| OsString::from_vec(argument.to_vec())));
    let names = |setting: &str| {
        let line = String::from_utf8_lossy(&line).replace('-', "_");
        line.contains(&format!("{setting}="))
    };
    // Of several -D, and of several values of a setting, PostgreSQL uses the last. These replace relative paths, which would
    // be looked for in the data directory. Where -D does not lead to postgresql.conf, it is the data directory.
    let file = postmaster::config_file();
    let directory = file.parent().filter(|_| !names("config_file"));
    command.arg("-D").arg(directory.unwrap_or(&postmaster::data_directory()));
    let replacement = Some(stage.configuration()).filter(|file| file.exists());
    set(&mut command, "config_file", replacement.as_ref().unwrap_or(&file));
    for (setting, path) in [("hba_file", postmaster::hba_file()), ("ident_file", postmaster::ident_file())] {
        if names(setting) {
            set(&mut command, setting, &path);
        }
    }
    for (file, path) in rules {
        match file {
            RuleFile::Hba => set(&mut command, "hba_file", path),
            RuleFile::Ident => set(command.env(CHECKS_MAPS, "1"), "ident_file", path),
        }
    }
    if shown != DATA_DIRECTORY {
        set(&mut command, DATA_DIRECTORY, &stage.data());
    }
    // The messages are for whoever has asked, and not for the server's log.
    for setting in ["log_destination=stderr", "log_min_messages=warning", "log_line_prefix="] {
        command.args(["-c", setting]);
    }
    command.args(["-C", shown]);
    let running = Running {
        pid: postmaster::pid(),
        port: settings::get(c"port").and_then(|port| port.parse().ok()).unwrap_or(0),
        control_port: Some(guc::control_port()),
        logical_slot: kept_logical::that_stays(),
    };
    command.env(VARIABLE, running.to_value()).env_remove("NOTIFY_SOCKET").env_remove("PG_GRANDPARENT_PID");
    command.envs(internals::mismatch().map(|_| (ACCEPTS_MISMATCH, "1")));
    command.stdin(Stdio::null()).stdout(File::create(stage.value())?).stderr(File::create(stage.messages())?);
    Ok(command)
}

fn set(command: &mut Command, setting: &str, path: &Path) {
    let mut value = OsString::from(format!("{setting}="));
    value.push(path);
    command.arg("-c").arg(value);
}

/// Messages of a server as one line, without their severities, which PostgreSQL translates.
fn sentences(messages: &str) -> String {
    let lines = messages.lines().map(|line| {
        let severity = line.split_once(":  ").filter(|(word, _)| !word.contains(' '));
        severity.map_or(line, |(_, text)| text).trim()
    });
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_become_one_line() {
        let said = "LOG:  invalid value for parameter \"port\": \"x\"\nFATAL:  configuration file \"a: b\" contains errors\n\n";
        assert_eq!(
            sentences(said),
            "invalid value for parameter \"port\": \"x\"; configuration file \"a: b\" contains errors"
        );
        assert_eq!(sentences("could not load: no  such file\n"), "could not load: no  such file");
    }
}

//! Asks PostgreSQL's own program whether the server would start now, while the real server may be running.

use std::collections::BTreeMap;
use std::fs::{self};
use std::path::Path;

use anyhow::{Error, Result};
use biha_io::trial_stage::TrialStage;
use biha_pgdata::paths;

use crate::checks::configuration::{BYTE_ORDER_MARK, has_byte_order_mark, place};
use crate::conf::{BihaConf, Source};
use crate::host::datadir;
use crate::host::tools::{Failed, Show, run};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::settings::{NAMES, ServerSettings};
use crate::{files, interrupt};

/// The environment variable by which the extension recognizes a trial start.
const TRIAL_START: &str = "BIHA_TRIAL_START";
/// The settings that name files which a trial start reads.
const FILE_SETTINGS: [&str; 6] =
    ["hba_file", "ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file", "ssl_dh_params_file"];

/// The settings with which the server would start now. If it would not start, the error has PostgreSQL's own
/// messages and names the lines to correct.
pub fn next_settings(server: &LocalServer) -> Result<ServerSettings> {
    let sources = server.sources();
    let mut values = BTreeMap::new();
    for name in NAMES {
        let value = server.setting(name).map_err(|error| {
            let marked = has_byte_order_mark(&server.config_file);
            let hint =
                if marked { BYTE_ORDER_MARK } else { "Correct them, and repeat this. Nothing was changed." };
            would_not_start(error, "with its configuration files as they are now", &sources, hint)
        })?;
        values.insert(name.to_owned(), value);
    }
    Ok(ServerSettings { values, sources })
}

/// PostgreSQL's messages about what keeps a stopped member from starting, with file and line where they are known. `None` if a trial
/// start succeeds.
pub fn start_errors(server: &LocalServer) -> Option<String> {
    start_errors_with(server, &[])
}

/// [`start_errors`] with further settings, each as `name=value`.
pub fn start_errors_with(server: &LocalServer, overrides: &[String]) -> Option<String> {
    start_errors_on(server, &server.pgdata, overrides)
}

/// [`start_errors_with`] for the database in another directory, which has the version of the server's programs.
pub fn start_errors_on(server: &LocalServer, database: &Path, overrides: &[String]) -> Option<String> {
    let sources = server.sources();
    let trial = || {
        let values = FILE_SETTINGS.iter().map(|name| Ok(((*name).to_owned(), server.setting(name)?)));
        let settings = ServerSettings { values: values.collect::<Result<_>>()?, sources: Vec::new() };
        load_libraries(server, database, &settings, &server.setting("shared_preload_libraries")?, overrides)
    };
    let error = trial().err()?;
    Some(mistakes(&format!("{:#}", error.root_cause()), &sources)).filter(|text| !text.is_empty())
}

/// A refusal with PostgreSQL's own messages, unless bihactl was interrupted.
fn would_not_start(error: Error, with: &str, sources: &[Source], hint: &str) -> Error {
    if interrupt::requested() {
        return error;
    }
    let text = mistakes(&format!("{:#}", error.root_cause()), sources);
    refused(format!("PostgreSQL would not start {with}:\n{text}")).hint(hint.to_string())
}

/// The complaints of `postgres -C`, without time and process id. PostgreSQL does not say where a setting is made,
/// so the place of each setting that a message names is added.
fn mistakes(said: &str, sources: &[Source]) -> String {
    // The first line only says that the program has failed.
    // Nor is the value that it was to show a complaint.
    let complaints = |line: &&str| !line.trim().is_empty() && line.trim().parse::<u64>().is_err();
    let lines = said.lines().skip(1).filter(complaints).map(|line| {
        let starts = ["LOG:  ", "FATAL:  ", "DETAIL:  ", "HINT:  "].iter().filter_map(|word| line.find(word));
        let line = &line[starts.min().unwrap_or(0)..];
        let source = |name: &str| sources.iter().rfind(|source| source.name.eq_ignore_ascii_case(name));
        let mut places: Vec<String> = possible_names(line).filter_map(source).map(place).collect();
        places.dedup();
        if places.is_empty() { line.to_owned() } else { format!("{line} ({})", places.join("; ")) }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// The words of a message that may be names of settings, in any language. A name such as `port` counts only in quotes.
fn possible_names(message: &str) -> impl Iterator<Item = &str> {
    let words = message.split(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c));
    let words = words.map(|word| word.trim_end_matches('.'));
    words.filter(|word| word.contains('_') || message.contains(&format!("\"{word}\"")))
}

/// Makes PostgreSQL load the libraries that the server is going to have, biha first, and its certificates, as at a
/// start. The data directory of a running server is locked, so this happens in a copy that has only the files that
/// are read until then. biha itself checks what comes later: pg_hba.conf, addresses and memory.
pub fn try_start(server: &LocalServer, now: &ServerSettings, conf: &BihaConf) -> Result<()> {
    let libraries = conf.get("shared_preload_libraries").unwrap_or_default();
    // The port of a copy's files may be in use by the original.
    let port = conf.get("port").map(|port| format!("port={port}"));
    load_libraries(server, &server.pgdata, now, libraries, port.as_slice()).map_err(|error| {
        if !error.is::<Failed>() {
            return error;
        }
        let with = format!("with shared_preload_libraries = '{libraries}' and its other settings");
        let hint = "Install or remove what the error names, and repeat this. Nothing was changed.";
        would_not_start(error, &with, &now.sources, hint)
    })
}

fn load_libraries(
    server: &LocalServer,
    database: &Path,
    now: &ServerSettings,
    libraries: &str,
    overrides: &[String],
) -> Result<()> {
    let stage = TrialStage::make(database, &[std::env::temp_dir()], |stage| {
        for (source, file) in [(database, "PG_VERSION"), (&server.pgdata, paths::AUTO_CONF)] {
            if let Some(content) = files::read(&source.join(file)).map_err(std::io::Error::other)? {
                fs::write(stage.join(file), content)?;
            }
        }
        // The library makes its checks only on a member, which it recognizes by this file.
        fs::create_dir(stage.join(paths::DIR))?;
        fs::write(stage.join(paths::CONF), "")
    })?;
    let mut settings = vec![
        "biha.id=1".to_owned(),
        format!("config_file={}", server.config_file.display()),
        format!("data_directory={}", stage.data().display()),
        format!("shared_preload_libraries={libraries}"),
    ];
    // Relative paths count from the real data directory.
    for name in FILE_SETTINGS {
        if !now.get(name).is_empty() {
            settings.push(format!("{name}={}", server.pgdata.join(now.get(name)).display()));
        }
    }
    let mut command = server.tools.command("postgres");
    command.arg("-D").arg(stage.data());
    command.args(settings.iter().chain(overrides).flat_map(|setting| ["-c", setting]));
    // This setting is computed only after the libraries were loaded.
    command.args(["-C", "shared_memory_size"]);
    // The server whose memory and port are free for the next one.
    let running = datadir::running(&server.pgdata)?;
    let (pid, port) = running.map_or((0, 0), |running| (running.pid, running.port));
    command.env(TRIAL_START, format!("pid={pid} port={port}"));
    run(&mut command, Show::Failure).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_is_shown_with_its_place() {
        let source = |line| Source { name: "work_mem".into(), value: "x".into(), file: "/c".into(), line };
        let said = "postgres failed (exit status: 1)\n143\n2026-12-17 20:41:09.332 UTC [199] LOG:  invalid value for parameter \"work_mem\": \"x\"\n\nFATAL:  no";
        assert_eq!(
            mistakes(said, &[source(1), source(9)]),
            "LOG:  invalid value for parameter \"work_mem\": \"x\" (\"/c\", line 9)\nFATAL:  no"
        );
    }

    #[test]
    fn each_setting_that_a_message_names_is_located() {
        let names = ["port", "min_wal_size", "log_directory", "recovery_target_name", "recovery_target_xid"];
        let source = |(line, name): (usize, &str)| Source {
            name: name.into(),
            value: "x".into(),
            file: "/c".into(),
            line,
        };
        let sources: Vec<Source> = (1..).zip(names).map(source).collect();
        for (message, places) in [
            ("\"min_wal_size\" must be at least twice \"wal_segment_size\"", " (\"/c\", line 2)"),
            ("could not write its log in \"/x\" (log_directory)", " (\"/c\", line 3)"),
            (
                "one of recovery_target, recovery_target_name, recovery_target_xid.",
                " (\"/c\", line 4; \"/c\", line 5)",
            ),
            ("the port is in use", ""),
        ] {
            assert_eq!(mistakes(&format!("failed\n{message}"), &sources), format!("{message}{places}"));
        }
    }
}

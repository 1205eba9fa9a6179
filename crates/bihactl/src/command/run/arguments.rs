//! Which of the server's options `bihactl run` accepts.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::environment::Environment;
use crate::local_server::arguments::Arguments;
use crate::outcome::{Advice, failed};
use crate::ui;

/// With these options `postgres` prints something, and needs no data directory.
const QUESTIONS: [&str; 5] = ["-?", "--help", "--describe-config", "-V", "--version"];

/// The option with which the words ask `postgres` for information, and not for a server.
pub fn question(words: &[String]) -> Option<&String> {
    words.iter().find(|word| QUESTIONS.contains(&word.as_str()))
}

/// Reads the words, and refuses options with which the server would not be this node.
pub fn read(words: &[String], environment: &Environment) -> Result<Arguments> {
    let mut arguments = Arguments::parse(words)?;
    check_identity(&mut arguments, &environment.pgdata, environment.own().port)?;
    // Single-user mode would record this level in the control file, and the server could never start as a standby again.
    if arguments.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("minimal")) {
        ui::note("wal_level is replica, and not minimal: every node starts as a standby");
        arguments.set("wal_level", "replica");
    }
    for name in ["config_file", "hba_file"] {
        let Some(file) = arguments.path(name)? else { continue };
        // A file in the data directory may not have been created yet.
        if !file.starts_with(&environment.pgdata)
            && let Err(error) = biha_io::read_user_file(&file)
        {
            return Err(failed(format!("could not read {name} \"{}\": {error}", file.display())).hint(
                format!("Mount the file there, readable by user {}.", rustix::process::geteuid().as_raw()),
            ));
        }
    }
    Ok(arguments)
}

/// Removes the settings that the environment or biha determine. They may only repeat what is true anyway.
fn check_identity(arguments: &mut Arguments, pgdata: &Path, port: u16) -> Result<()> {
    let is_pgdata = |path: &Path| {
        path == pgdata || fs::canonicalize(path).is_ok_and(|real| fs::canonicalize(pgdata).ok() == Some(real))
    };
    if let Some(value) = arguments.take("port").filter(|value| value.trim().parse() != Ok(port)) {
        return Err(failed(format!(
            "port {value} is not allowed on the command line: this node has port {port}"
        ))
        .hint(format!(
            "Give the port in \
                 BIHA_NODES, as in db1:{value}, or set PGPORT."
        )));
    }
    if let Some(value) = arguments.take("data_directory").filter(|value| !is_pgdata(value.as_ref())) {
        return Err(failed(format!("data directory \"{value}\" is not allowed on the command line"))
            .hint("Set PGDATA instead."));
    }
    for name in ["biha.id", "biha.port", "biha.host"] {
        if arguments.get(name).is_some() {
            return Err(failed(format!("{name} is not allowed on the command line"))
                .hint("BIHA_NODES and BIHA_NODE_ID determine it."));
        }
    }
    for name in ["primary_conninfo", "primary_slot_name"] {
        if arguments.take(name).is_some_and(|value| !value.is_empty()) {
            return Err(failed(format!("{name} is not allowed on the command line"))
                .hint("Remove it: biha sets it for each leader."));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Result<String> {
        let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
        let mut arguments = Arguments::parse(&words)?;
        check_identity(&mut arguments, "/d".as_ref(), 5432)?;
        Ok(arguments.words().join(" "))
    }

    #[test]
    fn every_spelling_of_a_setting_is_recognized() {
        for given in ["-c hba_file=a=b", "-chba_file=a=b", "--hba-file=a=b", "--HBA_File=x -c hba_file=a=b"] {
            assert_eq!(read(given).expect("allowed"), "-c hba_file=a=b", "{given}");
        }
        assert_eq!(
            read("-Fic a=b -d2 -k /s").expect("allowed"),
            "-F -i -c a=b -d 2 -c unix_socket_directories=/s"
        );
        assert_eq!(read("-N -cport=1").expect("a value is no option"), "-N -cport=1");
    }

    #[test]
    fn the_server_stays_this_node() {
        assert_eq!(read("-p 5432 -D /d/ --primary-conninfo=").expect("they change nothing"), "");
        for given in [
            "-c port=1",
            "--port=1",
            "-p 1",
            "-Fp1",
            "-D/e",
            "-c",
            "-c a",
            "--biha.id=2",
            "-b",
            "-C port",
            "--single",
            "-c primary_slot_name=s",
            "work_mem=1MB",
        ] {
            assert!(read(given).is_err(), "{given}");
        }
    }
}

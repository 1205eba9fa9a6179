//! The server's options among the arguments of `bihactl run`, read as `postgres` reads them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::environment::Environment;
use crate::ui;

/// The option letters of `postgres` that take a value (`PostmasterMain` in postmaster.c).
const WITH_VALUE: &str = "BCDNSWcdfhkprt-";
/// With these options `postgres` prints something, and needs no data directory.
const QUESTIONS: [&str; 5] = ["-?", "--help", "--describe-config", "-V", "--version"];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Argument {
    /// The name is in lower case, with underscores.
    Setting { name: String, value: String },
    /// An option that biha has no interest in.
    Other { letter: char, value: Option<String> },
}

/// The server's options, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Arguments(Vec<Argument>);

/// The option with which the words ask `postgres` for information, and not for a server.
pub fn question(words: &[String]) -> Option<&String> {
    words.iter().find(|word| QUESTIONS.contains(&word.as_str()))
}

impl Arguments {
    /// Reads the words, and refuses options with which the server would not be this node.
    pub(super) fn read(words: &[String], environment: &Environment) -> Result<Arguments> {
        let mut arguments = Arguments::parse(words)?;
        arguments.check_identity(&environment.pgdata, environment.own().port)?;
        // Single-user mode would record this level in the control file, and the server could never start as a standby again.
        if arguments.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("minimal")) {
            ui::note("wal_level is replica, and not minimal: every node starts as a standby");
            arguments.set("wal_level", "replica");
        }
        for name in ["config_file", "hba_file"] {
            let Some(file) = arguments.path(name)? else { continue };
            // A file in the data directory may not have been created yet.
            if !file.starts_with(&environment.pgdata)
                && let Err(error) = fs::read(&file)
            {
                bail!(
                    "could not read {name} \"{}\": {error}\nHINT:  Mount the file there, readable by user {}.",
                    file.display(),
                    rustix::process::geteuid().as_raw()
                );
            }
        }
        Ok(arguments)
    }

    /// Reads the words as `postgres` does.
    pub fn parse(words: &[String]) -> Result<Arguments> {
        let mut arguments = Arguments::default();
        let mut words = words.iter().filter(|word| *word != "--");
        while let Some(word) = words.next() {
            let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) else {
                bail!(
                    "\"{word}\" is not an option of the server\nHINT:  A setting is given as -c NAME=VALUE."
                )
            };
            for (at, letter) in letters.char_indices() {
                if !WITH_VALUE.contains(letter) {
                    arguments.push(letter, None)?;
                    continue;
                }
                let value = match &letters[at + 1..] {
                    "" => words.next().with_context(|| format!("-{letter} must be followed by a value"))?,
                    joined => joined,
                };
                arguments.push(letter, Some(value))?;
                break;
            }
        }
        Ok(arguments)
    }

    fn push(&mut self, letter: char, value: Option<&str>) -> Result<()> {
        match (letter, value) {
            ('D', Some(value)) => self.set("data_directory", value),
            ('h', Some(value)) => self.set("listen_addresses", value),
            ('k', Some(value)) => self.set("unix_socket_directories", value),
            ('p', Some(value)) => self.set("port", value),
            ('c' | '-', Some(text)) => match text.split_once('=') {
                Some((name, value)) => self.set(&name.replace('-', "_").to_ascii_lowercase(), value),
                None if letter == 'c' => bail!("-c must be followed by NAME=VALUE, not \"{text}\""),
                None => bail!(
                    "--{text} is not allowed with \"bihactl run\"\nHINT:  A setting is given as --NAME=VALUE."
                ),
            },
            // biha is inactive in binary upgrade mode.
            ('b' | 'C', _) => {
                bail!("-{letter} is not allowed with \"bihactl run\": the server would not run as a node")
            }
            (letter, value) => self.0.push(Argument::Other { letter, value: value.map(str::to_owned) }),
        }
        Ok(())
    }

    /// Removes the settings that the environment or biha determine. They may only repeat what is true anyway.
    fn check_identity(&mut self, pgdata: &Path, port: u16) -> Result<()> {
        let is_pgdata = |path: &Path| {
            path == pgdata
                || fs::canonicalize(path).is_ok_and(|real| fs::canonicalize(pgdata).ok() == Some(real))
        };
        if let Some(value) = self.take("port").filter(|value| value.trim().parse() != Ok(port)) {
            bail!(
                "port {value} is not allowed on the command line: this node has port {port}\nHINT:  Give the port in \
                 BIHA_NODES, as in db1:{value}, or set PGPORT."
            );
        }
        if let Some(value) = self.take("data_directory").filter(|value| !is_pgdata(value.as_ref())) {
            bail!(
                "data directory \"{value}\" is not allowed on the command line\nHINT:  Set PGDATA instead."
            );
        }
        for name in ["biha.id", "biha.port", "biha.host"] {
            if self.get(name).is_some() {
                bail!(
                    "{name} is not allowed on the command line\nHINT:  BIHA_NODES and BIHA_NODE_ID determine it."
                );
            }
        }
        for name in ["primary_conninfo", "primary_slot_name"] {
            if self.take(name).is_some_and(|value| !value.is_empty()) {
                bail!(
                    "{name} is not allowed on the command line\nHINT:  Remove it: biha sets it for each leader."
                );
            }
        }
        Ok(())
    }

    /// The value of a setting. The last one counts.
    pub fn get(&self, wanted: &str) -> Option<&str> {
        self.0.iter().rev().find_map(|argument| match argument {
            Argument::Setting { name, value } if name == wanted => Some(value.as_str()),
            _ => None,
        })
    }

    /// The names and values of all settings.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|argument| match argument {
            Argument::Setting { name, value } => Some((name.as_str(), value.as_str())),
            Argument::Other { .. } => None,
        })
    }

    /// The value of a setting as an absolute path.
    pub fn path(&self, name: &str) -> Result<Option<PathBuf>> {
        let absolute = self.get(name).map(std::path::absolute).transpose();
        absolute.with_context(|| format!("{name} is not a path"))
    }

    /// Removes a setting, and returns its value.
    pub fn take(&mut self, wanted: &str) -> Option<String> {
        let value = self.get(wanted)?.to_owned();
        self.0.retain(|argument| !matches!(argument, Argument::Setting { name, .. } if name == wanted));
        Some(value)
    }

    /// Gives a setting this value, in place of any other.
    pub fn set(&mut self, name: &str, value: &str) {
        self.take(name);
        self.0.push(Argument::Setting { name: name.to_owned(), value: value.to_owned() });
    }

    /// The options as words for `postgres`.
    pub fn words(&self) -> Vec<String> {
        let words = self.0.iter().flat_map(|argument| match argument {
            Argument::Setting { name, value } => [Some("-c".to_owned()), Some(format!("{name}={value}"))],
            Argument::Other { letter, value } => [Some(format!("-{letter}")), value.clone()],
        });
        words.flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Result<String> {
        let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
        let mut arguments = Arguments::parse(&words)?;
        arguments.check_identity("/d".as_ref(), 5432)?;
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

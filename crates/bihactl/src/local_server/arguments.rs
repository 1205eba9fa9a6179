//! The options on a server's command line, read as `postgres` reads them.

use std::path::PathBuf;

use crate::outcome::{Advice, failed};
use anyhow::{Context, Result, bail};

/// The option letters of `postgres` that take a value (`PostmasterMain` in postmaster.c).
const WITH_VALUE: &str = "BCDNSWcdfhkprt-";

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

impl Arguments {
    /// Reads the words as `postgres` does.
    pub fn parse(words: &[String]) -> Result<Arguments> {
        let mut arguments = Arguments::default();
        let mut words = words.iter().filter(|word| *word != "--");
        while let Some(word) = words.next() {
            let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) else {
                return Err(failed(format!("\"{word}\" is not an option of the server"))
                    .hint("A setting is given as -c NAME=VALUE."));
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
                None => {
                    return Err(failed(format!("--{text} is not allowed with \"bihactl run\""))
                        .hint("A setting is given as --NAME=VALUE."));
                }
            },
            // biha is inactive in binary upgrade mode.
            ('b' | 'C', _) => {
                bail!("-{letter} is not allowed with \"bihactl run\": the server would not run as a node")
            }
            (letter, value) => self.0.push(Argument::Other { letter, value: value.map(str::to_owned) }),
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

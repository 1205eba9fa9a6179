//! Builds every command line that bihactl shows to the operator, so that it works as typed and reaches the right server.
//!
//! A command line ends its line of the message, because punctuation after a value would be copied along.

mod same_command;
mod target;
mod word;

use std::fmt;

use serde::{Serialize, Serializer};

pub use self::same_command::same_command;
pub use self::target::{Connection, Target, begin, takes_connection, with_options, with_route};
pub use self::word::{
    Placeholder, Word, escaped_for_double_quotes, is_literal_in_double_quotes, join, quoted,
};

const BIHACTL: &str = "bihactl";

/// A command line, which is displayed and serialized as text for a POSIX shell.
#[derive(Clone, Debug)]
#[must_use]
pub struct CommandLine {
    program: Word,
    arguments: Vec<Word>,
    /// Whether the target of the running invocation is still to be appended.
    lacks_target: bool,
}

/// A command of bihactl, such as "restart --rolling". It has the target of the running invocation, unless it is given another.
pub fn bihactl(words: &'static str) -> CommandLine {
    CommandLine { lacks_target: true, ..program(BIHACTL) }.words(words)
}

/// A command that makes the first node of a cluster in this directory, such as "init --convert" or "clone".
pub fn first_node(words: &'static str, pgdata: impl Into<Word>) -> CommandLine {
    bihactl(words).on(pgdata).option("--host", Placeholder::Host)
}

/// The command that adds a node in this directory.
pub fn add_node(pgdata: impl Into<Word>) -> CommandLine {
    let node = bihactl("add").on(pgdata).option("-I", Placeholder::Id).option("--host", Placeholder::Host);
    node.option("--magic-string", Placeholder::MagicString)
}

/// A program by its name or path, without a target.
pub fn program(program: impl Into<Word>) -> CommandLine {
    CommandLine { program: program.into(), arguments: Vec::new(), lacks_target: false }
}

/// A client program of PostgreSQL, such as psql or vacuumdb, that connects to this server.
pub fn client(name: impl Into<Word>, host: impl Into<Word>, port: impl Into<Word>) -> CommandLine {
    program(name).option("-h", host).option("-p", port)
}

/// Applies an action, such as "start", to a unit of systemd.
pub fn systemctl(action: &'static str, unit: &str) -> CommandLine {
    program("sudo").words("systemctl").words(action).arg(unit)
}

impl CommandLine {
    /// Appends fixed words, which are separated by spaces.
    pub fn words(self, words: &'static str) -> Self {
        self.args(words.split_whitespace())
    }

    /// Appends words as they are, whether they are options or values.
    pub fn args(mut self, words: impl IntoIterator<Item = impl Into<Word>>) -> Self {
        self.arguments.extend(words.into_iter().map(Into::into));
        self
    }

    /// Appends a value.
    pub fn arg(mut self, value: impl Into<Word>) -> Self {
        let (value, is_bihactl) = (value.into(), self.is_bihactl());
        match (self.arguments.last_mut(), value) {
            // Unlike getopt, bihactl's parser would take a separate word for another option.
            (Some(Word::Text(option)), Word::Text(value))
                if is_bihactl && word::is_option(option) && word::is_option(&value) =>
            {
                option.push("=");
                option.push(value);
            }
            (_, value) => self.arguments.push(value),
        }
        self
    }

    /// Appends an option with its value.
    pub fn option(self, name: &'static str, value: impl Into<Word>) -> Self {
        self.words(name).arg(value)
    }

    /// Appends an option if it has a value.
    pub fn optional(self, name: &'static str, value: Option<impl Into<Word>>) -> Self {
        value.into_iter().fold(self, |line, value| line.option(name, value))
    }

    /// Appends the database of a [`client`], which would take some names for connection strings.
    pub fn database(self, name: &str) -> Self {
        match name.contains('=') || name.contains("://") {
            true => self.option("-d", format!("dbname={}", biha_core::quote_conninfo_value(name))),
            false => self.option("-d", name),
        }
    }

    /// Makes this data directory the target.
    pub fn on(self, pgdata: impl Into<Word>) -> Self {
        self.without_target().option("-D", pgdata)
    }

    /// The command is typed on another host, whose data directory is unknown. The message says which host that is.
    pub fn elsewhere(self) -> Self {
        self.on(Placeholder::Dir)
    }

    /// Makes only the data directory of the running invocation the target, although the command has the connection options.
    pub fn local(self) -> Self {
        target::current().append_directory_to(self)
    }
    /// Makes another member the target of a bihactl command, with the login of the running invocation.
    pub fn at(self, host: &str, port: u16) -> Self {
        target::current().at(host, port).append_to(self.without_target())
    }

    /// For a text to which the target is added later.
    pub fn without_target(self) -> Self {
        CommandLine { lacks_target: false, ..self }
    }

    fn is_bihactl(&self) -> bool {
        self.program == Word::from(BIHACTL)
    }

    /// The words for the parser, with an example in place of each placeholder.
    fn example(&self) -> impl Iterator<Item = std::ffi::OsString> {
        [&self.program].into_iter().chain(&self.arguments).map(Word::example)
    }

    /// The text, with those options of `target` that the command takes.
    fn text(&self, target: &Target) -> String {
        let line = if self.lacks_target { target.complete(self.clone()) } else { self.clone() };
        let text = format!("{} {}", line.program.as_program(), join(&line.arguments)).trim_end().to_owned();
        if cfg!(debug_assertions)
            && line.is_bihactl()
            && let Some(parser) = target::parser()
            && let Err(error) = parser.clone().try_get_matches_from(line.example())
        {
            panic!("the hint \"{text}\" is invalid: {error}");
        }
        text
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(target::current()))
    }
}

impl Serialize for CommandLine {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests;

//! The server that the running invocation addresses, and the options that lead another command to it.

use std::path::PathBuf;
use std::sync::OnceLock;

use super::{BIHACTL, CommandLine, Word, join, program};

/// The options with which the operator has named a server. They contain no password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub pgdata: Option<PathBuf>,
    pub host: Option<String>,
    pub port: Option<String>,
    pub user: Option<String>,
    /// A database or a connection string.
    pub dbname: Option<String>,
    /// The same without a host and a port, which would take precedence over the options.
    pub dbname_for_others: Option<String>,
}

/// How the running invocation reaches its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Target {
    /// The environment or the defaults select the server, and will do so again.
    #[default]
    Implicit,
    Connection(Connection),
    /// The invocation's data directory is no member, so a command for the cluster is typed on a member's host.
    Elsewhere,
}

struct Invocation {
    target: Target,
    define: fn() -> clap::Command,
}

static INVOCATION: OnceLock<Invocation> = OnceLock::new();

/// Records the target of this process, and the definition of bihactl's commands, which belongs to a higher layer.
pub fn begin(target: Target, define: fn() -> clap::Command) {
    INVOCATION.get_or_init(|| Invocation { target, define });
}

pub(super) fn current() -> &'static Target {
    INVOCATION.get().map_or(&Target::Implicit, |invocation| &invocation.target)
}

/// Whether a command has the connection options. Other commands use some of their names for a new server.
pub fn takes_connection(command: &clap::Command) -> bool {
    takes(command, "dbname")
}

fn takes(command: &clap::Command, id: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_id() == id)
}

/// Appends the connection options to a server's text that is known to end with a command that takes them.
pub fn with_options(text: &str) -> String {
    current().options().map_or_else(|| text.to_owned(), |options| format!("{text} {options}"))
}

/// Adds the options that reach the cluster to a server's advice, which can name bihactl's commands only without them.
pub fn with_route(advice: &str) -> String {
    current().with_route(advice)
}

impl Target {
    /// The target of a command that has only a data directory.
    pub fn directory(pgdata: PathBuf) -> Target {
        Target::Connection(Connection { pgdata: Some(pgdata), ..Connection::default() })
    }

    pub(super) fn with_route(&self, advice: &str) -> String {
        // The wording decides only whether a sentence would be superfluous.
        let Some(options) = self.options().filter(|_| advice.contains(BIHACTL)) else {
            return advice.to_owned();
        };
        let place = if *self == Target::Elsewhere { "On a member's host" } else { "From here" };
        let stop = if advice.ends_with('.') { "" } else { "." };
        format!("{advice}{stop} {place}, bihactl reaches this cluster with: {options}")
    }

    fn options(&self) -> Option<String> {
        Some(join(&self.append_to(program(BIHACTL)).arguments)).filter(|options| !options.is_empty())
    }

    /// The same login at another address.
    pub(super) fn at(&self, host: &str, port: u16) -> Target {
        let given = match self {
            Target::Connection(given) => given.clone(),
            Target::Implicit | Target::Elsewhere => Connection::default(),
        };
        let (host, port) = (Some(host.to_owned()), Some(port.to_string()));
        Target::Connection(Connection { host, port, dbname: given.dbname_for_others.clone(), ..given })
    }

    /// Appends all options.
    pub(super) fn append_to(&self, line: CommandLine) -> CommandLine {
        match self {
            Target::Implicit => line,
            Target::Elsewhere => line.elsewhere(),
            Target::Connection(given) => line
                .optional("-D", given.pgdata.as_ref())
                .optional("--host", given.host.as_ref())
                .optional("-p", given.port.as_ref())
                .optional("-U", given.user.as_ref())
                .optional("-d", given.dbname.as_ref()),
        }
    }

    /// Appends the options that the line's command takes.
    pub(super) fn complete(&self, line: CommandLine) -> CommandLine {
        let Some(mut command) = parser() else { return line };
        for word in &line.arguments {
            let Word::Text(name) = word else { break };
            let Some(below) = command.find_subcommand(name) else { break };
            command = below;
        }
        match self {
            _ if takes_connection(command) => self.append_to(line),
            _ if takes(command, "pgdata") => self.append_directory_to(line),
            _ => line,
        }
    }
    pub(super) fn append_directory_to(&self, line: CommandLine) -> CommandLine {
        match self {
            // With a host, the data directory only supplies the password for another server.
            Target::Connection(Connection { pgdata: Some(pgdata), host: None, .. }) => line.on(pgdata),
            _ => line.elsewhere(),
        }
    }
}

/// The definition of bihactl's commands; `None` in a program that only uses this library.
pub(super) fn parser() -> Option<&'static clap::Command> {
    static PARSER: OnceLock<clap::Command> = OnceLock::new();
    let define = INVOCATION.get().map(|invocation| invocation.define);
    // Unit tests have no invocation, and their hints must parse too.
    #[cfg(test)]
    let define = define.or(Some(crate::cli::definition));
    define.map(|define| PARSER.get_or_init(define))
}

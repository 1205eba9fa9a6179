//! The running invocation, to be typed again for another server.

use std::ffi::OsString;

use clap::parser::ValueSource;

use super::{BIHACTL, CommandLine, program, target};

const CONNECTION_OPTIONS: [&str; 5] = ["pgdata", "host", "port", "username", "dbname"];

/// This process's command without its connection options. The command must have no other option that can contain a secret.
pub fn same_command() -> Option<CommandLine> {
    without_connection(std::env::args_os())
}

/// The words are parsed, because an option has several spellings and can share a word with others.
fn without_connection(words: impl IntoIterator<Item = OsString>) -> Option<CommandLine> {
    let mut command = target::parser()?;
    let mut matches = &command.clone().try_get_matches_from(words).ok()?;
    let mut line = program(BIHACTL);
    while let Some((name, below)) = matches.subcommand() {
        line = line.arg(name);
        command = command.find_subcommand(name)?;
        matches = below;
    }
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        if CONNECTION_OPTIONS.contains(&id) || matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        for value in matches.get_raw(id)? {
            line = line.args(argument.get_long().map(|name| format!("--{name}")));
            if argument.get_action().takes_values() {
                line = if argument.is_positional() { line.args([value]) } else { line.arg(value) };
            }
        }
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_connection_options_are_replaced() {
        for (typed, expected) in [
            ("set -nD/here a=1 -U boss b=2 --role=leader", "set 'a=1' 'b=2' --role leader --dry-run"),
            ("apply -d password=secret -f - --host h -p 5 --json", "apply --file - --json"),
        ] {
            let words = ["bihactl", "settings"].into_iter().chain(typed.split(' ')).map(OsString::from);
            let line = without_connection(words).expect(typed).on("/there").to_string();
            assert_eq!(shlex::split(&line), shlex::split(&format!("bihactl settings {expected} -D /there")));
        }
    }
}

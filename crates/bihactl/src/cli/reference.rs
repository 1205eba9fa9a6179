//! Generates the synopses and tables of options in the manual's reference page, and tests that the page is up to date.

use std::{env, fs};

use clap::{Arg, Args, Command};

use super::definition;
use crate::connect::Connect;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/bihactl.md");
/// With this variable the test writes the page.
const REGENERATE: &str = "BIHA_REGENERATE";
/// The line before a generated part, which continues with the command's name or [`CONNECTION`].
const BEGIN: &str = "<!-- generated from the help: ";
const SETTINGS_HEADER: &str = "| name | default | range | description |\n|---|---|---|---|\n";
const END: &str = "<!-- end of the generated part -->\n";
/// The heading of the options that many commands share. The page lists them once.
const CONNECTION: &str = "Connection options";

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| !argument.is_hide_set() && argument.get_id() != "help")
}

/// `add` has other options under the same heading.
fn is_for_connection(argument: &Arg) -> bool {
    let shared = Connect::augment_args(Command::new("shared"));
    argument.get_help_heading() == Some(CONNECTION)
        && shared.get_arguments().any(|own| own.get_id() == argument.get_id())
}

/// Whether `-D` is required depends on the machine, if it has a default there.
fn is_required(argument: &Arg) -> bool {
    argument.is_required_set() && !argument.is_hide_default_value_set()
}

/// Such as `--port PORT`.
fn usage(argument: &Arg) -> String {
    let range = argument.get_num_args().unwrap_or_default();
    let name = argument.get_value_names().and_then(|names| names.first());
    let name = name.map_or_else(|| argument.get_id().as_str().to_uppercase(), ToString::to_string);
    match argument.get_long() {
        None if range.max_values() > 1 => format!("{name}..."),
        None => name,
        Some(long) if !range.takes_values() => format!("--{long}"),
        Some(long) if range.min_values() > 0 => format!("--{long} {name}"),
        Some(long) if argument.is_require_equals_set() => format!("--{long}[={name}]"),
        Some(long) => format!("--{long} [{name}]"),
    }
}

fn synopsis(path: &str, command: &Command) -> String {
    let mut words = vec![path.to_owned()];
    for argument in arguments(command) {
        if is_required(argument) {
            words.push(usage(argument));
        } else if argument.is_positional() {
            words.push(format!("[{}]", usage(argument)));
        }
    }
    let is_optional =
        |argument: &Arg| !is_required(argument) && !argument.is_positional() && !is_for_connection(argument);
    words.extend(arguments(command).any(is_optional).then(|| "[OPTION...]".to_owned()));
    words.extend(arguments(command).any(is_for_connection).then(|| "[CONNECTION]".to_owned()));
    words.join(" ")
}

fn markdown(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    ["\\", "*", "<", "|", "$"]
        .into_iter()
        .fold(text, |text, special| text.replace(special, &format!("\\{special}")))
}

fn row(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut meaning = help.trim_end_matches('.').to_owned();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
        let defaults = argument.get_default_values().iter().map(|value| value.to_string_lossy().into_owned());
        for (label, items, is_hidden) in [
            ("values", values, argument.is_hide_possible_values_set()),
            ("default", defaults.collect(), argument.is_hide_default_value_set()),
            (
                "variable",
                Vec::from_iter(argument.get_env().map(|name| name.to_string_lossy().into_owned())),
                false,
            ),
        ] {
            if !is_hidden && !items.is_empty() {
                meaning += &format!(" [{label}: {}]", items.join(", "));
            }
        }
    }
    format!("| {short}`{}` | {} |\n", usage(argument).replace('|', "\\|"), markdown(&meaning))
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| option | meaning |\n|---|---|\n{rows}") }
}

/// The part for a command. Each of its subcommands gets a section.
fn part(path: &str, command: &Command) -> String {
    if !command.has_subcommands() {
        let options = table(arguments(command).filter(|argument| !is_for_connection(argument)));
        return format!("\n```\n{}\n```\n{options}", synopsis(path, command));
    }
    let sections = command.get_subcommands().filter(|below| !below.is_hide_set()).map(|below| {
        let path = format!("{path} {}", below.get_name());
        let about = below.get_long_about().or(below.get_about()).map(ToString::to_string).unwrap_or_default();
        format!("\n### {path}\n\n{}.\n{}", markdown(about.trim_end_matches('.')), part(&path, below))
    });
    sections.collect()
}

/// The page with new generated parts. Every command must have a section with such a part.
fn regenerated(page: &str) -> String {
    let mut program = definition().disable_help_subcommand(true);
    program.build();
    let status = program.find_subcommand("status").expect("a command with connection options");
    let mut parts = vec![(
        CONNECTION.to_owned(),
        table(arguments(status).filter(|argument| is_for_connection(argument))),
    )];
    for command in program.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("bihactl {}", command.get_name());
        assert!(page.contains(&format!("\n## {path}\n")), "the page has no section \"{path}\"");
        parts.push((path.clone(), part(&path, command)));
    }
    assert_eq!(
        page.matches(BEGIN).count(),
        parts.len(),
        "each command needs one line \"{BEGIN}bihactl NAME -->\""
    );
    parts.into_iter().fold(page.to_owned(), |page, (name, part)| {
        let begin = format!("{BEGIN}{name} -->\n");
        let (before, rest) = page.split_once(&begin).unwrap_or_else(|| panic!("the page lacks {begin}"));
        let (_, after) = rest.split_once(END).unwrap_or_else(|| panic!("{END} does not follow {begin}"));
        format!("{before}{begin}{part}\n{END}{after}")
    })
}

#[test]
fn the_reference_is_up_to_date() {
    let page = fs::read_to_string(PAGE).expect("the reference page");
    let wanted = regenerated(&page);
    if env::var_os(REGENERATE).is_some() {
        return fs::write(PAGE, wanted).expect("the page is written");
    }
    let difference = page.lines().zip(wanted.lines()).find(|(present, wanted)| present != wanted);
    assert!(
        page == wanted,
        "docs/reference/bihactl.md differs from the help: {difference:?}\nRun: {REGENERATE}=1 cargo test -p bihactl --lib reference"
    );
}

#[test]
fn the_table_of_cluster_settings_is_up_to_date() {
    let path = PAGE.replace("bihactl.md", "configuration.md");
    let page = fs::read_to_string(&path).expect("the reference page");
    let (before, rest) = page.split_once(SETTINGS_HEADER).expect("the table of cluster settings");
    // The settings of single nodes follow.
    let after = &rest[rest.find("| `priority` ").expect("the row of priority")..];
    let mut rows = String::new();
    for setting in biha_core::CLUSTER_SETTINGS {
        if let Some(biha_core::ReferenceRow { default, range, description }) = &setting.reference {
            let name = setting.name().trim_start_matches("biha.");
            rows += &format!("| `{name}` | {default} | {range} | {description} |\n").replace("|  |", "| |");
        }
    }
    let wanted = format!("{before}{SETTINGS_HEADER}{rows}{after}");
    if env::var_os(REGENERATE).is_some() {
        return fs::write(path, wanted).expect("the page is written");
    }
    assert!(
        page == wanted,
        "docs/reference/configuration.md differs from the table of settings\nRun: {REGENERATE}=1 cargo test -p bihactl --lib reference"
    );
}

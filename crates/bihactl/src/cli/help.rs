//! Adds to the help what clap cannot derive: the groups of commands, the examples, and the pages of the manual.

use clap::Command;

use super::examples::EXAMPLES;

/// The visible commands under their headings.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Inspect", &["status", "doctor", "history", "verify", "verify-wal", "report"]),
    ("Set up", &["init", "add", "remove", "clone", "follow", "run"]),
    ("Maintain", &["switchover", "restart", "service-mode", "drill", "upgrade"]),
    ("Configure", &["settings", "reload", "encryption", "rotate"]),
    ("Connect", &["generate", "proxy", "vip"]),
    ("Recover", &["lost", "acknowledge", "reclone", "rejoin", "repair", "restore", "off", "on"]),
];

/// The pages that describe the tasks, each with its commands.
const PAGES: &[(&str, &[&str])] = &[
    ("docs/recover/troubleshooting.md", &["status"]),
    ("docs/recover/problems.md", &["doctor", "report"]),
    ("docs/recover/after-a-failover.md", &["history", "lost", "acknowledge"]),
    ("docs/operate/verification.md", &["verify"]),
    ("docs/operate/backups.md", &["verify-wal"]),
    ("docs/install/install.md", &["init"]),
    ("docs/operate/nodes.md", &["add", "remove", "clone"]),
    ("docs/recover/standby-site.md", &["follow"]),
    ("docs/install/containers.md", &["run"]),
    ("docs/operate/maintenance.md", &["switchover", "restart", "service-mode"]),
    ("docs/install/checklist.md", &["drill"]),
    ("docs/operate/major-upgrade.md", &["upgrade"]),
    ("docs/configure/parameters.md", &["settings", "reload"]),
    ("docs/configure/security.md", &["encryption", "rotate"]),
    ("docs/configure/connect.md", &["generate", "vip"]),
    ("docs/configure/proxy.md", &["proxy"]),
    ("docs/recover/node-errors.md", &["reclone", "rejoin"]),
    ("docs/recover/corrupt-pages.md", &["repair"]),
    ("docs/recover/restoring.md", &["restore"]),
    ("docs/operate/leaving.md", &["off", "on"]),
];

/// Completes the help of the program and of all its commands.
pub(super) fn complete(program: Command) -> Command {
    let template = template(&program);
    program.help_template(template).mut_subcommands(|command| add_closing_sections(command, "bihactl"))
}

/// clap's default template, with the groups in place of the single list of commands.
fn template(program: &Command) -> String {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let (name, summary) = (command.get_name(), command.get_about().cloned().unwrap_or_default());
            text += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
        }
        text.push('\n');
    }
    text + &format!("{header}Options:{header:#}\n{{options}}{{after-help}}")
}

/// Appends the examples and the pages of the manual.
fn add_closing_sections(mut command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    if let Some((_, examples)) = EXAMPLES.iter().find(|(name, _)| *name == path) {
        let header = command.get_styles().get_header();
        let mut text = command.get_after_help().map(|own| format!("{}\n\n", own.ansi())).unwrap_or_default();
        text += &format!("{header}Examples:{header:#}");
        for (purpose, line) in *examples {
            text += &format!("\n  {purpose}:\n    {}", line.replace('\n', " \\\n      "));
        }
        text += &format!("\n\n{header}Manual:{header:#}");
        let name = path.split(' ').nth(1).unwrap_or_default();
        text.extend(
            PAGES.iter().filter(|(_, names)| names.contains(&name)).map(|(page, _)| format!("\n  {page}")),
        );
        text += &format!("\n  docs/reference/bihactl.md#{}", path.replace(' ', "-"));
        command = command.after_help(text);
    }
    command.mut_subcommands(|below| add_closing_sections(below, &path))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::cli::{definition, parse};

    /// The visible commands at all levels, each with the words that lead to it.
    fn visible() -> Vec<(String, Command)> {
        let mut program = definition().disable_help_subcommand(true);
        program.build();
        let (mut found, mut pending) = (Vec::new(), vec![("bihactl".to_owned(), program)]);
        while let Some((parent, command)) = pending.pop() {
            for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
                let entry = (format!("{parent} {}", below.get_name()), below.clone());
                found.push(entry.clone());
                pending.push(entry);
            }
        }
        found
    }

    /// The text of `--help`, independent of the terminal in which the test runs.
    fn help(path: &str) -> String {
        let words = path.split(' ').chain(["--help"]);
        definition().term_width(100).try_get_matches_from(words).expect_err("the help").to_string()
    }

    #[test]
    fn every_visible_command_is_in_one_group() {
        let program = definition();
        let commands = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut names: Vec<&str> = commands.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
        let text = help("bihactl");
        assert!(text.contains("\nInspect:\n  status  "), "{text}");
        assert!(!text.contains("\n  cluster ") && !text.contains("\n  node "), "{text}");
        // clap does not wrap a template, so the summaries must fit a narrow terminal.
        let list = text.lines().skip_while(|line| *line != "Inspect:").take_while(|line| *line != "Options:");
        assert_eq!(list.filter(|line| line.len() > 80).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn every_command_shows_two_examples_that_it_accepts() {
        let commands = visible();
        for (path, _) in &commands {
            let text = help(path);
            let examples = text.split_once("\nExamples:\n").map_or("", |(_, rest)| rest);
            let examples = examples.replace("\\\n", "");
            let lines: Vec<&str> = examples.lines().filter_map(|line| line.strip_prefix("    ")).collect();
            assert!(lines.len() >= 2, "{path} needs two examples: {lines:?}");
            for line in lines {
                assert!(
                    format!("{line} ").starts_with(&format!("{path} ")),
                    "{line} is no example of {path}"
                );
                let words = shlex::split(line).expect("words of a shell");
                let own = words.into_iter().take_while(|word| !word.starts_with(['<', '>']));
                parse(own).unwrap_or_else(|error| panic!("{line}: {error}"));
            }
        }
        assert_eq!(EXAMPLES.len(), commands.len(), "some examples belong to no command");
    }

    #[test]
    fn every_command_names_a_page_that_mentions_it() {
        for (path, _) in visible() {
            let text = help(&path);
            let page = text.split_once("\nManual:\n").and_then(|(_, pages)| pages.split_whitespace().next());
            let file = format!("{}/../../{}", env!("CARGO_MANIFEST_DIR"), page.expect(&path));
            let command = Vec::from_iter(path.split(' ').take(2)).join(" ");
            assert!(
                std::fs::read_to_string(&file).expect(&file).contains(&command),
                "{file} lacks {command}"
            );
        }
    }

    #[test]
    fn the_help_is_wrapped() {
        for path in visible().into_iter().map(|(path, _)| path).chain(["bihactl".to_owned()]) {
            for option in ["-h", "--help"] {
                let text = parse(path.split(' ').chain([option])).expect_err("the help").to_string();
                let long = text.lines().find(|line| line.chars().count() > 100);
                assert_eq!(long, None, "{path}");
            }
        }
    }

    #[test]
    fn no_heading_has_more_than_ten_options() {
        for (path, command) in visible() {
            let mut counts = BTreeMap::<_, usize>::new();
            for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
                *counts.entry(option.get_help_heading()).or_default() += 1;
            }
            assert!(counts.values().all(|count| *count <= 10), "{path}: {counts:?}");
        }
    }

    #[test]
    fn the_description_of_a_command_is_shown() {
        for (path, words) in [
            ("bihactl switchover", "starts an election"),
            ("bihactl init", "initdb creates"),
            ("bihactl cluster status", "Exit status 1"),
        ] {
            let text = help(path).split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(text.contains(words), "{text}");
        }
    }
}

//! Types the commands of a page of the manual on the nodes' hosts.

use std::path::Path;
use std::process::Command;

use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;

fn section<'a>(page: &'a str, heading: &str) -> impl Iterator<Item = &'a str> {
    page.lines().skip_while(move |line| *line != heading).skip(1).take_while(|line| !line.starts_with("## "))
}

/// The pages on which every code block is either run by a scenario, or marked with the reason why it is not.
const RECIPE_PAGES: [&str; 8] = [
    include_str!("../../../../../docs/install/moving.md"),
    include_str!("../../../../../docs/operate/backups.md"),
    include_str!("../../../../../docs/recover/disaster-recovery.md"),
    include_str!("../../../../../docs/operate/leaving.md"),
    include_str!("../../../../../docs/configure/read-replicas.md"),
    include_str!("../../../../../docs/recover/restoring.md"),
    include_str!("../../../../../docs/recover/runbooks.md"),
    include_str!("../../../../../docs/recover/standby-site.md"),
];

/// A code block of these pages.
pub struct Recipe {
    /// The line before the block.
    mark: &'static str,
    pub text: &'static str,
}

impl Recipe {
    fn all() -> impl Iterator<Item = Recipe> {
        RECIPE_PAGES.into_iter().flat_map(|page| {
            let parts = page.split("```");
            parts.clone().zip(parts.skip(1)).step_by(2).map(|(before, block)| Recipe {
                mark: before.trim_end().lines().last().unwrap_or_default().trim(),
                text: block.split_once('\n').map_or("", |(_, text)| text.trim_end()),
            })
        })
    }

    fn name(&self) -> Option<&'static str> {
        self.mark.strip_prefix("<!-- recipe: ")?.strip_suffix(" -->")
    }

    /// The commands with their nodes, which are 0 for the prompt `$`. The tests run as the right user already.
    pub fn commands(&self) -> Vec<(u32, String)> {
        let text =
            self.text.replace("\\\n", "").replace("sudo -u postgres ", "").replace("sudo -u barman ", "");
        let parse = |line: &str| {
            let (host, command) = line.trim().split_once("$ ").unwrap_or_else(|| panic!("no prompt: {line}"));
            (host.strip_prefix("db").and_then(|id| id.parse().ok()).unwrap_or(0), command.to_owned())
        };
        // The other lines are the output of a command.
        text.lines().filter(|line| has_prompt(line)).map(parse).collect()
    }

    /// All commands, for a single host.
    pub fn script(&self) -> String {
        self.commands().into_iter().fold("set -e".to_owned(), |script, (_, command)| script + "\n" + &command)
    }
}

fn has_prompt(line: &str) -> bool {
    line.trim().split_once("$ ").is_some_and(|(host, _)| host.chars().all(|c| c.is_ascii_alphanumeric()))
}

pub fn recipe(name: &str) -> Recipe {
    Recipe::all()
        .find(|recipe| recipe.name() == Some(name))
        .unwrap_or_else(|| panic!("the manual has no recipe {name}"))
}

/// The text of all files of the scenarios.
pub fn scenario_sources() -> std::io::Result<String> {
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios")];
    let mut text = String::new();
    while let Some(path) = pending.pop() {
        if path.is_file() {
            text += &std::fs::read_to_string(path)?;
            continue;
        }
        for entry in std::fs::read_dir(path)? {
            pending.push(entry?.path());
        }
    }
    Ok(text)
}

#[test]
fn every_recipe_is_run_or_says_why_not() -> std::io::Result<()> {
    let sources = scenario_sources()?;
    for block in Recipe::all().filter(|block| !block.mark.starts_with("<!-- not run: ")) {
        let is_run =
            |name| sources.contains(&format!("recipe(\"{name}\")")) && recipe(name).text == block.text;
        assert!(block.name().is_some_and(is_run), "no scenario runs this block:\n{}", block.text);
    }
    Ok(())
}

#[test]
fn the_pgbackrest_recipe_has_the_settings_of_the_helm_chart() {
    let chart = [
        include_str!("../../../../../packaging/helm/templates/_helpers.tpl"),
        include_str!("../../../../../packaging/helm/templates/cluster.yaml"),
    ];
    // The chart names the stanza in a variable, and has its own places.
    let chart =
        chart.concat().replace("\\\"", "'").replace(" true", " \"y\"").replace("full\" 2", "full\" \"2\"");
    let options = recipe("pgbackrest-configuration").text.lines().filter_map(|line| line.split_once('='));
    let setup = recipe("pgbackrest-setup").text.replace(" --stanza=main", "");
    let commands = setup.lines().filter_map(|line| line.trim().split_once("='"));
    let commands = commands.map(|(name, rest)| (name, rest.split('\'').next().unwrap_or_default()));
    let parameters =
        setup.split_whitespace().filter(|word| word.starts_with("archive_") && !word.contains('\''));
    let settings = Vec::from_iter(
        options
            .filter(|(name, _)| !name.ends_with("-path"))
            .chain(commands)
            .chain(parameters.filter_map(|word| word.split_once('='))),
    );
    assert_eq!(settings.len(), 8, "{settings:?}");
    for (name, value) in settings {
        let entry = format!("\"{name}\" \"{}\"", value.replace('"', "'"));
        assert!(chart.contains(&entry), "the chart lacks {entry}");
    }
    assert!(include_str!("../../../../../packaging/helm/backup.sh").contains("--type=full backup"));
    assert!(recipe("pgbackrest-cron").text.contains("--type=full backup"));
}

/// The lines `dbN$ COMMAND` of a section, as node and command.
pub fn commands(page: &str, heading: &str) -> Vec<(u32, String)> {
    let parse = |line: &str| {
        let (node, command) = line.trim().strip_prefix("db")?.split_once("$ ")?;
        Some((node.parse().ok()?, command.to_owned()))
    };
    let commands: Vec<_> = section(page, heading).filter_map(parse).collect();
    assert!(!commands.is_empty(), "the section {heading} has no commands");
    commands
}

/// A shell that runs the command with the node's own directory and address in place of the manual's.
pub fn shell(cluster: &Cluster, node: &Node, command: &str) -> Command {
    let command = command
        .replace("/data/pg", &node.data.to_string_lossy())
        .replace(&format!("--host db{}", node.id), &format!("--host {}", node.address.host));
    let path = format!(
        "{}:{}:/usr/bin:/bin",
        cluster.bihactl.parent().unwrap_or(Path::new("/")).display(),
        node.bindir.display()
    );
    let mut shell = node.runner.command("sh");
    shell.current_dir(&cluster.directory).env("PATH", path).env("HOME", &cluster.directory);
    shell
        .env("PGHOST", cluster.directory.join("sockets"))
        .env("PGPORT", node.address.port.to_string())
        .args(["-c", &command]);
    shell
}

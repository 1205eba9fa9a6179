//! Types the commands of a page of the manual on the nodes' hosts.

use std::path::Path;
use std::process::Command;

use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;

fn section<'a>(page: &'a str, heading: &str) -> impl Iterator<Item = &'a str> {
    page.lines().skip_while(move |line| *line != heading).skip(1).take_while(|line| !line.starts_with("## "))
}

/// The lines of the first SQL block of a section.
pub fn statements<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let block = section(page, heading).skip_while(|line| *line != "```sql").skip(1);
    let statements: Vec<_> = block.take_while(|line| *line != "```").collect();
    assert!(!statements.is_empty(), "the section {heading} has no statements");
    statements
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

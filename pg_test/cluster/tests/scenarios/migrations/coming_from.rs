//! Everything that the pages for people who come from BiHA or Patroni tell them to type exists.

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, ask, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::failover_lines;

const PAGES: [&str; 2] = [
    include_str!("../../../../../docs/install/coming-from-biha.md"),
    include_str!("../../../../../docs/install/patroni-migration.md"),
];

/// What stands between backquotes in a page's tables, but for the first column, which has the other product's names.
fn what_to_type(page: &str) -> impl Iterator<Item = &str> {
    let rows = page.lines().filter(|line| line.starts_with("| ") && line.matches('|').count() == 4);
    rows.flat_map(|row| row.splitn(3, " | ").skip(1)).flat_map(|cell| cell.split('`').skip(1).step_by(2))
}

/// Is this an error of a statement that could never be carried out? One that is refused in the present state is right.
fn is_unknown(error: &anyhow::Error) -> bool {
    sqlstate(error).is_none_or(|state| state.starts_with("42"))
}

/// Tries what a page says; false if it is not a thing to type, but a name.
fn try_out(cluster: &Cluster, node: &Node, typed: &str) -> Result<bool> {
    let word = typed.split(' ').next().unwrap_or_default();
    match word {
        "SELECT" | "SHOW" | "ALTER" | "CALL" => match node.biha(typed) {
            Err(error) if is_unknown(&error) => Err(error),
            _ => Ok(()),
        },
        // With --help the options before it are checked, and nothing is done.
        "bihactl" => {
            let mut command = node.runner.command(&cluster.bihactl);
            run_program(command.args(typed.split(' ').skip(1)).arg("--help")).map(drop)
        }
        "GET" => {
            let path = typed.trim_start_matches("GET ");
            let answer = ask(http::address(node)?, "GET", path)?;
            if answer.status == 404 { bail!("there is no such path") } else { Ok(()) }
        }
        // A setting is only looked up, because the page's value could depose the leader.
        _ if word.starts_with("biha.") && typed.contains('=') && !typed.contains('(') => {
            node.biha(&format!("SHOW {}", word.split('=').next().unwrap_or_default())).map(drop)
        }
        _ => return Ok(false),
    }?;
    Ok(true)
}

#[test]
fn what_newcomers_are_told_to_type_exists() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  ", "refused in this state"));
    run(test_name!(), with_http(), &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE FUNCTION my_function(int) RETURNS void LANGUAGE sql AS ''")?;
        for page in PAGES {
            let mut tried = 0;
            for typed in what_to_type(page) {
                tried += usize::from(try_out(cluster, leader, typed).with_context(|| typed.to_owned())?);
            }
            ensure!(tried > 10, "only {tried} were found in the page");
            figures.note("tried", tried);
        }
        Ok(())
    });
}

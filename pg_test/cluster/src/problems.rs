//! The list of problems, as each output of a node shows it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::client::{query, single};
use crate::http;
use crate::node::Node;
use crate::run::{both_streams, output};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The checks of `bihactl doctor` whose errors can mean that clients cannot write.
const WRITE_CHECKS: [&str; 4] = ["leader", "writes", "probe", "disks"];

/// A problem in an output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// Empty for a finding that only `bihactl doctor` makes.
    pub code: String,
    /// Whether the output says that clients cannot write.
    pub is_critical: bool,
}

/// Where an operator sees problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// `biha.problems()`.
    Sql,
    /// The list of the status page.
    Page,
    /// `/metrics`.
    Metrics,
    /// `bihactl status`.
    Status,
    /// `bihactl doctor`.
    Doctor,
}

impl Output {
    /// The outputs that make the server repeat its checks come last.
    pub const ALL: [Output; 5] = [Output::Sql, Output::Page, Output::Metrics, Output::Status, Output::Doctor];

    /// Fails if the output does not answer.
    pub fn read(self, bihactl: &Path, node: &Node) -> Result<Vec<Shown>> {
        let page = |path| http::ask(http::address(node)?, "GET", path).map(|answer| answer.body);
        let command = |name| -> Result<Value> {
            let ended = output(node.runner.command(bihactl).args([name, "--json", "-D"]).arg(&node.data))?;
            serde_json::from_slice(&ended.stdout).with_context(|| both_streams(&ended))
        };
        let list: Value = match self {
            Output::Sql => {
                let sql = "SELECT coalesce(json_agg(p), '[]') FROM biha.problems() p";
                serde_json::from_str(&single(query(&node.address, "biha_db", sql, QUERY_TIMEOUT)?)?)?
            }
            Output::Page => serde_json::from_str(&page("/problems")?)?,
            Output::Metrics => return of_metrics(&page("/metrics")?),
            Output::Status => command("status")?["problem_list"].clone(),
            Output::Doctor => command("doctor")?,
        };
        let shown = list.as_array().context("there is no list")?.iter().map(|item| Shown {
            code: item["code"].as_str().unwrap_or_default().to_owned(),
            is_critical: item["severity"] == "critical"
                || item["verdict"] == "error" && WRITE_CHECKS.iter().any(|check| item["check"] == *check),
        });
        Ok(shown.filter(|shown| shown.is_critical || !shown.code.is_empty()).collect())
    }
}

fn of_metrics(text: &str) -> Result<Vec<Shown>> {
    ensure!(text.contains("biha_problems{"), "there is no list");
    let lines = text.lines().filter_map(|line| line.strip_prefix("biha_problem{code=\"")?.split_once('"'));
    Ok(lines
        .map(|(code, labels)| Shown {
            code: code.to_owned(),
            is_critical: labels.contains("severity=\"critical\""),
        })
        .collect())
}

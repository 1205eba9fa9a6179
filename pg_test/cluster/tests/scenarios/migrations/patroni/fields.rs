//! Compares biha's HTTP answers with those that a real Patroni has given for the same servers.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http;
use serde_json::Value;

use super::PAGE;

/// Every path that Patroni 4.1 answers with JSON. `/config` is omitted, because its keys are whatever the operator has written.
const PATHS: &str = "/ /primary /master /read-write /leader /standby-leader /replica /read-only /sync /async /quorum /read-only-sync \
                     /read-only-quorum /health /patroni /cluster /history";

/// The path and the name of each field and metric that the first two nodes report.
pub fn names(cluster: &Cluster) -> Result<BTreeSet<(String, String)>> {
    let mut names = BTreeSet::new();
    for node in cluster.nodes().iter().take(2) {
        let get = |path| http::ask(http::address(node)?, "GET", path).map(|answer| answer.body);
        for path in PATHS.split_whitespace() {
            let mut fields = Vec::new();
            collect("", &serde_json::from_str(&get(path)?).context(path)?, &mut fields);
            names.extend(fields.into_iter().map(|field| (path.to_owned(), field)));
        }
        for line in get("/metrics")?.lines().filter(|line| line.starts_with("patroni_")) {
            let (metric, _) = line.split_once('{').context("a metric without labels")?;
            names.insert(("/metrics".to_owned(), metric.to_owned()));
        }
    }
    Ok(names)
}

fn collect(prefix: &str, value: &Value, fields: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect(prefix, item, fields)),
        Value::Object(object) => {
            for (key, value) in object {
                fields.push(format!("{prefix}{key}"));
                // The operator names the tags.
                if key != "tags" {
                    collect(&format!("{prefix}{key}."), value, fields);
                }
            }
        }
        _ => {}
    }
}

/// Requires that biha has each of Patroni's names, unless the manual lists the name as missing.
pub fn expect_all_but_the_listed(cluster: &Cluster, patronis: &BTreeSet<(String, String)>) -> Result<()> {
    ensure!(patronis.len() > 200, "Patroni has reported only {patronis:?}");
    let (_, listed) = PAGE.split_once("| Missing field |").context("the table of missing fields")?;
    let listed = listed.split("\n\n").next().unwrap_or_default();
    let own = names(cluster)?;
    let is_listed = |path: &str, name: &str| match path {
        "/cluster" => listed.contains(&format!("`{name}`")),
        "/patroni" | "/metrics" => false,
        _ => name.split('.').next() == Some("replication"),
    };
    let missing: Vec<_> = patronis.difference(&own).filter(|(path, name)| !is_listed(path, name)).collect();
    ensure!(missing.is_empty(), "biha lacks {missing:?}");
    Ok(())
}

//! The commands that only read: `show`, `history` and `diff`.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use super::cluster_settings::{Difference, Plan, Shown, Wanted, read_config};
use super::nodes::{self, NodeSettings};
use super::{Cluster, Reading, input};
use crate::conf::{Change, Parameters};
use crate::outcome::{Advice, refused};
use crate::sql::{Client, parameters};
use crate::ui;

/// Prints a text that `apply` accepts. `all` adds the cluster settings.
pub fn current(args: &Reading, all: bool) -> Result<()> {
    let mut cluster = Cluster::reach(&args.connect)?;
    let config = all.then(|| read_config(&mut cluster.leader)).transpose()?;
    let current = parameters::current(&mut cluster.leader)?;
    let reports = nodes::ask(&cluster.login, &cluster.view, current.number, Duration::ZERO);
    if args.json {
        let nodes: Vec<Value> = reports.iter().map(NodeSettings::json).collect();
        let mut shown =
            json!({"version": current.number, "parameters": current.parameters.json(), "nodes": nodes});
        if let Some(config) = &config {
            let settings = Shown::of(config);
            shown["settings"] = settings.json(None);
            shown["node_settings"] =
                config.members.keys().map(|id| (id.to_string(), settings.json(Some(*id)))).collect();
        }
        ui::result(&shown.to_string());
        return Ok(());
    }
    let mut text = format!("# version {}\n", current.number);
    text.extend(reports.iter().flat_map(NodeSettings::deviations).map(|line| format!("# {line}\n")));
    match &config {
        None => text += &current.parameters.text(),
        Some(config) => {
            let settings = Shown::of(config);
            text += if config.settings.service_mode { "# service mode is on\n" } else { "" };
            text += format!("{}\n{}", settings.text(None), current.parameters.text()).trim_end();
            text.push('\n');
            text += &settings.text_of_nodes();
        }
    }
    ui::result(text.trim_end());
    Ok(())
}

pub fn history(args: &Reading) -> Result<()> {
    let versions = parameters::history(&mut Cluster::reach(&args.connect)?.leader)?;
    let (mut before, mut list) = (Parameters::default(), Vec::new());
    for version in versions {
        let changes = before.changes_to(&version.parameters);
        if args.json {
            list.push(json!({
                "version": version.number,
                "changed_at": version.changed_at,
                "author": version.author,
                "changes": changes_json(&changes),
            }));
        } else {
            ui::result(&format!("version {}, {}, by {}", version.number, version.changed_at, version.author));
            print_changes(&changes);
        }
        before = version.parameters;
    }
    if args.json {
        ui::result(&Value::from(list).to_string());
    }
    Ok(())
}

/// Prints what `apply` would change with this file, or `rollback` with this version.
pub fn diff(args: &Reading, file: Option<&Path>, version: Option<i32>) -> Result<()> {
    let from_file = file.map(input::read).transpose()?;
    let mut cluster = Cluster::reach(&args.connect)?;
    let (wanted, settings) = match from_file {
        Some(wanted) => wanted,
        None => (
            parameters::numbered(&mut cluster.leader, version.unwrap_or_default())?.parameters,
            Wanted::default(),
        ),
    };
    let changes = parameters::current(&mut cluster.leader)?.parameters.changes_to(&wanted);
    let differences = match settings.is_empty() {
        true => Vec::new(),
        false => {
            let config = read_config(&mut cluster.leader)?;
            Plan::new(config, cluster.leader_id(), &settings)?.differences()
        }
    };
    if args.json {
        ui::result(&all_changes_json(&changes, &differences).to_string());
    } else {
        print_changes(&changes);
        differences.iter().for_each(|difference| ui::result(&difference.to_string()));
    }
    require_known_names(&mut cluster.leader, &changes)
}

/// Fails if a change sets a parameter that the leader does not know, because `apply` would refuse that change.
fn require_known_names(leader: &mut Client, changes: &[Change]) -> Result<()> {
    let mut names = Vec::new();
    for change in changes {
        if let Change::Value { name, new: Some(_), .. } = change {
            names.push(name.as_str());
        }
    }
    let unknown = parameters::unknown_names(leader, &names)?;
    if unknown.is_empty() {
        return Ok(());
    }
    Err(refused(format!("the leader does not know these parameters: {}", unknown.join(", ")))
        .hint("Correct their spelling, or delete their lines."))
}

pub fn all_changes_json(parameters: &[Change], settings: &[Difference]) -> Value {
    parameters.iter().map(Change::json).chain(settings.iter().map(Difference::json)).collect()
}

pub fn changes_json(changes: &[Change]) -> Value {
    changes.iter().map(Change::json).collect()
}

pub fn print_changes(changes: &[Change]) {
    changes.iter().for_each(|change| ui::result(&change.to_string()));
}

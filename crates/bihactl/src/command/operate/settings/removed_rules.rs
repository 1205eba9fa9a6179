//! Finds the client rules whose removal would have no effect, because a node has the same line in its own part of the file.
//! `settings import` leaves such lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use biha_core::parameters::RULE_MARKERS;

use super::Cluster;
use crate::conf::Change;
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};
use crate::sql::{RuleLine, ServerFiles};
use crate::ui;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Refuses such a removal. An operator who undoes a change gets only a warning, because the undo of an import relies on those lines.
pub fn check(cluster: &Cluster, changes: &[Change], is_undo: bool) -> Result<()> {
    let removed = removed_rules(changes);
    if removed.is_empty() {
        return Ok(());
    }
    let mut remaining: BTreeMap<(&str, String), Vec<String>> = BTreeMap::new();
    for node in cluster.view.nodes.iter().filter(|node| !node.is_referee()) {
        let read = || -> Result<ServerFiles> {
            let mut client = cluster.login.at(&node.host, node.port).connect_within(LOGIN_TIMEOUT)?;
            Ok(ServerFiles::read(&mut client)?)
        };
        let files = match read() {
            Ok(files) => files,
            // A node that is down must not prevent the revocation on the others.
            Err(error) => {
                let text = format!("the removed rules may stay in force on node {}: {error:#}", node.id);
                ui::warn(&text, "Check that its own pg_hba.conf and pg_ident.conf have no copy of them.");
                continue;
            }
        };
        for (file, rules) in &removed {
            for rule in own_rules(files.rules(file)).intersection(rules) {
                remaining.entry((file, rule.clone())).or_default().push(node.id.to_string());
            }
        }
    }
    let lines = remaining
        .iter()
        .map(|((file, rule), nodes)| format!("{file}.conf of node {}: {rule}", nodes.join(", ")));
    let lines = Vec::from_iter(lines).join("\n");
    if lines.is_empty() {
        Ok(())
    } else if is_undo {
        ui::warn(&format!("these rules stay in force, because the nodes' own files have them:\n{lines}"), "");
        Ok(())
    } else {
        Err(refused("the removed rules would stay in force, because the nodes' own files have them")
            .detail(lines)
            .hint(format!(
                "Delete these lines outside of the block \"{}\", run \"{}\", and repeat this command.",
                RULE_MARKERS[0],
                bihactl("reload")
            )))
    }
}

fn removed_rules(changes: &[Change]) -> BTreeMap<&'static str, BTreeSet<String>> {
    let mut removed = BTreeMap::new();
    for change in changes {
        if let Change::Rules { file, old, new } = change {
            let [old, new] =
                [old, new].map(|rules| BTreeSet::from_iter(rules.iter().map(|rule| normalized(rule))));
            removed.insert(*file, &old - &new);
        }
    }
    removed.retain(|_, rules| !rules.is_empty());
    removed
}

/// The rules outside of the cluster's block.
fn own_rules<'a>(lines: impl Iterator<Item = &'a RuleLine>) -> BTreeSet<String> {
    let [begin, end] = RULE_MARKERS.map(str::as_bytes);
    let (mut rules, mut is_in_block) = (BTreeSet::new(), false);
    for line in lines {
        if line.text.starts_with(begin) || line.text.starts_with(end) {
            is_in_block = line.text.starts_with(begin);
        } else if let Some(rule) = line.cluster_rule.as_deref().filter(|_| !is_in_block) {
            rules.insert(normalized(&String::from_utf8_lossy(rule)));
        }
    }
    rules
}

fn normalized(rule: &str) -> String {
    Vec::from_iter(rule.split_whitespace().take_while(|word| !word.starts_with('#'))).join(" ")
}

//! `bihactl settings import`: the leader's configuration files become cluster parameters and client rules.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use biha_core::parameters::exclusion;

use crate::conf::{CLUSTER_CONF_FILE, Parameters, RULE_FILES, Role, is_per_node};
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, ServerFiles, describe};
use crate::ui;

/// Adds what the leader's files contain, except for the node's own settings and rules.
pub fn from_leader(leader: &mut Client, mut parameters: Parameters) -> Result<Parameters> {
    let files = ServerFiles::read(leader).map_err(|error| refused(describe(&error)))?;
    let last_lines: BTreeMap<&str, _> =
        files.settings.iter().map(|line| (line.name.as_str(), line)).collect();
    let mut skipped = Vec::new();
    for (name, line) in last_lines.into_iter().filter(|(_, line)| !line.file.ends_with(CLUSTER_CONF_FILE)) {
        if is_per_node(name) || exclusion(name).is_some() {
            skipped.push(name);
        } else {
            let place = || format!("the value of {name} in \"{}\", line {}", line.file.display(), line.line);
            parameters.set(Role::All, name, utf8(&line.value, place)?);
        }
    }
    for file in RULE_FILES {
        // The file has the cluster's rules in their place. If the leader has not applied them yet, they must not be lost.
        let (current, mut seen) = (parameters.rules(file).to_vec(), BTreeSet::new());
        let mut rules = Vec::new();
        for rule in files.rules(file).filter_map(|line| line.cluster_rule.as_deref()) {
            let place = || format!("the rule \"{}\" in {file}.conf", String::from_utf8_lossy(rule));
            let rule = utf8(rule, place)?;
            // Only the first of equal rules ever matches.
            rules.extend(seen.insert(rule).then(|| rule.to_owned()));
        }
        let is_loaded = |rule: &String| files.rules(file).any(|line| line.text == rule.as_bytes());
        // The lines do not show a rule as it was written if it names a file.
        if !current.iter().filter(|rule| !rule.contains('@')).all(is_loaded) {
            return Err(refused(format!(
                "the leader's {file}.conf does not have the cluster's current rules"
            ))
            .hint(format!("For the reason, run: {}", bihactl("settings show"))));
        }
        parameters.set_rules(file, rules);
    }
    ui::note(&format!("these settings remain in each node's own files: {}", skipped.join(", ")));
    ui::note("local rules and the members' rules remain in each node's own pg_hba.conf");
    ui::note(
        "so do the originals of the imported rules; delete such a line on every node before you remove its rule",
    );
    Ok(parameters)
}

fn utf8(text: &[u8], place: impl FnOnce() -> String) -> Result<&str> {
    str::from_utf8(text)
        .map_err(|_| refused(format!("{} is not valid UTF-8", place())).hint("Convert the file."))
}

//! The cluster parameters, as JSON for the server and as text for the operator.
//!
//! The text has the syntax of postgresql.conf without include directives. A line `[leader]`, `[follower]` or `[all]` begins the
//! values for that role, and `[pg_hba]` or `[pg_ident]` the lines for that file. `[node ID]` begins that node's cluster settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_core::NodeId;
use clap::ValueEnum;
use serde_json::{Value, json};

use super::{INCLUDES, setting_line};

/// The nodes that a value is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Role {
    /// Every node with data.
    All,
    /// The node that leads.
    Leader,
    /// The nodes that do not lead.
    Follower,
}

impl Role {
    pub const EACH: [Role; 3] = [Role::All, Role::Leader, Role::Follower];

    pub fn name(self) -> &'static str {
        match self {
            Role::All => "all",
            Role::Leader => "leader",
            Role::Follower => "follower",
        }
    }

    fn named(name: &str) -> Option<Role> {
        Role::EACH.into_iter().find(|role| role.name() == name)
    }
}

/// The files with rules for clients, as sections and as keys in JSON.
pub const RULE_FILES: [&str; 2] = ["pg_hba", "pg_ident"];

/// A part of the text.
#[derive(Clone, Copy)]
enum Section {
    Values(Role),
    Rules(&'static str),
}

impl Section {
    fn named(name: &str) -> Option<Section> {
        let file = RULE_FILES.into_iter().find(|file| *file == name);
        Role::named(name).map(Section::Values).or(file.map(Section::Rules))
    }
}

/// A line of a section `[node ID]`: the node, the name and the value.
pub type NodeValue = (NodeId, String, String);

/// One version of the cluster parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parameters {
    /// Names are in lower case.
    values: BTreeMap<(Role, String), String>,
    /// The lines of those of [`RULE_FILES`] that have any.
    rules: BTreeMap<&'static str, Vec<String>>,
}

/// What two versions do not have alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Value { role: Role, name: String, old: Option<String>, new: Option<String> },
    Rules { file: &'static str, old: Vec<String>, new: Vec<String> },
}

impl Parameters {
    pub fn set(&mut self, role: Role, name: &str, value: &str) {
        self.values.insert((role, name.to_ascii_lowercase()), value.to_owned());
    }

    /// The values for a server that accepts writes.
    pub fn of_leader(&self) -> BTreeMap<&str, &str> {
        let of = |wanted| {
            self.values
                .iter()
                .filter(move |((role, _), _)| *role == wanted)
                .map(|((_, name), value)| (name.as_str(), value.as_str()))
        };
        of(Role::All).chain(of(Role::Leader)).collect()
    }

    /// Returns whether the parameter was set.
    pub fn reset(&mut self, role: Role, name: &str) -> bool {
        self.values.remove(&(role, name.to_ascii_lowercase())).is_some()
    }

    /// Removes the values for which `keep` is false, and returns their names.
    pub fn retain(&mut self, keep: impl Fn(&str, &str) -> bool) -> BTreeSet<String> {
        self.values.extract_if(.., |(_, name), value| !keep(name, value)).map(|((_, name), _)| name).collect()
    }

    pub fn has_values(&self) -> bool {
        !self.values.is_empty()
    }

    pub fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    /// The names and values of one section.
    pub fn of(&self, role: Role) -> impl Iterator<Item = (&String, &String)> {
        self.values.iter().filter(move |((own, _), _)| *own == role).map(|((_, name), value)| (name, value))
    }

    pub fn from_json(json: &str) -> Result<Parameters> {
        let mut parameters = Parameters::default();
        for (key, content) in serde_json::from_str::<BTreeMap<String, Value>>(json)? {
            match Section::named(&key).with_context(|| format!("unknown key \"{key}\""))? {
                Section::Values(role) => {
                    let values: BTreeMap<String, String> = serde_json::from_value(content)?;
                    values.iter().for_each(|(name, value)| parameters.set(role, name, value));
                }
                Section::Rules(file) => {
                    let rules: Vec<String> = serde_json::from_value(content)?;
                    rules.into_iter().for_each(|rule| parameters.add_rule(file, rule));
                }
            }
        }
        Ok(parameters)
    }

    /// The lines for one of [`RULE_FILES`].
    pub fn rules(&self, file: &str) -> &[String] {
        self.rules.get(file).map_or(&[], Vec::as_slice)
    }

    pub fn set_rules(&mut self, file: &'static str, rules: Vec<String>) {
        self.rules.remove(file);
        rules.into_iter().for_each(|rule| self.add_rule(file, rule));
    }

    fn add_rule(&mut self, file: &'static str, rule: String) {
        self.rules.entry(file).or_default().push(rule);
    }

    pub fn json(&self) -> Value {
        let values = Role::EACH.map(|role| (role.name(), json!(self.of(role).collect::<BTreeMap<_, _>>())));
        values.into_iter().chain(self.rules.iter().map(|(file, rules)| (*file, json!(rules)))).collect()
    }

    /// Reads the operator's text. Of several lines for one parameter the last counts, as in postgresql.conf.
    /// The lines for single nodes are returned separately, because they are no parameters.
    pub fn parse_with_nodes(text: &str) -> Result<(Parameters, Vec<NodeValue>)> {
        let (mut node, mut of_nodes) = (None, Vec::new());
        let (mut parameters, mut section) = (Parameters::default(), Section::Values(Role::All));
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let lines = text.split(['\n', '\r']).map(str::trim).zip(1..);
        for (line, number) in lines.filter(|(line, _)| !is_blank(line)) {
            let place = || format!("line {number}");
            match (line.strip_prefix('['), section) {
                (Some(rest), _) => {
                    let name = rest.split_once(']').filter(|(_, rest)| is_blank(rest)).map(|(name, _)| name);
                    let name = name.map(|name| name.trim().to_ascii_lowercase());
                    let name = name.as_deref();
                    node = name.and_then(|name| name.strip_prefix("node")?.trim().parse().ok()).map(NodeId);
                    section = (node.map(|_| Section::Values(Role::All)).or(name.and_then(Section::named)))
                        .context(
                            "a section is [all], [leader], [follower], [pg_hba], [pg_ident] or [node ID]",
                        )
                        .with_context(place)?;
                }
                // Such a line has three words, as a user name map has.
                (None, Section::Rules(file)) if line.split_whitespace().nth(1) == Some("=") => {
                    bail!(
                        "line {number} sets a parameter in the section [{file}]: put a line [all] before it"
                    )
                }
                (None, Section::Rules(file)) => parameters.add_rule(file, line.to_owned()),
                (None, Section::Values(_)) if is_client_rule(line) => {
                    bail!("line {number} is a client rule: put a line [pg_hba] before it")
                }
                (None, Section::Values(role)) => {
                    let (name, value) = assignment(line).with_context(place)?;
                    match node {
                        Some(id) => of_nodes.push((id, name.to_owned(), value)),
                        None => parameters.set(role, name, &value),
                    }
                }
            }
        }
        Ok((parameters, of_nodes))
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for role in Role::EACH {
            if role != Role::All && self.of(role).next().is_some() {
                text.push_str(&format!("\n[{}]\n", role.name()));
            }
            text.extend(self.of(role).map(|(name, value)| setting_line(name, value)));
        }
        text.extend(self.rules.iter().map(|(file, rules)| format!("\n[{file}]\n{}\n", rules.join("\n"))));
        text
    }

    /// What must change to make `new` of these parameters.
    pub fn changes_to(&self, new: &Parameters) -> Vec<Change> {
        let keys: BTreeSet<_> = self.values.keys().chain(new.values.keys()).collect();
        let values = keys.into_iter().filter(|key| self.values.get(key) != new.values.get(key)).map(|key| {
            let [old, new] = [self, new].map(|version| version.values.get(key).cloned());
            Change::Value { role: key.0, name: key.1.clone(), old, new }
        });
        let rules =
            RULE_FILES.into_iter().filter(|file| self.rules.get(file) != new.rules.get(file)).map(|file| {
                let [old, new] =
                    [self, new].map(|version| version.rules.get(file).cloned().unwrap_or_default());
                Change::Rules { file, old, new }
            });
        values.chain(rules).collect()
    }
}

impl Change {
    pub fn json(&self) -> Value {
        match self {
            Change::Value { role, name, old, new } => {
                json!({"name": name, "role": role.name(), "old": old, "new": new})
            }
            Change::Rules { file, old, new } => {
                json!({"name": file, "role": Role::All.name(), "old": old, "new": new})
            }
        }
    }
}

/// The lines that are removed and added, as diff prints them.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (section, [old, new]): (_, [Vec<String>; 2]) = match self {
            Change::Value { role, name, old, new } => {
                let lines =
                    [old, new].map(|value| value.iter().map(|value| setting_line(name, value)).collect());
                ((*role != Role::All).then(|| role.name()), lines)
            }
            // The order of rules matters, so only their common beginning and end are left out.
            Change::Rules { file, old, new } => {
                let start = old.iter().zip(new).take_while(|(old, new)| old == new).count();
                let ends = old[start..].iter().rev().zip(new[start..].iter().rev());
                let end = ends.take_while(|(old, new)| old == new).count();
                (Some(*file), [old, new].map(|rules| rules[start..rules.len() - end].to_vec()))
            }
        };
        let section = section.map(|name| format!("[{name}] ")).unwrap_or_default();
        let signed = old.iter().map(|line| ('-', line)).chain(new.iter().map(|line| ('+', line)));
        let lines: Vec<String> =
            signed.map(|(sign, line)| format!("{sign} {section}{}", line.trim_end())).collect();
        f.write_str(&lines.join("\n"))
    }
}

fn is_client_rule(line: &str) -> bool {
    const TYPES: [&str; 6] = ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];
    line.split_whitespace().next().is_some_and(|word| TYPES.contains(&word))
}

fn is_blank(text: &str) -> bool {
    let text = text.trim_start();
    text.is_empty() || text.starts_with('#')
}

/// Unlike [`super::setting`], this refuses what it does not understand, because no server has checked the text.
fn assignment(line: &str) -> Result<(&str, String)> {
    let end = line.find(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c)).unwrap_or(line.len());
    let (name, rest) = line.split_at(end);
    ensure!(!name.is_empty() && rest.starts_with([' ', '\t', '=']), "expected NAME = VALUE");
    ensure!(!INCLUDES.contains(&name.to_ascii_lowercase().as_str()), "{name} is not supported here");
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    ensure!(!is_blank(rest), "{name} has no value");
    let (value, rest) = match rest.strip_prefix('\'') {
        Some(quoted) => {
            let (value, rest) = super::quoted::unquote(quoted).context("the closing quote is missing")?;
            (String::from_utf8(value).map_err(|_| anyhow!("the value is not valid UTF-8"))?, rest)
        }
        None => {
            let is_plain = |c: char| c.is_alphanumeric() || "_-+.:/".contains(c);
            let (value, rest) = rest.split_at(rest.find(|c| !is_plain(c)).unwrap_or(rest.len()));
            (value.to_owned(), rest)
        }
    };
    ensure!(is_blank(rest), "the value of {name} must be enclosed in single quotes");
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Parameters> {
        Ok(Parameters::parse_with_nodes(text)?.0)
    }

    #[test]
    fn the_lines_for_a_node_are_no_parameters() {
        let text = "[pg_hba]\nhost a\n[node 2]\nbiha.site = north\n[all]\nx = 1";
        let (parameters, of_nodes) = Parameters::parse_with_nodes(text).expect("valid");
        assert_eq!(parameters, parse("x = 1\n[pg_hba]\nhost a").expect("valid"));
        assert_eq!(of_nodes, [(NodeId(2), "biha.site".to_owned(), "north".to_owned())]);
        assert!(parse("[node two]").is_err());
    }

    #[test]
    fn the_case_of_a_section_is_ignored() {
        let text = "[Leader]\nx = 1\n[ PG_HBA ]\nhost A\n[Node\t2]\nbiha.site = North";
        let expected = "[leader]\nx = 1\n[pg_hba]\nhost A\n[node 2]\nbiha.site = North";
        let [read, expected] = [text, expected].map(|text| Parameters::parse_with_nodes(text).expect(text));
        assert_eq!(read, expected);
    }

    #[test]
    fn text_and_json_read_back() {
        let text = "\u{feff}# c\r\nWork_Mem 4MB#x\rapp.a = 'it''s \\'#\\\\ \\303\\244\\t' # c\n[leader] # c\nwork_mem=8MB";
        let parameters = parse(text).expect("valid");
        let all = json!({"work_mem": "4MB", "app.a": "it's '#\\ \u{e4}\t"});
        assert_eq!(parameters.json(), json!({"all": all, "leader": {"work_mem": "8MB"}, "follower": {}}));
        assert_eq!(parse(&parameters.text()).expect("valid"), parameters);
        assert_eq!(Parameters::from_json(&parameters.json().to_string()).expect("valid"), parameters);
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        for line in
            ["a", "a =", "a = 64 MB", "a = b,c", "a = 'b", "a = 'b\\'", "a: b", "include 'x'", "[referee]"]
        {
            let error = parse(&format!("b = 1\r\n{line}")).expect_err(line);
            assert_eq!(error.to_string(), "line 2", "{line}");
        }
    }

    #[test]
    fn rules_keep_their_order() {
        let [old, new] = ["[pg_hba]\n a \n# c\nb\nc\nd\n[all]\nx=1", "x=1\n[pg_hba]\na\nc\nb\nd"]
            .map(|text| parse(text).expect("valid"));
        assert_eq!(old.json()["pg_hba"], json!(["a", "b", "c", "d"]));
        assert_eq!(parse(&old.text()).expect("valid"), old);
        assert_eq!(Parameters::from_json(&old.json().to_string()).expect("valid"), old);
        let changes: Vec<String> = old.changes_to(&new).iter().map(Change::to_string).collect();
        assert_eq!(changes, ["- [pg_hba] b\n- [pg_hba] c\n+ [pg_hba] c\n+ [pg_hba] b"]);
    }

    #[test]
    fn changes_look_like_a_diff() {
        let [old, new] = ["a=1\nb=1\nc=1", "a=1\nb=2\n[leader]\nc=1"].map(|text| parse(text).expect("valid"));
        let changes: Vec<String> = old.changes_to(&new).iter().map(Change::to_string).collect();
        assert_eq!(changes, ["- b = '1'\n+ b = '2'", "- c = '1'", "+ [leader] c = '1'"]);
    }

    #[test]
    fn a_parameter_is_not_taken_for_a_user_name_map() {
        assert!(parse("[pg_ident]\nwork_mem = '64MB'").is_err());
        assert!(parse("[pg_ident]\nops CN=alice app\n[all]\nwork_mem = '64MB'").is_ok());
    }
}

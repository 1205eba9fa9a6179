//! The findings for people, the problems first, and as JSON for programs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::{Value, json as object};

use super::{DoctorVerdict, Finding, numbers};
use crate::sql::ClusterView;
use crate::terminal::render::address;

/// How many skipped checks are named; more are only counted.
const MAX_NAMED: usize = 4;

impl DoctorVerdict {
    /// Its name in JSON.
    fn name(self) -> &'static str {
        match self {
            DoctorVerdict::Ok => "ok",
            DoctorVerdict::NotChecked => "not_checked",
            DoctorVerdict::Warning => "warning",
            DoctorVerdict::Error => "error",
        }
    }

    fn label(self) -> &'static str {
        match self {
            DoctorVerdict::Ok => "ok",
            DoctorVerdict::NotChecked => "-",
            DoctorVerdict::Warning => "WARNING",
            DoctorVerdict::Error => "ERROR",
        }
    }
}

/// All findings as a list of objects with the same names.
pub fn json(findings: &[Finding]) -> Value {
    let one = |finding: &Finding| {
        object!({
            "check": finding.check,
            "node": finding.node,
            "verdict": finding.verdict.name(),
            "value": finding.value,
            "advice": finding.advice,
            "code": finding.code,
            "since": finding.since.map(biha_health::text::utc),
        })
    };
    findings.iter().map(one).collect()
}

/// The problems by node, then what could not be checked, and one line on all the rest. With `all` every check has its line.
pub fn text(findings: &[Finding], view: &ClusterView, all: bool) -> String {
    let mut text = String::new();
    let nodes = view.nodes.iter().map(|node| Some(node.id));
    for node in [None].into_iter().chain(nodes) {
        let is_shown =
            |finding: &&Finding| finding.node == node && (all || finding.verdict >= DoctorVerdict::Warning);
        let mut shown: Vec<&Finding> = findings.iter().filter(is_shown).collect();
        if shown.is_empty() {
            continue;
        }
        shown.sort_by_key(|finding| Reverse(finding.verdict));
        text.push_str(&heading(node, view));
        shown.iter().for_each(|finding| text.push_str(&lines(finding)));
        text.push('\n');
    }
    if !all {
        text.push_str(&not_checked(findings));
    }
    text + &summary(findings)
}

fn heading(node: Option<i32>, view: &ClusterView) -> String {
    match node.and_then(|id| view.node(id)) {
        Some(node) => format!("node {}, {}\n", node.id, address(&node.host, node.port)),
        None => "the cluster\n".to_owned(),
    }
}

fn lines(finding: &Finding) -> String {
    let label = finding.verdict.label();
    match (&finding.value, &finding.advice) {
        (Some(value), Some(advice)) => {
            let code = finding.code.as_ref().map(|code| format!(" [{code}]")).unwrap_or_default();
            format!("  {label:<7}  {}: {value}{code}\n           {advice}\n", finding.check)
        }
        (value, advice) => {
            let text = value.as_ref().or(advice.as_ref()).map_or("", String::as_str);
            format!("  {label:<7}  {}: {text}\n", finding.check)
        }
    }
}

/// The checks that could not be made, one line for each reason.
fn not_checked(findings: &[Finding]) -> String {
    let mut of_nodes: BTreeMap<(&str, Option<i32>), Vec<&str>> = BTreeMap::new();
    for finding in findings.iter().filter(|finding| finding.verdict == DoctorVerdict::NotChecked) {
        let why = finding.advice.as_deref().unwrap_or_default();
        of_nodes.entry((why, finding.node)).or_default().push(finding.check);
    }
    let mut lines: BTreeMap<(&str, Vec<&str>), Vec<i32>> = BTreeMap::new();
    for ((why, node), checks) in of_nodes {
        lines.entry((why, checks)).or_default().extend(node);
    }
    let mut text = String::new();
    for ((why, checks), nodes) in &lines {
        let checks =
            if checks.len() > MAX_NAMED { format!("{} checks", checks.len()) } else { checks.join(", ") };
        let nodes = if nodes.is_empty() { String::new() } else { format!(" of {}", numbers(nodes, "and")) };
        text.push_str(&format!("skipped: {checks}{nodes}: {why}\n"));
    }
    if text.is_empty() { text } else { text + "\n" }
}

fn summary(findings: &[Finding]) -> String {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    let plural = |count: usize, word: &str| match count {
        1 => format!("1 {word}"),
        _ => format!("{count} {word}s"),
    };
    let mut parts = Vec::new();
    for (verdict, word) in [(DoctorVerdict::Error, "error"), (DoctorVerdict::Warning, "warning")] {
        if count(verdict) > 0 {
            parts.push(plural(count(verdict), word));
        }
    }
    parts.push(format!("{} passed", plural(count(DoctorVerdict::Ok), "check")));
    if count(DoctorVerdict::NotChecked) > 0 {
        parts.push(format!("{} skipped", count(DoctorVerdict::NotChecked)));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    fn findings() -> Vec<Finding> {
        let finding = |check, node, verdict, value: Option<&str>, advice: Option<&str>| Finding {
            code: None,
            since: None,
            check,
            node,
            verdict,
            value: value.map(str::to_owned),
            advice: advice.map(str::to_owned),
        };
        vec![
            finding("leader", None, DoctorVerdict::Ok, Some("node 1 accepts writes"), None),
            finding("clock", Some(1), DoctorVerdict::Warning, Some("it is late"), Some("Set it.")),
            finding("slots", Some(1), DoctorVerdict::Error, Some("one is lost"), Some("Drop it.")),
            finding("clock", Some(2), DoctorVerdict::NotChecked, None, Some("it does not answer")),
            finding("slots", Some(2), DoctorVerdict::NotChecked, None, Some("it does not answer")),
        ]
    }

    fn view() -> ClusterView {
        ClusterView { nodes: vec![node(1, "LEADER_RW"), node(2, "UNKNOWN")], ..ClusterView::default() }
    }

    #[test]
    fn problems_come_first_and_the_rest_is_summed_up() {
        let expected = "\
node 1, db1:5432
  ERROR    slots: one is lost
           Drop it.
  WARNING  clock: it is late
           Set it.

skipped: clock, slots of node 2: it does not answer

1 error, 1 warning, 1 check passed, 2 skipped";
        assert_eq!(text(&findings(), &view(), false), expected);
        assert_eq!(text(&findings()[..1], &view(), false), "1 check passed");
    }

    #[test]
    fn all_checks_can_be_shown() {
        let text = text(&findings(), &view(), true);
        assert!(
            text.starts_with("the cluster\n  ok       leader: node 1 accepts writes\n\nnode 1"),
            "{text}"
        );
        assert!(text.contains("node 2, db2:5432\n  -        clock: it does not answer\n"), "{text}");
    }

    #[test]
    fn json_names_are_stable() {
        let list = json(&findings());
        assert_eq!(list[2]["verdict"], "error");
        assert_eq!(list[3]["verdict"], "not_checked");
        assert_eq!((&list[0]["node"], &list[0]["advice"]), (&Value::Null, &Value::Null));
        for object in list.as_array().expect("a list") {
            let names: Vec<&String> = object.as_object().expect("an object").keys().collect();
            assert_eq!(names, ["advice", "check", "code", "node", "since", "value", "verdict"]);
        }
    }
}

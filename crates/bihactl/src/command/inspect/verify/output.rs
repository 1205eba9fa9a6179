//! The findings of a comparison as text and as JSON.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json as object};

use crate::hint;
use crate::sql::verification::{Comparison, Finding};
use crate::terminal::render::aligned;

/// The worst result. A comparison of nothing proves nothing.
pub fn verdict(findings: &[Finding]) -> Comparison {
    findings.iter().map(|finding| finding.result).max().unwrap_or(Comparison::NotCompared)
}

pub fn json(findings: &[Finding]) -> Value {
    let row = |finding: &Finding| {
        object!({
            "result": finding.result.name(),
            "node": finding.node,
            "kind": finding.kind,
            "database": finding.database,
            "relation": finding.relation,
            "block": finding.block,
            "count": finding.count,
            "detail": finding.detail,
            "hint": finding.hint,
        })
    };
    let total = |result| counts(findings.iter(), result).values().sum::<i64>();
    object!({
        "result": match verdict(findings) {
            Comparison::NotCompared => "incomplete",
            result => result.name(),
        },
        "equal": total(Comparison::Equal),
        "different": total(Comparison::Different),
        "not_compared": total(Comparison::NotCompared),
        "rows": findings.iter().map(row).collect::<Value>(),
    })
}

/// The differences, what was not compared, and the totals of each node. Findings with the same hint share it.
pub fn text(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "nothing was compared".to_owned();
    }
    let mut groups: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for finding in findings.iter().filter(|finding| finding.result != Comparison::Equal) {
        groups.entry((Reverse(finding.result), finding.node, &finding.hint)).or_default().push(line(finding));
    }
    let mut text = String::new();
    for ((_, _, hint), lines) in groups {
        for line in
            lines.into_iter().chain(hint.as_ref().map(|hint| format!("HINT:  {}", hint::with_route(hint))))
        {
            // Any user can name a table, and that name must not control the terminal.
            text += &(line.replace(char::is_control, " ") + "\n");
        }
        text.push('\n');
    }
    text += &totals(findings);
    if verdict(findings) == Comparison::Equal {
        text += "\nthe data is equal on all nodes";
    }
    text
}

fn line(finding: &Finding) -> String {
    let Finding { result, kind, count, .. } = finding;
    let node = match finding.node {
        Some(id) => Some(format!("node {id}")),
        None => (*result == Comparison::Different).then(|| "no majority".to_owned()),
    };
    let items = match finding.block {
        Some(first) if *count > 1 => Some(format!("{kind}s {first} to {}", first + count - 1)),
        Some(first) => Some(format!("{kind} {first}")),
        None => (kind != "node").then(|| amount(kind, *count)),
    };
    let database = finding.database.as_ref().map(|name| format!("database \"{name}\""));
    let relation = finding.relation.as_ref().map(|name| format!("relation {name}"));
    let place: Vec<String> = [node, database, relation, items].into_iter().flatten().collect();
    let parts = [result.name().to_uppercase(), place.join(", "), finding.detail.clone().unwrap_or_default()];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}

fn totals(findings: &[Finding]) -> String {
    const COLUMNS: [Comparison; 3] = [Comparison::Equal, Comparison::Different, Comparison::NotCompared];
    let row = |first: String, cells: [String; 3]| [first].into_iter().chain(cells).collect::<Vec<_>>();
    let mut rows = vec![row("NODE".to_owned(), COLUMNS.map(|result| result.name().to_uppercase()))];
    for node in findings.iter().map(|finding| finding.node).collect::<BTreeSet<_>>() {
        let cells = COLUMNS.map(|result| {
            let counts = counts(findings.iter().filter(|finding| finding.node == node), result);
            let amounts: Vec<String> = counts.into_iter().map(|(kind, count)| amount(kind, count)).collect();
            if amounts.is_empty() { "-".to_owned() } else { amounts.join(", ") }
        });
        rows.push(row(node.map_or_else(|| "?".to_owned(), |id| id.to_string()), cells));
    }
    aligned(rows)
}

/// How many items of each kind have this result.
fn counts<'a>(findings: impl Iterator<Item = &'a Finding>, result: Comparison) -> BTreeMap<&'a str, i64> {
    let mut counts = BTreeMap::new();
    for finding in findings.filter(|finding| finding.result == result) {
        *counts.entry(finding.kind.as_str()).or_default() += finding.count;
    }
    counts
}

fn amount(kind: &str, count: i64) -> String {
    format!("{count} {kind}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(result: Comparison, first: i64, count: i64) -> Finding {
        Finding {
            result,
            node: Some(2),
            kind: "block".to_owned(),
            database: Some("shop".to_owned()),
            relation: Some("public.\"a\x1bb\"".to_owned()),
            block: Some(first),
            count,
            detail: Some("why".to_owned()),
            hint: Some("Act.".to_owned()),
        }
    }

    #[test]
    fn differences_are_located_and_share_their_hint() {
        let text = text(&[blocks(Comparison::Different, 3, 1), blocks(Comparison::Different, 7, 2)]);
        let place = "DIFFERENT: node 2, database \"shop\", relation public.\"a b\"";
        let expected = format!("{place}, block 3: why\n{place}, blocks 7 to 8: why\nHINT:  Act.\n\n");
        assert!(text.starts_with(&expected) && text.contains("3 blocks"), "{text}");
    }

    #[test]
    fn what_was_not_compared_is_never_equal() {
        let findings = [Comparison::Equal, Comparison::NotCompared, Comparison::Different]
            .map(|result| blocks(result, 0, 5));
        for (count, result) in ["incomplete", "equal", "incomplete", "different"].into_iter().enumerate() {
            assert_eq!(json(&findings[..count])["result"], result);
            assert_eq!(text(&findings[..count]).contains("is equal"), result == "equal");
        }
    }
}

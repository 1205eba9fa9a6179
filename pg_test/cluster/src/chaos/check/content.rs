//! Checks the tables at the end of a round: all nodes have the same rows, and the rows are those that must be there.

use anyhow::Result;

use crate::chaos::fault::SHARED_ROWS;
use crate::chaos::workload::TOTAL_BALANCE;
use crate::cluster::Cluster;

/// Tables that are small enough to be shown whole in a violation.
const SMALL: [&str; 2] = ["account", "register"];
/// The number of rows in the table that rewinds change, and the number of different signs. Each change turns the sign of all
/// rows, so rows with different signs come from a change that was rewound in part.
const SHARED: &str = "SELECT count(*) || ' rows, ' || count(DISTINCT sign(n)) || ' sign' FROM shared";

/// Describes what is wrong with the tables of a cluster that is healthy and whose nodes have replayed everything.
pub fn violations(cluster: &Cluster) -> Result<Vec<String>> {
    let leader = cluster.leader()?;
    let mut found = Vec::new();
    let was_rewound = leader.value("SELECT to_regclass('shared') IS NOT NULL")? == "t";
    for table in SMALL.into_iter().chain(["bulk"]).chain(was_rewound.then_some("shared")) {
        let rows = "string_agg(t::text, ' ' ORDER BY t::text)";
        let what =
            if SMALL.contains(&table) { rows.to_owned() } else { format!("md5(coalesce({rows}, ''))") };
        let sql = format!("SELECT {what} FROM {table} t");
        let rows_of_leader = leader.value(&sql)?;
        for node in cluster.others(leader.id) {
            found.extend(different_rows(table, (leader.id, &rows_of_leader), (node.id, &node.value(&sql)?)));
        }
    }
    found.extend(wrong_value(
        "the sum of all accounts",
        &leader.value("SELECT sum(balance) FROM account")?,
        TOTAL_BALANCE,
    ));
    if was_rewound {
        let expected = format!("{SHARED_ROWS} rows, 1 sign");
        found.extend(wrong_value("table shared", &leader.value(SHARED)?, expected));
    }
    Ok(found)
}

/// Describes the difference if a node has other rows than the leader. Both are given with their number and their rows.
fn different_rows(table: &str, leader: (u32, &str), node: (u32, &str)) -> Option<String> {
    (leader.1 != node.1).then(|| {
        let [(leader, rows), (node, others)] = [leader, node];
        format!("table {table} of node {node} is {others}, and of the leader, node {leader}, {rows}")
    })
}

fn wrong_value(name: &str, is: &str, expected: impl ToString) -> Option<String> {
    let expected = expected.to_string();
    (is != expected).then(|| format!("{name} is {is} in the end, and not {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_rows_than_the_leaders_and_other_sums_than_at_first_are_found() {
        let rows = "(1,90) (2,110)";
        assert_eq!(different_rows("account", (1, rows), (2, rows)), None);
        // The sum is the same, and the rows differ.
        assert!(
            different_rows("account", (1, rows), (2, "(1,95) (2,105)"))
                .is_some_and(|text| text.contains("node 2"))
        );
        assert_eq!(wrong_value("the sum", "800", 800), None);
        assert!(wrong_value("the sum", "790", 800).is_some());
    }
}

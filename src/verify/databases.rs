//! Compares whole databases, or chosen tables, on all nodes.

use std::collections::{BTreeSet, HashMap};

use biha_core::Findings;

use super::catalog::{self, Name};
use super::comparison::Comparison;
use super::connection::Addresses;
use super::names::qualified;
pub use super::nodes::Limits;
use super::nodes::Nodes;
use super::protocol::{Item, Overview, Request, Target};
use super::report::{ComparisonReport, Finding, Kind, RelationVerdict};
use super::{Caller, Error};
use crate::pg::pages::raw_catalog::{Database, Relation};

/// What to compare. `None` selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub databases: Option<BTreeSet<String>>,
    pub tables: Option<BTreeSet<TableName>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    /// `None` matches every schema.
    pub schema: Option<String>,
    pub name: String,
}

/// Runs the comparison, and stores its summary on the nodes. The caller submits the findings to the record of doubts.
pub fn verify(
    addresses: &Addresses,
    selection: &Selection,
    limits: Limits,
    caller: &dyn Caller,
) -> Result<(ComparisonReport, Findings), Error> {
    let mut comparison =
        Comparison::new(Nodes::connect(addresses, addresses.nodes.keys().copied(), limits, caller));
    compare(&mut comparison, selection)?;
    let Comparison { mut nodes, report, .. } = comparison;
    let summary = report.summary();
    if summary.different > 0 || *selection == Selection::default() {
        // A node that cannot store the summary keeps its last one, whose age shows that.
        let _ = nodes.ask::<()>(&nodes.all(), &Request::Record(summary));
    }
    let findings = report.for_record(addresses.began, *selection == Selection::default());
    Ok((report, findings))
}

pub(super) fn compare(comparison: &mut Comparison<'_>, selection: &Selection) -> Result<(), Error> {
    let overview = comparison.nodes.begin()?;
    select(comparison, &overview, selection)?;
    if comparison.nodes.followers().is_empty() {
        let leader = Some(comparison.nodes.leader);
        comparison.report.add(Finding::new(
            RelationVerdict::NotCompared,
            leader,
            Kind::Node,
            "no other node has data",
            "Add a node with \"bihactl add\".",
        ));
        return Ok(());
    }
    let sizes = comparison.compare_files()?;
    let blocks = sizes.into_iter().map(|(storage, blocks)| Item {
        target: comparison.catalog.contents(storage),
        first: 0,
        count: *blocks.end(),
    });
    let known = overview.transactions;
    let transactions = Item {
        target: Target::Transactions,
        first: known.start as u32,
        count: known.end.saturating_sub(known.start) as u32,
    };
    let items: Vec<Item> = blocks.chain([transactions]).collect();
    comparison.finish(&items)
}

/// Fills the catalog of the comparison.
fn select(comparison: &mut Comparison<'_>, overview: &Overview, selection: &Selection) -> Result<(), Error> {
    let existing: BTreeSet<&String> = overview.databases.iter().map(|database| &database.name).collect();
    if let Some(name) = selection.databases.iter().flatten().find(|name| !existing.contains(name)) {
        return Err(Error::UnknownDatabase(name.clone()));
    }
    let mut unknown = selection.tables.clone().unwrap_or_default();
    let is_selected = |database: &&Database| {
        selection.databases.as_ref().is_none_or(|names| names.contains(&database.name))
    };
    for database in overview.databases.iter().filter(is_selected) {
        let Some(relations) = list_or_report(comparison, database)? else {
            unknown.clear();
            continue;
        };
        let Some(tables) = &selection.tables else {
            relations.iter().for_each(|relation| comparison.catalog.add(database, relation));
            continue;
        };
        let mut chosen = Vec::new();
        for relation in &relations {
            let names = [None, Some(relation.schema.clone())]
                .map(|schema| TableName { schema, name: relation.name.clone() });
            for name in names.iter().filter(|name| tables.contains(name)) {
                unknown.remove(name);
                chosen.push(relation.oid);
            }
        }
        add_with_parts(comparison, database, &relations, chosen);
    }
    unknown
        .first()
        .map_or(Ok(()), |table| Err(Error::UnknownTable(qualified(table.schema.iter().chain([&table.name])))))
}

fn add_with_parts(
    comparison: &mut Comparison<'_>,
    database: &Database,
    relations: &[Relation],
    mut chosen: Vec<u32>,
) {
    let mut remaining: HashMap<u32, &Relation> =
        relations.iter().map(|relation| (relation.oid, relation)).collect();
    while let Some(oid) = chosen.pop() {
        let Some(relation) = remaining.remove(&oid) else { continue };
        comparison.catalog.add(database, relation);
        match relation.storage.filter(|storage| storage.is_unlogged) {
            None => chosen.extend(&relation.parts),
            Some(storage) => {
                let finding = Finding::new(
                    RelationVerdict::NotCompared,
                    None,
                    Kind::File,
                    "the relation is unlogged, so only the leader has its rows",
                    "",
                );
                comparison
                    .report
                    .add(Finding { name: comparison.catalog.name(Target::File(storage)), ..finding });
            }
        }
    }
}

/// The relations of a database; `None` if the leader cannot list them, which the report then says.
pub(super) fn list_or_report(
    comparison: &mut Comparison<'_>,
    database: &Database,
) -> Result<Option<Vec<Relation>>, Error> {
    let listed = catalog::list(&mut comparison.nodes, database.oid)?.inspect_err(|why| {
        let detail = format!("the leader cannot list the relations of this database: {why}");
        let hint = "Repair the leader's catalog with \"bihactl repair\", or switch over, and repeat the verification.";
        let name = Name { database: Some(database.name.clone()), relation: None };
        comparison.report.add(Finding { name, ..Finding::new(RelationVerdict::NotCompared, None, Kind::File, detail, hint) });
    });
    Ok(listed.ok())
}

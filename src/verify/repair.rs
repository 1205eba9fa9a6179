//! Verifies a repair of this node: compares everything that the discarded WAL could have changed.

use std::time::{Duration, Instant};

use biha_core::{Findings, NodeId};
use rangemap::RangeInclusiveSet;

use super::catalog::represents_map;
use super::comparison::Comparison;
use super::connection::Addresses;
use super::databases::{self, Selection, list_or_report};
use super::nodes::{Limits, Nodes};
use super::protocol::{Item, Request, Target};
use super::repair_verdict::{Participants, RepairVerdict, about};
use super::report::{Kind, RelationVerdict};
use super::{Caller, Error};
use crate::pg::pages::page_digest::Method;
use crate::wal::footprint::Footprint;

/// The longest wait for the replay of another follower.
const MAX_LAG_OF_OTHERS: Duration = Duration::from_secs(10);

/// A follower compares itself with the leader, and a leader with all followers.
pub fn verify(
    addresses: &Addresses,
    me: NodeId,
    footprint: &Footprint,
    caller: &dyn Caller,
) -> Result<(RepairVerdict, Findings), Error> {
    let (began, leads) = (Instant::now(), addresses.leader == me);
    let run = |others: Vec<NodeId>, max_lag| {
        let mut comparison =
            Comparison::new(Nodes::connect(addresses, others, Limits { max_rate: None, max_lag }, caller));
        comparison.repaired_at = Some(footprint.fork);
        match footprint.unknown {
            Some(_) => databases::compare(&mut comparison, &Selection::default())?,
            None => compare(&mut comparison, footprint)?,
        }
        comparison
            .nodes
            .failure(me)
            .map_or(Ok((comparison.report, comparison.overwritten)), |error| Err(error.clone()))
    };
    let with_all = || run(addresses.nodes.keys().copied().collect(), MAX_LAG_OF_OTHERS);
    let (mut report, overwritten) = if leads { with_all()? } else { run(vec![me], Duration::MAX)? };
    let participants =
        Participants { me, leader: addresses.leader, nodes: addresses.nodes.keys().copied().collect() };
    if participants.others_could_decide(&report.findings()) {
        let (second, _) = with_all()?;
        if participants.has_decided(&second.findings()) {
            report = second;
        }
    }
    let (findings, for_record) = (report.findings(), report.for_record(addresses.began, false));
    if let Some(outcome) = participants.outcome(&findings) {
        if let RepairVerdict::NeedsRebuild(_) = outcome {
            // No standing reports this difference, so the repair passes only when the leader has stored it.
            let limits = Limits { max_rate: None, max_lag: Duration::ZERO };
            Nodes::connect(addresses, [], limits, caller)
                .ask_leader::<()>(&Request::Record(report.summary()))?;
        }
        return Ok((outcome, for_record));
    }
    let equal = about(&findings, RelationVerdict::Equal, me);
    let [blocks, files, transactions] = [Kind::Block, Kind::File, Kind::Transaction]
        .map(|kind| equal.iter().find(|found| found.kind == kind).map_or(0, |found| found.count));
    let passed = RepairVerdict::Passed(format!(
        "{blocks} blocks, {files} files and {transactions} transactions are equal to those of {}, and newer WAL has overwritten \
         {overwritten} blocks ({} ms)",
        if leads { "the followers".into() } else { format!("node {}", addresses.leader) },
        began.elapsed().as_millis()
    ));
    Ok((passed, for_record))
}

fn compare(comparison: &mut Comparison<'_>, footprint: &Footprint) -> Result<(), Error> {
    let overview = comparison.nodes.begin()?;
    let is_whole = |database| footprint.databases.contains(&database);
    let touched_databases: std::collections::BTreeSet<u32> =
        footprint.relations.keys().map(|locator| locator.database()).collect();
    for (index, database) in overview.databases.iter().enumerate() {
        // Any database lists the shared catalogs.
        if !(is_whole(database.oid)
            || touched_databases.contains(&database.oid)
            || index == 0 && touched_databases.contains(&0))
        {
            continue;
        }
        for relation in list_or_report(comparison, database)?.unwrap_or_default() {
            let locator = relation.storage.map(|storage| storage.locator);
            // The rewrite of a mapped catalog changes the map.
            if represents_map(&relation)
                || locator
                    .is_some_and(|own| is_whole(own.database()) || footprint.relations.contains_key(&own))
            {
                comparison.catalog.add(database, &relation);
            }
        }
    }
    let mut items = Vec::new();
    for (storage, lengths) in comparison.compare_files()? {
        let mut touched = footprint.relations.get(&storage.locator).cloned().unwrap_or_default();
        // The lengths may differ by empty pages, so the blocks that a node lacks are compared instead.
        touched
            .blocks
            .insert(if is_whole(storage.locator.database()) { 0 } else { *lengths.start() }..=u32::MAX);
        if storage.method != Method::Heap {
            touched.blocks.insert(0..=0);
        }
        touched.blocks.remove(*lengths.end()..=u32::MAX);
        items.extend(items_of(Target::Blocks(storage), &touched.blocks));
    }
    let mut transactions = footprint.transactions.clone();
    transactions.extend(overview.prepared_transactions.iter().map(|xid| *xid..=*xid));
    items.extend(items_of(Target::Transactions, &transactions));
    comparison.finish(&items)
}

fn items_of(target: Target, elements: &RangeInclusiveSet<u32>) -> impl Iterator<Item = Item> {
    elements.iter().map(move |range| Item {
        target,
        first: *range.start(),
        count: (range.end() - range.start()).saturating_add(1),
    })
}

//! Names the nodes that are wrong about an element on which the nodes disagree.

use std::collections::BTreeMap;

use biha_core::{NodeId, Standing};

use super::{Comparison, Open};
use crate::pg::pages::page_digest::Method;
use crate::verify::catalog::Name;
use crate::verify::protocol::{Target, Value};
use crate::verify::report::{Finding, RelationVerdict};

/// The leader's writes reach all nodes, so a later comparison may no longer show what the index has caused.
const WRONG_INDEX_ON_LEADER: &str = " Do so at once, because a wrong unique index on the leader accepts duplicate rows. If REINDEX finds \
    such rows, remove them and repeat it, even if the nodes have become equal.";

/// A statement that rebuilds data on all nodes.
#[derive(Clone, Copy)]
enum Rebuild {
    Index,
    /// VACUUM alone would clear a wrong bit without WAL, and so only on the leader.
    Map,
}

/// What speaks against one node, or against all nodes of a dispute.
struct Suspicion {
    nodes: Vec<NodeId>,
    standing: Standing,
    detail: String,
}

impl Suspicion {
    fn against(id: NodeId, standing: Standing, detail: &str) -> Suspicion {
        Suspicion { nodes: vec![id], standing, detail: detail.to_owned() }
    }
}

impl Comparison<'_> {
    /// A node with a defect is wrong. Among the other nodes, those outside the majority are wrong.
    pub(super) fn blame(&mut self, mut open: Open) {
        self.apply_file_defects(&mut open);
        let map_defects = separate_map_defects(&mut open);
        let (item, leaders) = (open.item, open.readings[0].1.clone());
        let is_same_version = open
            .readings
            .iter()
            .all(|(_, reading)| reading.lsn == leaders.lsn && reading.digests().next().is_some());
        if is_same_version
            && matches!(item.target, Target::Blocks(storage) if storage.method == Method::Other)
        {
            let detail = "the page has the leader's LSN but other bytes, which the extension's access method may allow";
            self.abandon(
                item,
                std::mem::take(&mut open.undecided),
                detail,
                "Check the relation with the extension's own tools.",
            );
            return self.keep(open);
        }
        let mut groups: BTreeMap<u64, Vec<NodeId>> = BTreeMap::new();
        let mut wrong = Vec::new();
        for (id, reading) in &open.readings {
            match &reading.value {
                Value::Digest(digest) => groups.entry(*digest).or_default().push(*id),
                Value::Defect(why) if reading.is_unreadable => {
                    wrong.push(Suspicion::against(*id, Standing::Corrupt, why))
                }
                Value::Defect(why) => wrong.push(Suspicion::against(*id, Standing::Differs, why)),
                Value::Truncated => {}
            }
        }
        match leaders.value {
            Value::Digest(digest) => groups.entry(digest).or_default().extend(&open.matched),
            _ => open.matched.iter().for_each(|id| self.report.count(RelationVerdict::Equal, *id, item)),
        }
        let mut groups: Vec<Vec<NodeId>> = groups.into_values().collect();
        groups.iter_mut().for_each(|group| group.sort());
        groups.sort();
        // The majority must also hold without the nodes that are known to be wrong. Such a node could otherwise outvote the intact node,
        // together with an earlier copy of its data.
        let sizes = |group: &[NodeId]| {
            [group.len(), group.iter().filter(|id| !self.nodes.wrong.contains(id)).count()]
        };
        let totals = sizes(&groups.concat());
        let prevails = |group: &Vec<NodeId>| {
            sizes(group).into_iter().zip(totals).all(|(own, all)| 2 * own > all || all == 0)
        };
        let majority = groups.iter().position(prevails).map(|index| groups.remove(index));
        let what = subject(item.target);
        match &majority {
            Some(majority) => {
                let detail = format!("{what} differs from that of {}", names(majority));
                wrong.extend(
                    groups.iter().flatten().map(|id| Suspicion::against(*id, Standing::Differs, &detail)),
                );
                // A single intact copy was compared with nothing.
                if majority.len() > 1 {
                    let intact = majority.iter().filter(|id| !map_defects.contains_key(id));
                    intact.for_each(|id| self.report.count(RelationVerdict::Equal, *id, item));
                }
            }
            None if groups.is_empty() => {}
            None => {
                let sides: Vec<String> = groups.iter().map(|group| names(group)).collect();
                let detail = format!("{what} differs between {}", sides.join(" and "));
                wrong.push(Suspicion { nodes: groups.concat(), standing: Standing::Disputed, detail });
            }
        }
        let rebuild = self.catalog.is_index(item.target).then_some(Rebuild::Index);
        let majority = majority.unwrap_or_default();
        for suspicion in wrong {
            self.report_difference(&open, suspicion, rebuild, &majority);
        }
        // The other findings cover a node whose page is wrong too.
        let (wrong_maps, right_maps): (Vec<NodeId>, Vec<NodeId>) =
            majority.iter().partition(|id| map_defects.contains_key(id));
        for id in wrong_maps {
            let suspicion = Suspicion::against(id, Standing::Differs, &map_defects[&id]);
            self.report_difference(&open, suspicion, Some(Rebuild::Map), &right_maps);
        }
    }

    /// `right` has the nodes that are known to be right about this element.
    fn report_difference(
        &mut self,
        open: &Open,
        suspicion: Suspicion,
        rebuild: Option<Rebuild>,
        right: &[NodeId],
    ) {
        let Suspicion { nodes, standing, detail } = suspicion;
        let is_leader_right = right.contains(&self.nodes.leader);
        let node = nodes.first().copied().filter(|_| standing != Standing::Disputed);
        let mut hint = match rebuild {
            Some(rebuild) => self.rebuild_hint(rebuild, open.item.target, node.filter(|_| is_leader_right)),
            None => self.reclone_hint(node.filter(|_| !right.is_empty())),
        };
        if matches!(rebuild, Some(Rebuild::Index)) && !is_leader_right {
            hint.push_str(WRONG_INDEX_ON_LEADER);
        }
        let finding = Finding {
            needs_rebuild: rebuild.is_some() && !is_leader_right,
            evidence: open.readings.clone(),
            ..self.finding(RelationVerdict::Different, node, open.item, &detail, &hint)
        };
        self.report.add_difference(finding, &nodes, standing);
    }

    /// The remedy for data that a statement rebuilds. `follower` is the only wrong node, if a re-clone would help too.
    fn rebuild_hint(&self, rebuild: Rebuild, target: Target, follower: Option<NodeId>) -> String {
        let Name { database, relation } = self.catalog.name(target);
        let database = database.map_or("any database".into(), |name| format!("database \"{name}\""));
        let other_way =
            follower.map(|id| format!(" Or run \"bihactl reclone --id {id}\".")).unwrap_or_default();
        let relation = relation.unwrap_or_default();
        let statement = match rebuild {
            Rebuild::Index => format!("\"REINDEX INDEX {relation}\""),
            Rebuild::Map => format!(
                "\"SELECT pg_truncate_visibility_map({})\" (from the extension pg_visibility) and then \"VACUUM {relation}\"",
                biha_io::quote::sql_literal(&relation)
            ),
        };
        format!("On the leader, run {statement} in {database}, and repeat the verification.{other_way}")
    }

    /// The remedy for other data. `outvoted` is the wrong node, if another node is known to be right.
    fn reclone_hint(&self, outvoted: Option<NodeId>) -> String {
        match outvoted {
            Some(id) if id == self.nodes.leader => format!(
                "Node {id} is the leader. Switch over to a node without differences with \"bihactl switchover --to\", and then run \
                 \"bihactl reclone --id {id}\"."
            ),
            Some(id) => format!("Run \"bihactl reclone --id {id}\". Until then the node gets no readers, and leads only if no other can."),
            None => "No node is known to be right. Back up every node, and check the relation on each with amcheck. Then follow the remedy \
                     of \"bihactl status\", which asks for the intact node."
                .to_owned(),
        }
    }

    /// The pages of a missing file are read as empty pages, which must not count as a vote against the nodes that have the file. A file is
    /// decided no later than its pages.
    fn apply_file_defects(&mut self, open: &mut Open) {
        let Some(storage) = open.item.target.storage() else { return };
        for (id, reading) in &mut open.readings {
            match (open.item.target, &reading.value) {
                (Target::File(_), Value::Defect(why)) => {
                    self.file_defects.insert((storage, *id), why.clone());
                }
                _ => {
                    if let Some(why) = self.file_defects.get(&(storage, *id)) {
                        reading.value = Value::Defect(why.clone());
                    }
                }
            }
        }
    }
}

/// Returns the defects that are only in a visibility map, and lets those nodes vote with their pages.
fn separate_map_defects(open: &mut Open) -> BTreeMap<NodeId, String> {
    let mut defects = BTreeMap::new();
    for (id, reading) in &mut open.readings {
        if let (Value::Defect(why), Some(digest)) = (&reading.value, reading.digest_without_map) {
            defects.insert(*id, why.clone());
            reading.value = Value::Digest(digest);
        }
    }
    defects
}

fn subject(target: Target) -> &'static str {
    match target {
        Target::File(_) => "the file",
        Target::Blocks(_) => "the page",
        Target::Sequence(..) => "the sequence's value",
        Target::RelationMap(_) => "the file pg_filenode.map",
        Target::Transactions => "the status (committed, prepared or neither)",
    }
}

fn names(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

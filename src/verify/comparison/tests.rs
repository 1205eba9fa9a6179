//! The rules of the comparison, with simulated nodes. Node 1 leads.
#![allow(clippy::unwrap_used, reason = "tests")]

use biha_core::Position;

use super::*;
use crate::pg::pages::page_digest::Method;
use crate::pg::pages::raw_catalog::{Database, Relation, Storage};
use crate::pg::place::Locator;
use crate::verify::Caller;
use crate::verify::connection::Channel;
use crate::verify::nodes::Limits;
use crate::verify::protocol::{Readings, Request, decode, encode};

const STORAGE: Storage =
    Storage { locator: Locator([1663, 5, 16384]), method: Method::Heap, is_unlogged: false };
const BLOCKS: u32 = 1000;
const END: Position = Position { timeline: 2, lsn: Lsn(500) };

fn table() -> Relation {
    Relation {
        oid: 16384,
        schema: "public".into(),
        name: "t".into(),
        storage: Some(STORAGE),
        parts: Vec::new(),
        increment: None,
        is_index: false,
    }
}

#[derive(Clone)]
struct Simulated {
    /// The version of blocks 70 and 71 at the n-th request, which is both their digest and their LSN.
    version: fn(u64) -> u64,
    replayed: Position,
    relations: Vec<Relation>,
    is_down: bool,
    is_wrong: bool,
    requests: u64,
    answer: String,
}

fn node(version: fn(u64) -> u64) -> Simulated {
    Simulated {
        version,
        replayed: END,
        relations: vec![table()],
        is_down: false,
        is_wrong: false,
        requests: 0,
        answer: String::new(),
    }
}

impl Channel for Simulated {
    fn send(&mut self, request: &str, _: &dyn Caller) -> Result<(), Error> {
        self.requests += 1;
        let read = |item: &Item| {
            let version =
                if item.elements().any(|block| block / 2 == 35) { (self.version)(self.requests) } else { 0 };
            Reading { lsn: Lsn(version), ..Reading::new(Value::Digest(version)) }
        };
        self.answer = match decode(request).unwrap() {
            Request::Read { items, .. } => encode(&Readings {
                items: items.iter().map(read).collect(),
                position: Some(END),
                images_since: Some(Lsn(100)),
            }),
            Request::AwaitReplay(_) => encode(&self.replayed),
            Request::Relations(_) => encode(&Ok::<_, String>(&self.relations)),
            other => panic!("{other:?}"),
        };
        Ok(())
    }

    fn receive(&mut self, _: &dyn Caller) -> Result<String, Error> {
        if self.is_down { Err(Error::NoAnswer(NodeId(3), "down".into())) } else { Ok(self.answer.clone()) }
    }
}

impl Caller for () {
    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// The findings other than equal ones, as "verdict node first+count".
fn compare(nodes: &[Simulated], repaired_at: Option<Lsn>) -> Result<Vec<String>, Error> {
    let channels =
        (1..).zip(nodes).map(|(id, node)| (NodeId(id), Box::new(node.clone()) as Box<dyn Channel>));
    let mut comparison = Comparison::new(Nodes::new(
        NodeId(1),
        channels,
        Limits { max_rate: None, max_lag: Duration::ZERO },
        &(),
    ));
    comparison.repaired_at = repaired_at;
    comparison.nodes.wrong =
        (1..).zip(nodes).filter(|(_, node)| node.is_wrong).map(|(id, _)| NodeId(id)).collect();
    comparison.catalog.add(&Database { oid: 5, name: "d".into(), tablespace: 1663, encoding: 6 }, &table());
    comparison.finish(&[Item { target: Target::Blocks(STORAGE), first: 0, count: BLOCKS }])?;
    let findings = comparison.report.findings();
    for id in comparison.nodes.all() {
        let own = findings.iter().filter(|finding| finding.node == Some(id) && finding.kind == Kind::Block);
        assert!(
            (BLOCKS - 2..=BLOCKS).contains(&own.map(|finding| finding.count as u32).sum()),
            "{findings:?}"
        );
    }
    let show = |f: &Finding| {
        format!("{} {} {}+{}", f.verdict.name(), f.node.unwrap_or_default(), f.first().unwrap_or(0), f.count)
    };
    Ok(findings.iter().filter(|finding| finding.verdict != RelationVerdict::Equal).map(show).collect())
}

#[test]
fn the_minority_is_wrong_even_if_it_leads() {
    let found = |nodes: &[Simulated]| compare(nodes, None).unwrap();
    assert_eq!(found(&[node(|_| 1), node(|_| 1), node(|_| 2)]), ["different 3 70+2"]);
    assert_eq!(found(&[node(|_| 2), node(|_| 1), node(|_| 1)]), ["different 1 70+2"]);
    assert_eq!(found(&[node(|_| 1), node(|_| 2), node(|_| 3)]), ["different 0 70+2"]);
    assert_eq!(found(&[node(|_| 1), node(|_| 2)]), ["different 0 70+2"]);
}

#[test]
fn a_node_that_is_known_to_be_wrong_decides_nothing() {
    let wrong = || Simulated { is_wrong: true, ..node(|_| 2) };
    assert_eq!(compare(&[node(|_| 1), wrong(), node(|_| 2)], None).unwrap(), ["different 0 70+2"]);
    assert_eq!(compare(&[node(|_| 1), wrong()], None).unwrap(), ["different 0 70+2"]);
    assert_eq!(compare(&[node(|_| 1), wrong(), node(|_| 1)], None).unwrap(), ["different 2 70+2"]);
}

#[test]
fn a_passing_difference_and_a_dropped_relation_raise_no_alarm() {
    assert_eq!(compare(&[node(|n| u64::from(n > 2)), node(|_| 1)], None), Ok(Vec::new()));
    assert_eq!(
        compare(&[Simulated { relations: Vec::new(), ..node(|_| 1) }, node(|_| 2)], None),
        Ok(Vec::new())
    );
}

#[test]
fn what_cannot_be_compared_is_counted() {
    let with = |third| compare(&[node(|_| 1), node(|_| 1), third], None);
    let replayed =
        |timeline, lsn| Simulated { replayed: Position { timeline, lsn: Lsn(lsn) }, ..node(|_| 2) };
    assert_eq!(with(replayed(2, 499)).unwrap(), ["not compared 3 70+2"]);
    assert_eq!(with(replayed(1, 900)).unwrap(), ["not compared 3 70+2"]);
    assert_eq!(with(replayed(3, 900)).unwrap(), ["not compared 3 0+1", "not compared 3 0+64"]);
    assert_eq!(
        with(Simulated { is_down: true, ..node(|_| 1) }).unwrap(),
        ["not compared 3 0+1", "not compared 3 0+1000"]
    );
}

#[test]
fn a_changing_page_passes_only_with_an_image_after_the_repair() {
    let busy = [node(|n| 200 + 2 * n), node(|n| 201 + 2 * n)];
    assert_eq!(compare(&busy, None).unwrap(), ["not compared 2 70+2"]);
    assert_eq!(compare(&busy, Some(Lsn(101))).unwrap(), ["not compared 2 70+2"]);
    assert_eq!(compare(&busy, Some(Lsn(100))), Ok(Vec::new()));
    assert_eq!(compare(&[node(|_| 200), node(|_| 201)], Some(Lsn(100))).unwrap(), ["different 0 70+2"]);
}

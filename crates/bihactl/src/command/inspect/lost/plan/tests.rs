//! A ledger loses random transactions, and receives other transactions afterwards. The planned changes must keep it balanced.

use std::collections::{BTreeMap, BTreeSet};

use super::super::row_history::RelationFile;
use super::super::row_history::{RowHistory, RowLocation};
use super::*;

const SEEDS: u64 = 3000;
const ACCOUNTS: u32 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Account(u32),
    /// A pending transfer to this account. The amount has left the sender's account.
    Order {
        id: u32,
        to: u32,
    },
}

type Rows = BTreeMap<Key, i64>;

/// A heap that reuses the slots of ended versions at once, as pruning may.
#[derive(Clone, Default)]
struct Ledger {
    versions: BTreeMap<Key, (i64, u16, Xid)>,
    next_id: u32,
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u32) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as u32 % limit
    }
}

fn slot(number: u16) -> RowLocation {
    RowLocation {
        file: RelationFile { database: 5, number: 1 },
        block: (number / 4).into(),
        offset: number % 4,
    }
}

impl Ledger {
    fn rows(&self) -> Rows {
        self.versions.iter().map(|(key, version)| (*key, version.0)).collect()
    }

    fn write(&mut self, key: Key, value: Option<i64>, xid: Xid, history: &mut RowHistory) {
        let used: BTreeSet<u16> = self.versions.values().map(|version| version.1).collect();
        let free = (0..).find(|number| !used.contains(number)).unwrap_or_default();
        let old = self.versions.remove(&key);
        old.iter().for_each(|old| history.end(slot(old.1), xid));
        if let Some(value) = value {
            self.versions.insert(key, (value, free, xid));
            match old {
                None if xid.is_multiple_of(3) => history.copy(slot(free).file, slot(free).block, xid),
                _ => history.create(slot(free), xid),
            }
        }
    }

    /// Runs a transfer, places or executes an order, or opens an account.
    fn run(&mut self, xid: Xid, random: &mut Random, history: &mut RowHistory) {
        let rows = self.rows();
        let accounts: Vec<u32> =
            rows.keys().filter_map(|key| if let Key::Account(id) = key { Some(*id) } else { None }).collect();
        let [from, to] = [(); 2].map(|()| accounts[random.below(accounts.len() as u32) as usize]);
        let (amount, id) = (rows[&Key::Account(from)].min(random.below(3).into()), self.next_id);
        self.next_id += 1;
        let steps = match (random.below(4), rows.iter().next_back()) {
            (0, _) => vec![(Key::Account(from), Some(-amount)), (Key::Order { id, to }, Some(amount))],
            (1, Some((order @ Key::Order { to, .. }, amount))) => {
                vec![(*order, None), (Key::Account(*to), Some(*amount))]
            }
            (2, _) => vec![(Key::Account(from), Some(-amount)), (Key::Account(id), Some(amount))],
            _ => vec![(Key::Account(from), Some(-amount)), (Key::Account(to), Some(amount))],
        };
        for (key, added) in steps {
            let value = added.map(|added| self.versions.get(&key).map_or(0, |version| version.0) + added);
            self.write(key, value, xid, history);
        }
    }
}

/// The cluster's rows after the planned changes, and the numbers of repeated and of omitted changes.
fn recover(seed: u64, follows_rows: bool) -> (Rows, usize, usize) {
    let (mut random, mut ignored, mut history) = (Random(seed), RowHistory::default(), RowHistory::default());
    let mut fork = Ledger { next_id: ACCOUNTS, ..Ledger::default() };
    (0..ACCOUNTS).for_each(|id| fork.write(Key::Account(id), Some(10), 1, &mut ignored));
    (100..100 + random.below(5)).for_each(|xid| fork.run(xid, &mut random, &mut ignored));
    let (mut end, mut cluster) = (fork.clone(), fork.clone());
    // Sequences skip values in a failover, but not always enough.
    cluster.next_id += random.below(20);
    (200..201 + random.below(10)).for_each(|xid| end.run(xid, &mut random, &mut history));
    (300..300 + random.below(3)).for_each(|xid| cluster.run(xid, &mut random, &mut ignored));

    let keys = Vec::from_iter(BTreeSet::from_iter(fork.versions.keys().chain(end.versions.keys()).copied()));
    let part = |key: &Key| Part::Change(keys.binary_search(key).unwrap_or_default() as i64);
    let (mut dependencies, mut obstacles, mut rows) = (Dependencies::default(), Vec::new(), cluster.rows());
    for [first, second] in history.links.iter().filter(|_| follows_rows) {
        dependencies.join(Part::Transaction(*first), Part::Transaction(*second));
    }
    let changed = Vec::from_iter(keys.iter().filter(|key| fork.versions.get(key) != end.versions.get(key)));
    for key in &changed {
        let (old, new) = (fork.versions.get(key), end.versions.get(key));
        for xid in old.map(|old| history.endings[&slot(old.1)].xid).into_iter().chain(new.map(|new| new.2)) {
            dependencies.join(part(key), Part::Transaction(xid));
        }
        if let Key::Order { to, .. } = key
            && !fork.versions.contains_key(&Key::Account(*to))
        {
            dependencies.require(part(key), part(&Key::Account(*to)));
        }
        obstacles.extend((rows.get(key) != old.map(|old| &old.0)).then(|| (part(key), ())));
    }
    let omitted = dependencies.omitted(obstacles);
    for key in
        changed.iter().filter(|key| !matches!(part(key), Part::Change(id) if omitted.contains_key(&id)))
    {
        rows.remove(key);
        rows.extend(end.versions.get(key).map(|new| (**key, new.0)));
    }
    (rows, changed.len() - omitted.len(), omitted.len())
}

fn is_balanced(rows: &Rows) -> bool {
    let has_account =
        |key: &Key| !matches!(key, Key::Order { to, .. } if !rows.contains_key(&Key::Account(*to)));
    rows.values().sum::<i64>() == 10 * i64::from(ACCOUNTS)
        && rows.values().all(|value| *value >= 0)
        && rows.keys().all(has_account)
}

#[test]
fn a_ledger_stays_balanced_whatever_is_lost_and_written_later() {
    let mut partial = 0;
    for seed in 0..SEEDS {
        let (rows, repeated, omitted) = recover(seed, true);
        assert!(is_balanced(&rows), "seed {seed}: {rows:?}");
        partial += u64::from(repeated > 0 && omitted > 0);
    }
    assert!(partial > SEEDS / 10, "only {partial} plans repeat some changes and omit others");
}

#[test]
fn the_first_and_the_last_writer_of_a_row_are_not_enough() {
    assert!((0..SEEDS).any(|seed| !is_balanced(&recover(seed, false).0)));
}

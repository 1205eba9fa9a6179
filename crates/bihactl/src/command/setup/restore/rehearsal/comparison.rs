//! Compares a restored server with the leader, one database at a time, and in batches of a fixed size.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use biha_core::Lsn;
use biha_health::backups::RehearsalResult;
use biha_health::verification::{
    Database, FANOUT, Item, Overview, REVISION, Reading, Relation, Storage, Target,
};
use serde::Serialize;
use serde_json::json;

use super::Conclusion;
use super::digests::Server;
use super::rules::{PageVerdict, judge};
use crate::sql::verification::Progress;
use crate::terminal::progress_bar::ProgressBar;
use crate::{interrupt, report, ui};

/// A request has at most so many items, of up to [`FANOUT`] pages each.
const BATCH: usize = 256;
const PAGE_BYTES: i64 = 8192;
const MAX_LISTED: usize = 100;
/// The leader may be writing a page, or dropping its relation. So a finding counts only if it is repeated after this pause.
const PAUSE: Duration = Duration::from_millis(200);
/// pg_class and pg_database, whose directories have a relation map.
const CATALOGS_WITH_MAP: [u32; 2] = [1259, 1262];

#[derive(Serialize)]
struct Finding {
    result: RehearsalResult,
    database: Option<String>,
    relation: Option<String>,
    /// The first block number or transaction ID.
    block: Option<u32>,
    count: u64,
    detail: String,
}

impl Finding {
    fn describe(&self) -> String {
        let noun = if self.relation.is_some() { "block" } else { "transaction" };
        let more = if self.count > 1 { format!(" and {} more", self.count - 1) } else { String::new() };
        let place = [
            self.database.as_ref().map(|name| format!("database {name:?}")),
            self.relation.as_ref().map(|name| format!("relation {name:?}")),
            self.block.map(|number| format!("{noun} {number}{more}")),
        ];
        format!("{}: {}", Vec::from_iter(place.into_iter().flatten()).join(", "), self.detail)
    }
}

#[derive(Default)]
pub struct Tally {
    equal_pages: u64,
    changed_pages: u64,
    findings: Vec<Finding>,
}

/// Elements that are compared, and the relation to which they belong.
#[derive(Clone, Copy)]
struct Part<'a> {
    item: Item,
    relation: Option<&'a Relation>,
}

impl Part<'_> {
    fn split(self, length: u32) -> impl Iterator<Item = Self> {
        self.item.split(length).map(move |item| Part { item, ..self })
    }
}

impl Tally {
    fn add(&mut self, database: Option<&Database>, part: Option<&Part<'_>>, verdict: PageVerdict) {
        let numbered =
            part.filter(|part| !matches!(part.item.target, Target::File(_) | Target::RelationMap(_)));
        let pages =
            numbered.filter(|part| part.relation.is_some()).map_or(0, |part| u64::from(part.item.count));
        let (result, detail) = match verdict {
            PageVerdict::Equal => return self.equal_pages += pages,
            PageVerdict::Changed => return self.changed_pages += pages,
            PageVerdict::NotCompared(detail) => (RehearsalResult::NotCompared, detail),
            PageVerdict::Different(detail) => (RehearsalResult::Different, detail),
        };
        let relation = part
            .and_then(|part| part.relation)
            .map(|relation| format!("{}.{}", relation.schema, relation.name));
        let (database, block) =
            (database.map(|database| database.name.clone()), numbered.map(|part| part.item.first));
        let is_same = |known: &&mut Finding| {
            (&known.database, &known.relation, &known.detail) == (&database, &relation, &detail)
        };
        if let Some(known) = self.findings.iter_mut().find(is_same) {
            known.count += 1;
        } else if self.findings.iter().filter(|known| known.result == result).count() < MAX_LISTED {
            self.findings.push(Finding { result, database, relation, block, count: 1, detail });
        }
    }

    pub fn print(&self) {
        self.findings.iter().for_each(|finding| ui::say(&finding.describe()));
        report::set("equal_pages", self.equal_pages);
        report::set("changed_pages", self.changed_pages);
        report::set("findings", json!(self.findings));
    }

    pub fn conclusion(&self) -> Conclusion {
        let pages = format!(
            "{} pages are equal, and {} have changed since the end of the archive",
            self.equal_pages, self.changed_pages
        );
        match self.findings.iter().rev().max_by_key(|finding| finding.result) {
            Some(worst) => (worst.result, format!("{}; {pages}", worst.describe())),
            None if self.equal_pages == 0 => (RehearsalResult::NotCompared, pages),
            None => (RehearsalResult::Equal, pages),
        }
    }
}

pub struct Comparison {
    restored: Server,
    leader: Server,
    end: Lsn,
    /// The transactions before this one had ended when the backup was taken.
    first_open: u32,
    revision: u32,
    database: Option<Database>,
    /// The relations that the leader has in that database.
    on_leader: BTreeSet<Storage>,
    tally: Tally,
}

impl Comparison {
    pub fn new(restored: Server, leader: Server, end: Lsn, first_open: u32) -> Self {
        Comparison {
            restored,
            leader,
            end,
            first_open,
            revision: 0,
            database: None,
            on_leader: BTreeSet::new(),
            tally: Tally::default(),
        }
    }

    pub fn run(mut self) -> Result<Tally> {
        let (restored, leaders) = (self.restored.overview()?, self.leader.overview()?);
        self.revision = REVISION.min(restored.revision).min(leaders.revision);
        let age = |xid: &u32| (restored.transactions.end as u32).wrapping_sub(*xid);
        self.first_open = restored
            .prepared_transactions
            .iter()
            .copied()
            .chain([self.first_open])
            .max_by_key(age)
            .unwrap_or(self.first_open);
        self.compare(&mut ended_transactions(&restored, &leaders, self.first_open).split(FANOUT * FANOUT))?;
        // Every database lists the shared catalogs, and biha_db exists on both servers.
        for database in restored.databases {
            let (oid, with_shared) = (database.oid, database.name == "biha_db");
            self.database = Some(database);
            self.compare_database(oid, with_shared)?;
        }
        Ok(self.tally)
    }

    fn compare_database(&mut self, oid: u32, with_shared: bool) -> Result<()> {
        let relations = self.restored.relations(oid)?.unwrap_or_else(|why| {
            self.tally.add(
                self.database.as_ref(),
                None,
                PageVerdict::Different(format!("the restored catalogs cannot be read: {why}")),
            );
            Vec::new()
        });
        self.list_leaders()?;
        let stored = relations.iter().filter_map(|relation| Some((relation, relation.storage?)));
        let stored: Vec<_> =
            stored.filter(|(_, storage)| with_shared || storage.locator.database() != 0).collect();
        let mut contents = Vec::new();
        for batch in stored.chunks(BATCH) {
            let part = |relation, target| Part { item: Item::single(target, 0), relation: Some(relation) };
            let maps = batch.iter().filter(|(relation, _)| CATALOGS_WITH_MAP.contains(&relation.oid));
            let files: Vec<_> =
                (batch.iter().map(|(relation, storage)| part(*relation, Target::File(*storage))))
                    .chain(maps.map(|(relation, storage)| part(*relation, Target::RelationMap(*storage))))
                    .collect();
            for ((relation, storage), (own, leaders)) in batch.iter().zip(self.compare_batch(&files)?) {
                let increment = relation.increment.filter(|_| self.revision > 0);
                let target = increment
                    .map_or(Target::Blocks(*storage), |increment| Target::Sequence(*storage, increment));
                let count = own.blocks.max(leaders.blocks).unwrap_or(0);
                contents.push(Part { item: Item { target, first: 0, count }, relation: Some(relation) });
            }
        }
        let mut bar = ProgressBar::start();
        let bytes = |part: &Part<'_>| i64::from(part.item.count) * PAGE_BYTES;
        let mut progress = Progress { done: 0, total: contents.iter().map(bytes).sum() };
        let mut ranges =
            contents.iter().flat_map(|part| part.split(FANOUT)).enumerate().map(|(index, part)| {
                if index % BATCH == 0 {
                    bar.draw(progress);
                }
                progress.done += bytes(&part);
                part
            });
        let compared = self.compare(&mut ranges);
        ProgressBar::erase();
        compared
    }

    fn list_leaders(&mut self) -> Result<()> {
        let Some(database) = &self.database else { return Ok(()) };
        let relations = self.leader.relations(database.oid)?.unwrap_or_else(|why| {
            self.tally.add(
                Some(database),
                None,
                PageVerdict::NotCompared(format!("the leader's catalogs cannot be read: {why}")),
            );
            Vec::new()
        });
        self.on_leader = relations.into_iter().filter_map(|relation| relation.storage).collect();
        Ok(())
    }

    fn compare(&mut self, parts: &mut dyn Iterator<Item = Part<'_>>) -> Result<()> {
        loop {
            let batch: Vec<_> = parts.take(BATCH).collect();
            if batch.is_empty() {
                return Ok(());
            }
            self.compare_batch(&batch)?;
        }
    }

    /// Returns the first readings of the restored server and of the leader.
    fn compare_batch(&mut self, parts: &[Part<'_>]) -> Result<Vec<(Reading, Reading)>> {
        let (readings, mut ranges, mut suspects) = (self.read(parts)?, Vec::new(), Vec::new());
        for (part, pair) in parts.iter().zip(&readings) {
            match self.judge(part, pair) {
                PageVerdict::NotCompared(_) | PageVerdict::Different(_) if part.item.count > 1 => {
                    ranges.push(*part)
                }
                // A second reading cannot change the result, and would slow down the comparison of a ruined backup.
                verdict @ PageVerdict::Different(_)
                    if self.tally.conclusion().0 == RehearsalResult::Different && pair.1.lsn.0 != 0 =>
                {
                    self.tally.add(self.database.as_ref(), Some(part), verdict)
                }
                PageVerdict::NotCompared(_) | PageVerdict::Different(_) => suspects.push(*part),
                verdict => self.tally.add(self.database.as_ref(), Some(part), verdict),
            }
        }
        self.compare(&mut ranges.iter().flat_map(|range| range.split(range.item.count.div_ceil(FANOUT))))?;
        if !suspects.is_empty() {
            interrupt::pause(PAUSE)?;
            let again = self.read(&suspects)?;
            self.list_leaders()?;
            for (part, pair) in suspects.iter().zip(again) {
                let verdict = self.judge(part, &pair);
                self.tally.add(self.database.as_ref(), Some(part), verdict);
            }
        }
        Ok(readings)
    }

    fn judge(&self, part: &Part<'_>, (restored, leaders): &(Reading, Reading)) -> PageVerdict {
        let storage = part.relation.and_then(|relation| relation.storage.as_ref());
        judge(
            part.item.target,
            restored,
            storage.is_none_or(|storage| self.on_leader.contains(storage)).then_some(leaders),
            self.end,
        )
    }

    /// Both servers read at the same time.
    fn read(&mut self, parts: &[Part<'_>]) -> Result<Vec<(Reading, Reading)>> {
        let Comparison { restored, leader, revision, first_open, .. } = self;
        let items: Vec<Item> = parts.iter().map(|part| part.item).collect();
        thread::scope(|scope| {
            let leaders = scope
                .spawn(|| leader.read(&items, *revision, *first_open).context("the leader did not answer"));
            let own = restored
                .read(&items, *revision, *first_open)
                .context("the restored server did not answer")?;
            Ok(own.into_iter().zip(leaders.join().map_err(|_| anyhow!("a thread has panicked"))??).collect())
        })
    }
}

/// The transactions whose status both servers still have, and which cannot have changed since the backup.
fn ended_transactions(restored: &Overview, leaders: &Overview, first_open: u32) -> Part<'static> {
    let (first, next) =
        (restored.transactions.start.max(leaders.transactions.start), restored.transactions.end);
    let end = next.saturating_sub((next as u32).wrapping_sub(first_open).into());
    let item =
        Item { target: Target::Transactions, first: first as u32, count: end.saturating_sub(first) as u32 };
    Part { item, relation: None }
}

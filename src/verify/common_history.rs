//! The check before a repair: the source must have the common history in the files that the repair will take from it.
//!
//! pg_rewind copies pg_xact and the pages that the discarded WAL has changed, and cuts each file to the source's length. A re-clone copies
//! everything. If the source's disk has lost writes, either destroys the intact copy, and the nodes are equal afterwards. So the stopped
//! node states [`Claims`] about its tables and transactions, and the source looks for [`Objection`]s. Indexes can be rebuilt, and are omitted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use biha_core::Lsn;
use pgrx::pg_sys;
use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use super::names::qualified;
use crate::pg::control::ControlFile;
use crate::pg::pages::block::{self, Fork, Page, Place};
use crate::pg::pages::live_pages::{self, LivePages};
use crate::pg::pages::page_digest::Method;
use crate::pg::pages::xact_log::{Commits, Status, StoredLog, XactLog, is_prepared, precedes};
use crate::pg::pages::{catalog_files, heap_page, page_scan, raw_catalog};
use crate::pg::place::Locator;
use crate::pg::place::RelationBlocks;
use crate::pg::processes::wait;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::{recovery, xlog};
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::Discarded;
use crate::wal::{self, history};

/// A request is sent when it names so many pages and files.
const BATCH_SIZE: usize = 50_000;
/// The most blocks at the end of a file that are searched for a row.
const MAX_EMPTY_TAIL: usize = 1024;
/// A page that is being written can seem corrupt, so it is read again after each of these pauses, in ms.
const REREAD_PAUSES: [u64; 3] = [10, 100, 1000];

/// What is about to replace this node's data.
#[derive(Clone, Copy)]
pub enum Repair<'a> {
    Rewind(&'a Footprint, &'a Discarded),
    /// The position is the fork, if this node's WAL has diverged from the source's.
    Reclone(Option<Lsn>),
}

/// What an intact source has too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claims {
    /// A position of the common history, up to which the claiming node's files have all changes. A page that the source has changed
    /// since then proves nothing.
    horizon: Lsn,
    /// Where the source's WAL for a rewind begins. Without that WAL, any missing block may be the result of a truncation.
    fork: Option<Lsn>,
    tables: Vec<TableClaim>,
    transactions: TransactionClaims,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct TransactionClaims {
    commits: Vec<Commits>,
    /// The source must have ended these prepared transactions, or still have them.
    prepared: Vec<u32>,
}

impl TransactionClaims {
    /// The claims about the transactions before `next` that have written no `discarded` WAL.
    fn before(next: u64, discarded: &RangeInclusiveSet<u32>) -> io::Result<TransactionClaims> {
        let (next, mut prepared) = (next as u32, Vec::new());
        for entry in fs::read_dir("pg_twophase")? {
            // The name includes the epoch since PostgreSQL 17.
            let xid =
                u64::from_str_radix(&entry?.file_name().to_string_lossy(), 16).ok().map(|full| full as u32);
            prepared.extend(xid.filter(|xid| precedes(*xid, next) && !discarded.contains(xid)));
        }
        Ok(TransactionClaims { commits: StoredLog::default().commits_before(next, discarded)?, prepared })
    }

    fn contradiction(&self) -> Option<String> {
        let mut log = XactLog::default();
        if let Some(commits) = self.commits.iter().find(|commits| !log.has(commits)) {
            return Some(format!(
                "pg_xact lacks commits between transactions {} and {}",
                commits.first(),
                commits.last
            ));
        }
        // pg_xact has the outcome before a transaction ceases to be prepared.
        let is_lost = |xid: &&u32| !is_prepared(**xid) && log.current(**xid) == Some(Status::InProgress);
        self.prepared.iter().find(is_lost).map(|xid| format!("the prepared transaction {xid} is missing"))
    }
}

/// The claims about one segment file of a table.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct TableClaim {
    locator: Locator,
    /// The last block with a row of the common history.
    last_block: Option<u32>,
    /// The pages that the repair will replace, in order.
    pages: Vec<PageClaim>,
}

/// What a page had at the horizon.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct PageClaim {
    block: u32,
    /// The newest transaction of the common history that has written there.
    writer: Option<u32>,
    /// A lower bound on the number of insertions and deletions. A transaction with an older ID can write later.
    writes: usize,
    /// An upper bound on the number of row versions. VACUUM leaves no other trace of a deletion.
    rows: Option<usize>,
}

impl PageClaim {
    /// `None` if the page supports no claim.
    fn of(page: &Page, place: Place, repair: Repair<'_>, horizon: Lsn) -> Option<PageClaim> {
        let newer = |a, b| if precedes(a, b) { b } else { a };
        let (writers, rows) = (heap_page::writers(page), heap_page::rows(page));
        let (common, rows): (Vec<u32>, _) = match repair {
            Repair::Reclone(_) if page.lsn() > horizon => return None,
            Repair::Reclone(_) => (writers.collect(), Some(rows.count())),
            Repair::Rewind(footprint, Discarded { common, pruned, .. }) => {
                let next = common.next_transaction as u32;
                let is_common = |xid: &u32| precedes(*xid, next) && !footprint.transactions.contains(xid);
                let older = rows.filter(|row| row.may_precede(next));
                (writers.filter(is_common).collect(), (!pruned.contains(&place)).then(|| older.count()))
            }
        };
        Some(PageClaim {
            block: place.block,
            writes: common.len(),
            writer: common.into_iter().reduce(newer),
            rows,
        })
    }

    /// How a page that has not changed since the horizon contradicts the claim.
    fn contradiction(self, page: &Page) -> Option<String> {
        let PageClaim { block, writer, writes, rows } = self;
        if let Some(xid) = writer.filter(|xid| heap_page::predates(page, *xid)) {
            return Some(format!("block {block} lacks the changes of transaction {xid}"));
        }
        if heap_page::write_count(page) < writes {
            return Some(format!("block {block} lacks insertions or deletions that the other node has"));
        }
        (heap_page::rows(page).count() > rows?)
            .then(|| format!("block {block} has rows that the other node has removed"))
    }
}

/// A claim that is not true on the source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Objection {
    /// `None` unless the claim is about a table.
    table: Option<Locator>,
    pub detail: String,
}

/// Reads the files of this stopped node, and passes the claims to `send` in batches.
pub fn state(
    repair: Repair<'_>,
    control: &ControlFile,
    mut send: impl FnMut(Claims) -> io::Result<()>,
) -> io::Result<()> {
    let (horizon, fork, transactions) = match repair {
        Repair::Rewind(footprint, Discarded { fork, common, .. }) => (
            common.redo,
            Some(fork.lsn),
            TransactionClaims::before(common.next_transaction, &footprint.transactions)?,
        ),
        Repair::Reclone(None) => (
            control.redo,
            None,
            TransactionClaims::before(control.next_transaction, &RangeInclusiveSet::new())?,
        ),
        Repair::Reclone(Some(fork)) => (control.redo.min(fork), None, TransactionClaims::default()),
    };
    let (mut tables, mut size) = (Vec::new(), 0);
    page_scan::for_each_file(Path::new("."), "comparing the tables with the source", |path, first| {
        if first.fork == Fork::Main
            && let Some(claim) = TableClaim::of_file(path, first, repair, horizon, control.checksums)?
        {
            size += 1 + claim.pages.len();
            tables.push(claim);
        }
        if size >= BATCH_SIZE {
            size = 0;
            send(Claims {
                horizon,
                fork,
                tables: std::mem::take(&mut tables),
                transactions: TransactionClaims::default(),
            })?;
        }
        Ok(())
    })?;
    send(Claims { horizon, fork, tables, transactions })
}

impl TableClaim {
    /// `None` if the file supports no claim.
    fn of_file(
        path: &Path,
        first: Place,
        repair: Repair<'_>,
        horizon: Lsn,
        has_checksums: bool,
    ) -> io::Result<Option<TableClaim>> {
        // A file or a page that this node cannot read supports no claim.
        let Ok(file) = File::open(path) else { return Ok(None) };
        let (locator, mut page) = (first.locator(), Page::empty());
        let blocks = first.block..first.block + (file.metadata()?.len() / block::SIZE as u64) as u32;
        let replaced = match repair {
            Repair::Rewind(footprint, _) => footprint.relations.get(&locator).map(|touched| &touched.blocks),
            Repair::Reclone(_) => Some(&RangeInclusiveSet::from_iter(std::iter::once(0..=u32::MAX))),
        };
        let is_replaced = |block: &u32| replaced.is_some_and(|blocks| blocks.contains(block));
        let read = |block: u32, page: &mut Page| {
            page.read_at(&file, block - first.block).is_ok_and(|exists| exists)
                && page.damage(block, has_checksums).is_none()
                && page.has_content()
        };
        let (mut last_block, mut pages) = (None, Vec::new());
        for block in blocks.clone().rev().filter(|block| !is_replaced(block)).take(MAX_EMPTY_TAIL) {
            if read(block, &mut page) {
                if !heap_page::is_heap(&page) {
                    return Ok(None);
                } else if heap_page::rows(&page).next().is_some() {
                    last_block = Some(block);
                    break;
                }
            }
        }
        for block in blocks.take_while(|_| replaced.is_some()).filter(is_replaced) {
            if read(block, &mut page) {
                if !heap_page::is_heap(&page) {
                    return Ok(None);
                }
                pages.extend(PageClaim::of(&page, Place { block, ..first }, repair, horizon));
            }
        }
        let last_block =
            last_block.max(pages.iter().rfind(|claim| claim.writer.is_some()).map(|claim| claim.block));
        Ok((last_block.is_some() || !pages.is_empty()).then_some(TableClaim { locator, last_block, pages }))
    }

    /// How this server's file contradicts the claim.
    fn contradiction(&self, Claims { horizon, fork, .. }: &Claims) -> Option<String> {
        let (mut pages, mut page) = (LivePages::new(), Page::empty());
        let place = |block| self.locator.place(Fork::Main, block);
        let Some(count) = live_pages::block_count(&place(0)) else {
            return self.last_block.map(|_| "the file is missing".into());
        };
        if let Some(last) = self.last_block.filter(|last| fork.is_some() && count <= *last) {
            return Some(format!("block {last} is missing"));
        }
        for claim in self.pages.iter().take_while(|claim| claim.block < count) {
            let block = claim.block;
            pgrx::check_for_interrupts();
            let mut result = pages.read(&place(block), &mut page);
            for pause in REREAD_PAUSES {
                result = result.or_else(|_| {
                    wait::latch(Duration::from_millis(pause));
                    pages.read(&place(block), &mut page)
                });
            }
            if let Err(why) = result {
                return Some(format!("block {block} is corrupt: {why}"));
            }
            if page.lsn() <= *horizon
                && let Some(why) = claim.contradiction(&page)
            {
                let is_explained =
                    fork.is_none() && !page.has_content() && may_follow_truncation(place(block), *horizon);
                return (!is_explained).then_some(why);
            }
        }
        None
    }
}

/// Whether the table may have been truncated before this unused block. All later pages are then new, and a table is extended only for a row
/// that goes into a neighboring page.
fn may_follow_truncation(unused: Place, horizon: Lsn) -> bool {
    let (mut pages, mut page, count) =
        (LivePages::new(), Page::empty(), live_pages::block_count(&unused).unwrap_or(0));
    let is_new = |block| {
        pgrx::check_for_interrupts();
        (pages.read(&Place { block, ..unused }, &mut page).is_ok() && page.has_content())
            .then(|| page.lsn() > horizon)
    };
    count <= unused.block
        || (unused.block..count).chain((0..unused.block).rev()).find_map(is_new) == Some(true)
}

/// Checks the claims against this running server.
pub fn check(claims: &Claims) -> Vec<Objection> {
    let contradict = |claim: &TableClaim| Some((claim.locator, claim.contradiction(claims)?));
    let mut objections = of_existing_tables(&claims.tables.iter().filter_map(contradict).collect());
    if let Some(fork) = claims.fork.filter(|_| !objections.is_empty()) {
        // A truncation is logged before the file is changed. A standby publishes its position only afterwards, so all WAL is read.
        let timeline = xlog::timeline_in_production().inspect(|_| _ = xlog::flush());
        let history = timeline
            .or_else(|| Some(recovery::replayed()?.timeline))
            .and_then(|own| history::read_as_postgresql(own).ok());
        if let Some(reader) = history.and_then(|history| WalReader::new(Files::of_server(wal::DIR), history))
        {
            remove_explained(&mut objections, reader, fork, || {
                pgrx::check_for_interrupts();
            });
        }
    }
    // A relation map can be rewritten, and a database can be dropped, while it is read.
    let defect = directory_defect(claims).and_then(|_| directory_defect(claims));
    objections.extend(
        defect
            .or_else(|| claims.transactions.contradiction())
            .map(|detail| Objection { table: None, detail }),
    );
    objections
}

/// A repair also copies the files without which no session starts in a database.
fn directory_defect(claims: &Claims) -> Option<String> {
    let claimed: BTreeSet<u32> = claims.tables.iter().map(|claim| claim.locator.database()).collect();
    let check = |tablespace, database| {
        catalog_files::check_directory(&Locator([tablespace, database, 0]).place(Fork::Main, 0))
    };
    let databases = check(pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0).and_then(|()| raw_catalog::databases());
    databases.map_or_else(
        |error| Some(error.into()),
        |all| {
            all.iter().filter(|database| claimed.contains(&database.oid)).find_map(|database| {
                Some(format!(
                    "database \"{}\": {}",
                    database.name,
                    check(database.tablespace, database.oid).err()?
                ))
            })
        },
    )
}

/// Omits the files of dropped, rewritten and unlogged tables, and names the other tables.
fn of_existing_tables(contradictions: &BTreeMap<Locator, String>) -> Vec<Objection> {
    let wanted: BTreeSet<u32> = contradictions.keys().map(|locator| locator.database()).collect();
    let name_all = || {
        let mut objections = Vec::new();
        for (index, database) in raw_catalog::databases()?.into_iter().enumerate() {
            // Any database lists the shared catalogs.
            if !(wanted.contains(&database.oid) || index == 0 && wanted.contains(&0)) {
                continue;
            }
            let in_database = |why| format!("database \"{}\": {why}", database.name);
            objections.extend(raw_catalog::relations(database.oid).map_err(in_database)?.iter().filter_map(
                |relation| {
                    let storage = relation
                        .storage
                        .filter(|storage| storage.method == Method::Heap && !storage.is_unlogged)?;
                    let (why, name) = (
                        contradictions.get(&storage.locator)?,
                        qualified([&relation.schema, &relation.name]),
                    );
                    let detail = format!("database \"{}\", relation {name}: {why}", database.name);
                    Some(Objection { table: Some(storage.locator), detail })
                },
            ));
        }
        Ok(objections)
    };
    if wanted.is_empty() {
        Vec::new()
    } else {
        name_all().unwrap_or_else(|detail| vec![Objection { table: None, detail }])
    }
}

/// Removes the objections about tables that the WAL after `start` creates, truncates or moves. WAL that cannot be read explains nothing.
pub fn remove_explained(
    objections: &mut Vec<Objection>,
    mut reader: WalReader,
    start: Lsn,
    after_record: impl Fn(),
) {
    reader.begin_at(start);
    while objections.iter().any(|objection| objection.table.is_some())
        && let Some((_, record)) = reader.next_decoded()
    {
        let (resized, database) = (record.resized_relation().map(|(locator, _)| locator), record.database());
        if resized.is_some() || database.is_some() {
            objections.retain(|objection| {
                objection
                    .table
                    .is_none_or(|table| Some(table) != resized && Some(table.database()) != database)
            });
        }
        after_record();
    }
}

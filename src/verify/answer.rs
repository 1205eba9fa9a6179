//! What a node answers to the requests of a verification. Each answer takes a short time, because its statement holds a snapshot.

use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Doubt, DoubtChange, Findings, Lsn, NodeId, Position, Standing, failure};
use biha_health::backups::BackupChange;
use biha_health::backups::Rehearsal;
use pgrx::Spi;
use twox_hash::XxHash3_64;

use super::common_history;
use super::protocol::{
    Item, MAX_ITEMS, Overview, REVISION, Reading, Readings, Request, Target, Value, encode,
};
use crate::board::backups;
use crate::files::last_verification;
use crate::pg::pages::block::{Fork, Page};
use crate::pg::pages::page_digest::{Defect, Method, PageDigests};
use crate::pg::pages::raw_catalog::ReplicatedBlocks;
use crate::pg::pages::raw_catalog::Storage;
use crate::pg::pages::xact_log::{self, FIRST_NORMAL, Status, XactLog};
use crate::pg::pages::{catalog_files, heap_page, live_pages, raw_catalog};
use crate::pg::place::RelationBlocks;
use crate::pg::processes::wait;
use crate::pg::{clock, compat, recovery, xact, xlog};
use crate::settings::guc;

const REPLAY_WAIT: Duration = Duration::from_millis(50);
const WATCH_TIME: Duration = Duration::from_millis(100);
/// The pause between two readings of watched items, in which other processes can change them.
const WATCH_PAUSE: Duration = Duration::from_micros(100);

/// The encoded answer.
pub fn to(request: Request) -> Result<String, Diagnostic> {
    Ok(match request {
        Request::Overview => encode(&overview()?),
        Request::Relations(database) => encode(&raw_catalog::relations(database).map_err(String::from)),
        Request::AwaitReplay(position) => {
            wait::until(REPLAY_WAIT, || recovery::replayed() >= Some(position));
            encode(&recovery::replayed().filter(|_| recovery::in_progress()))
        }
        Request::Read { items, .. }
            if items.len() > MAX_ITEMS
                || items.iter().any(|item| item.count > item.target.range_length()) =>
        {
            return Err("the request is too large".into());
        }
        Request::Read { items, watch, writes_before, .. } => {
            let mut readings = read_all(&items, watch);
            if let Some(xid) = writes_before {
                add_writes(&items, &mut readings.items, xid);
            }
            encode(&readings)
        }
        Request::Record(summary) => {
            last_verification::record(&summary)
                .map_err(|error| failure!("could not store the result: {error}"))?;
            encode(&())
        }
        Request::Rehearsed { result, detail } => {
            backups::change(BackupChange::Rehearsal(Rehearsal { at: clock::wall(), result, detail }));
            encode(&())
        }
        Request::CheckHistory(claims) => encode(&common_history::check(&claims)),
        Request::Dispute { node, detail } => {
            dispute(node, &detail)?;
            encode(&())
        }
    })
}

/// The other node's files can be the wrong ones too, so both nodes are disputed.
fn dispute(other: NodeId, detail: &str) -> Result<(), Diagnostic> {
    let me = guc::node_id();
    let doubt =
        Doubt::new(Standing::Disputed, &format!("node {me} lacks data that node {other} has: {detail}"));
    pgrx::warning!("the nodes hold different data: {}", doubt.detail);
    let suspects = [me, other].map(|id| (id, doubt.clone())).into();
    match crate::board::incidents::record_doubts(DoubtChange::Compared(Findings {
        suspects,
        ..Findings::default()
    })) {
        true => Ok(()),
        false => Err("could not record the difference".into()),
    }
}

fn overview() -> Result<Overview, Diagnostic> {
    let (oldest, next) = (compat::oldest_xact_entry(), xact::next_full_id());
    let transactions = next.saturating_sub((next as u32).wrapping_sub(oldest).into())..next;
    if recovery::in_progress() {
        return Ok(Overview {
            databases: Vec::new(),
            prepared_transactions: Vec::new(),
            transactions,
            revision: REVISION,
        });
    }
    let sql = "SELECT ARRAY(SELECT transaction::pg_catalog.text::bigint FROM pg_catalog.pg_prepared_xacts)";
    let prepared: Option<Vec<i64>> =
        Spi::connect(|client| client.select(sql, None, &[])?.first().get_one()).map_err(Diagnostic::of)?;
    let prepared_transactions = prepared.into_iter().flatten().map(|xid| xid as u32).collect();
    Ok(Overview {
        databases: raw_catalog::databases()?,
        prepared_transactions,
        transactions,
        revision: REVISION,
    })
}

fn read_all(items: &[Item], watch: bool) -> Readings {
    let (began, images_since) = (Instant::now(), xlog::images_since());
    // A restored server is no member, and has no followers.
    let is_leader = crate::board::exists() && !recovery::in_progress();
    let mut reader = Reader { pages: PageDigests::new(is_leader), wal_end: Lsn(0) };
    let mut readings: Vec<Reading> = items.iter().map(|item| reader.read(*item)).collect();
    while watch && began.elapsed() < WATCH_TIME {
        std::thread::sleep(WATCH_PAUSE);
        for (item, reading) in items.iter().zip(&mut readings) {
            if let Value::Digest(digest) = reader.read(*item).value
                && reading.digests().last() != Some(digest)
            {
                reading.other_digests.push(digest);
            }
        }
    }
    // The followers receive the changes of an open transaction only when they are flushed.
    let position = xlog::timeline_in_production().map(|timeline| Position { timeline, lsn: xlog::flush() });
    Readings { items: readings, position, images_since }
}

fn add_writes(items: &[Item], readings: &mut [Reading], before: u32) {
    let (mut pages, mut page) = (live_pages::LivePages::new(), Page::empty());
    for (item, reading) in items.iter().zip(readings) {
        if let Item {
            target: Target::Blocks(storage @ Storage { method: Method::Heap, .. }),
            first,
            count: 1,
        } = *item
        {
            reading.writes = pages
                .read(&storage.place(first), &mut page)
                .ok()
                .map(|()| heap_page::writes_before(&page, before));
        }
    }
}

struct Reader {
    pages: PageDigests,
    /// A position that this server has written or replayed.
    wal_end: Lsn,
}

impl Reader {
    fn read(&mut self, item: Item) -> Reading {
        pgrx::check_for_interrupts();
        if item.target == Target::Transactions {
            return Reading::new(transactions(item, &mut self.pages.log));
        }
        if item.count == 1 {
            return self.element(item.target, item.first);
        }
        let mut digests = Vec::new();
        for element in item.elements() {
            match self.element(item.target, element).value {
                Value::Digest(digest) => digests.extend_from_slice(&digest.to_le_bytes()),
                other => return Reading::new(other),
            }
        }
        Reading::new(Value::Digest(XxHash3_64::oneshot(&digests)))
    }

    fn element(&mut self, target: Target, element: u32) -> Reading {
        match target {
            Target::File(storage) => {
                let blocks = live_pages::block_count(&storage.place(0));
                let has_init_fork =
                    || live_pages::block_count(&storage.locator.place(Fork::Init, 0)).is_some();
                let value = match blocks {
                    None => Value::Defect("the file is missing".into()),
                    Some(_) if !storage.is_unlogged && has_init_fork() => Value::Defect(
                        "the relation is logged, but has an initialization fork, so recovery would empty it"
                            .into(),
                    ),
                    Some(count) if live_pages::is_access_denied(&storage.place(0), count) => {
                        Value::Defect("the server has no permission to read and write the file".into())
                    }
                    Some(_) => Value::Digest(0),
                };
                Reading { blocks, ..Reading::new(value) }
            }
            Target::RelationMap(catalog) => {
                let map = encode(&catalog_files::relation_map(&catalog.place(0)));
                let checked = catalog_files::check_directory(&catalog.place(0));
                Reading::new(checked.map_or_else(
                    |error| Value::Defect(error.into()),
                    |()| Value::Digest(XxHash3_64::oneshot(map.as_bytes())),
                ))
            }
            Target::Blocks(storage) => self.block(storage, element, None),
            Target::Sequence(storage, increment) => self.block(storage, element, Some(increment)),
            Target::Transactions => self.read(Item::single(target, element)),
        }
    }

    fn block(&mut self, storage: Storage, block: u32, increment: Option<i64>) -> Reading {
        let (lsn, digest) = self.pages.read(&storage.place(block), storage.method, increment);
        if lsn > self.wal_end {
            self.wal_end = recovery::replayed()
                .filter(|_| recovery::in_progress())
                .map_or_else(xlog::inserted, |end| end.lsn);
        }
        let is_unreadable = matches!(digest, Err(Defect::Unreadable(_)));
        let mut digest_without_map = None;
        let value = match digest {
            // Replay would skip the next changes of such a page.
            Ok(_) | Err(Defect::InMap(..)) if lsn > self.wal_end => {
                Value::Defect("the page's LSN is beyond the end of the WAL".into())
            }
            Ok(digest) => Value::Digest(digest),
            Err(Defect::InMap(why, digest)) => {
                digest_without_map = Some(digest);
                Value::Defect(why)
            }
            Err(Defect::Unreadable(why) | Defect::Wrong(why)) => Value::Defect(why),
        };
        Reading { lsn, is_unreadable, digest_without_map, ..Reading::new(value) }
    }
}

/// An aborted transaction counts as one in progress, because only some servers record the rollback of a crashed transaction.
fn transactions(item: Item, log: &mut XactLog) -> Value {
    let mut states = Vec::new();
    for xid in item.elements().filter(|xid| *xid >= FIRST_NORMAL) {
        states.push(match if item.count == 1 { log.current(xid) } else { log.status(xid) } {
            None if xact_log::is_truncated(xid) => return Value::Truncated,
            None => return Value::Defect("pg_xact cannot be read".into()),
            Some(Status::Committed) => b'c',
            Some(Status::InProgress) if xact_log::is_prepared(xid) => b'p',
            Some(_) => b'-',
        });
    }
    Value::Digest(XxHash3_64::oneshot(&states))
}

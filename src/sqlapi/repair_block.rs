//! `biha.repair_block()`: repairs a page that can no longer be read.

use std::time::Duration;

use biha_core::protocol_texts::NOT_DAMAGED;
use biha_core::{Diagnostic, Lsn, Position};
use pgrx::PgRelation;
use pgrx::prelude::*;

use super::read::sql_id;
use super::{error_with_detail, error_with_hint, invalid, published_status, require};
use crate::agent::block_repairs::{self, Job, Progress};
use crate::board::Status;
use crate::board::block_repairs::{Refusal, Repair};
use crate::board::damaged_pages::{forget, noted};
use crate::members::block_repair::{self, Reasons};
use crate::members::block_state::BlockState;
use crate::pg::pages::block::{self, Fork, Place, Stored};
use crate::pg::pages::{page_scan, relation};
use crate::pg::processes::wait;
use crate::pg::recovery;
use crate::pg::text::Text;

/// The greatest number of a block (`MaxBlockNumber`, block.h).
const LAST_BLOCK: u32 = u32::MAX - 1;

type Rows =
    TableIterator<'static, (name!(node_id, i32), name!(damage, String), name!(source_id, Option<i32>))>;

#[pg_extern(volatile, parallel_unsafe)]
fn repair_block(
    relation: Option<PgRelation>,
    fork: Option<Text>,
    block: Option<i64>,
) -> TableIterator<'static, (name!(node_id, i32), name!(damage, String), name!(source_id, Option<i32>))> {
    let fork = fork.as_deref();
    let relation = require("relation", relation);
    let [tablespace, database, file] = relation::files(&relation);
    let place = Place { tablespace, database, file, fork: valid_fork(fork), block: valid_block(block) };
    let page = block_repairs::name(&relation, &place);
    if let Err(refusal) = block_repairs::check(&relation, place.fork) {
        refuse(&refusal, &page);
    }
    let status = leading_status(&place, &page);
    rows(block_repairs::repair(&status, &relation, &place), &page)
}

/// The same for a relation of any database, by the path that PostgreSQL's messages have.
#[pg_extern(name = "repair_block", volatile, parallel_unsafe)]
fn repair_block_of_file(
    path: Option<Text>,
    block: Option<i64>,
) -> TableIterator<'static, (name!(node_id, i32), name!(damage, String), name!(source_id, Option<i32>))> {
    let path = path.as_deref();
    let (path, block) = (require("path", path), valid_block(block));
    let place = Place::in_file(path, block).unwrap_or_else(|| {
        invalid(
            "invalid relation file path",
            "Specify the path as in the server's message, such as base/5/16390.",
        )
    });
    let page = block_repairs::name_by_path(&place);
    leading_status(&place, &page);
    let Some(mut job) = Job::start(&place) else {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
            "there is no free background worker",
            "Try again in a moment, or raise max_worker_processes.",
        )
    };
    loop {
        match job.poll() {
            Progress::Running => {}
            Progress::Answered(result) => return rows(result, &page),
            Progress::Failed => error_with_hint(
                PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
                format!("the worker that repairs {page} has ended without an answer"),
                "The server log has the reason. If it names a corrupt page of a system catalog, repair that page first.",
            ),
        }
        wait::latch(Duration::from_millis(5));
        pgrx::check_for_interrupts();
    }
}

/// The status of this node, which leads. Raises an ERROR if it does not, or if there is no such block.
fn leading_status(place: &Place, page: &str) -> Status {
    if block::read_file(place) == Stored::Nothing {
        refuse(&Refusal::BeyondTheEnd, page);
    }
    let status = published_status();
    if recovery::in_progress() || status.leader != Some(status.node) {
        refuse(&Refusal::NotLeading, page);
    }
    status
}

fn rows(result: Result<Repair, Refusal>, page: &str) -> Rows {
    match result {
        Ok(repair) => {
            let source = repair.source.map(sql_id);
            TableIterator::new(repair.damaged.into_iter().map(move |(id, why)| (sql_id(id), why, source)))
        }
        Err(refusal) => refuse(&refusal, page),
    }
}

/// The corrupt pages in this server's files: all, or only those that a process could not read.
#[pg_extern(volatile, parallel_unsafe)]
fn damaged_blocks(
    scan: default!(Option<bool>, "true"),
) -> TableIterator<'static, (name!(path, String), name!(block, i64), name!(damage, String))> {
    let mut found = Vec::new();
    if require("scan", scan) {
        let pause = || {
            pgrx::check_for_interrupts();
        };
        if let Err(error) = page_scan::scan(|place| found.extend(lasting_damage(place)), pause) {
            error_with_hint(
                PgSqlErrorCode::ERRCODE_IO_ERROR,
                format!("could not read the directories of the databases: {error}"),
                "",
            );
        }
    } else {
        for range in noted() {
            let damaged: Vec<_> = range.places().filter_map(lasting_damage).collect();
            if damaged.is_empty() {
                forget(range);
            }
            found.extend(damaged);
        }
        // Ranges may overlap.
        found.sort();
        found.dedup();
    }
    TableIterator::new(found)
}

/// The row of `damaged_blocks()` for a block, if its page is damaged and the next checkpoint would not change that.
fn lasting_damage(place: Place) -> Option<(String, i64, String)> {
    pgrx::check_for_interrupts();
    let why = BlockState::after_write(&place)?.damage()?.to_owned();
    Some((place.relation_path().display().to_string(), i64::from(place.block), why))
}

fn valid_fork(name: Option<&str>) -> Fork {
    let name = require("fork", name);
    Fork::parse(name).unwrap_or_else(|| {
        invalid(format!("unknown fork \"{name}\""), "The forks are main, fsm, vm and init.")
    })
}

fn valid_block(number: Option<i64>) -> u32 {
    match u32::try_from(require("block", number)) {
        Ok(number) if number <= LAST_BLOCK => number,
        _ => invalid(format!("block must be between 0 and {LAST_BLOCK}"), ""),
    }
}

/// Raises an ERROR that says why a page was not repaired.
fn refuse(refusal: &Refusal, page: &str) -> ! {
    let state = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    match refusal {
        Refusal::NoStorage => invalid(
            format!("{page} does not exist, because the relation has no storage"),
            "Name a table, an index, or one of its partitions.",
        ),
        Refusal::NoRelation => invalid(
            format!("{page} belongs to no relation"),
            "The file was left by a crash, or its relation now uses another file. The file is never read.",
        ),
        Refusal::Temporary => invalid(
            format!("{page} belongs to a temporary relation"),
            "Only the session that created the relation can use it.",
        ),
        Refusal::Unlogged => invalid(
            format!("{page} belongs to an unlogged relation"),
            "No other node has its content. TRUNCATE empties a table, and REINDEX rebuilds an index.",
        ),
        Refusal::BeyondTheEnd => invalid(
            format!("there is no {page}"),
            "The first block has the number 0. pg_relation_size(relation, fork) gives the size in bytes.",
        ),
        Refusal::NotLeading => error_with_hint(
            state,
            "only a leader that accepts writes can repair a block",
            "Call the function on the leader, also for a corrupt page of a follower.",
        ),
        Refusal::Busy => error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            format!("could not repair {page}: it is being modified continuously"),
            "Nothing was changed. Try again in a moment.",
        ),
        Refusal::NotDamaged(silent) => {
            let hint = match block::has_checksums() {
                true => "Nothing was changed.",
                false => {
                    "Nothing was changed. This cluster has no data checksums: only a page that cannot be read, or whose header \
                     is invalid, is known to be corrupt."
                }
            };
            let detail = match silent.is_empty() {
                true => String::new(),
                false => format!("Not all nodes have answered. {}", Reasons(silent)),
            };
            error_with_detail(state, format!("{page} {NOT_DAMAGED}"), &detail, hint)
        }
        Refusal::NoCopy { damage, others } => error_with_detail(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            format!("no other node supplied a valid copy of {page}"),
            &format!("On this node {damage}. {}", Reasons(others)),
            "Nothing was changed. Start the other nodes, or let them catch up, and try again. Without them, only a backup has \
             this page.",
        ),
    }
}

/// What the leader asks its followers for, in whichever database the relation is.
#[pg_extern(volatile, parallel_unsafe)]
#[allow(clippy::too_many_arguments, reason = "a block's place has so many parts")]
fn block_for_leader(
    tablespace: Option<i64>,
    database: Option<i64>,
    file: Option<i64>,
    fork: Option<Text>,
    block: Option<i64>,
    timeline: Option<i64>,
    lsn: Option<Text>,
) -> TableIterator<'static, (name!(damage, Option<String>), name!(page, Option<Vec<u8>>))> {
    let (fork, lsn) = (fork.as_deref(), lsn.as_deref());
    super::require_access_to_blocks();
    let number = |name, value| match u32::try_from(require(name, value)) {
        Ok(value) => value,
        Err(_) => invalid(format!("{name} must be between 0 and {}", u32::MAX), ""),
    };
    let place = Place {
        tablespace: number("tablespace", tablespace),
        database: number("database", database),
        file: number("file", file),
        fork: valid_fork(fork),
        block: valid_block(block),
    };
    let timeline = number("timeline", timeline);
    let lsn: Lsn = require("lsn", lsn).parse().unwrap_or_else(|why: Diagnostic| invalid(why, ""));
    match block_repair::copy_for_leader(&place, Position { timeline, lsn }) {
        // The page has a row of its own, by which the leader knows that it was verified.
        Ok(copy) => TableIterator::new(copy.into_iter().flat_map(|copy| {
            let damage = copy.damage.map(|why| (Some(why), None));
            damage.into_iter().chain(copy.page.map(|page| (None, Some(page.bytes().to_vec()))))
        })),
        Err(why) => error_with_hint(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, why, ""),
    }
}

//! `biha.autoanalyze`: restores autovacuum's knowledge of dead rows after a change of leader.
//!
//! The counters of a table are not replicated, and ANALYZE estimates them again. biha only makes autovacuum run that ANALYZE, because
//! autovacuum obeys the cost limits and the table's options, and yields to a statement that needs its lock.

use std::collections::HashSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use pgrx::bgworkers::BackgroundWorker;
use pgrx::{Spi, pg_sys, spi};

use crate::board;
use crate::members::role::DATABASE;
use crate::pg::pages::table_counters;
use crate::pg::sessions::database_worker;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::pg::{recovery, settings};
use crate::settings::guc;

/// The names of the steps in a worker's argument.
const FIND: &str = "find";
const MARK: &str = "mark";

/// The agent has no database connection, so a worker does each step.
#[derive(Clone, Copy)]
enum Step {
    /// Finds the database with the next higher OID.
    FindAfter(u32),
    Mark(u32),
    Done,
}

pub struct AutovacuumBacklog {
    promoted_at: Option<Instant>,
    /// A further pass begins so many seconds after the promotion.
    next_pass: u64,
    step: Step,
    launcher: Launcher,
}

impl AutovacuumBacklog {
    pub fn new() -> Self {
        AutovacuumBacklog {
            promoted_at: None,
            next_pass: 0,
            step: Step::FindAfter(0),
            launcher: Launcher::new(Task::Autoanalyze),
        }
    }

    /// To be called once a second. A server is promoted at most once in the life of its agent.
    pub fn maintain(&mut self) {
        if recovery::in_progress() || self.launcher.is_running() {
            return;
        }
        let seconds = self.promoted_at.get_or_insert_with(Instant::now).elapsed().as_secs();
        if self.launcher.take_ended() {
            self.step = match (self.step, board::agent().next_database.swap(0, SeqCst)) {
                (Step::Mark(database), _) => Step::FindAfter(database),
                (_, 0) if board::agent().has_skipped_tables.swap(false, SeqCst) => {
                    self.next_pass = seconds + seconds / 2;
                    Step::FindAfter(0)
                }
                (_, 0) => Step::Done,
                (_, next) => Step::Mark(next),
            };
        }
        let (name, database) = match self.step {
            Step::FindAfter(database) => (FIND, database),
            Step::Mark(database) => (MARK, database),
            Step::Done => return,
        };
        // The delay keeps the reads away from a cold leader, and from a node that leads only during a rolling restart.
        let is_due = settings::get(c"autovacuum_naptime")
            .and_then(|value| value.parse().ok())
            .is_some_and(|nap| seconds >= self.next_pass.max(nap));
        if is_due && guc::AUTOANALYZE.get() && settings::get(c"autovacuum").is_some_and(|value| value == "on")
        {
            self.launcher.start(Urgency::Optional, &format!("{name} {database} {seconds}"));
        }
    }
}

/// The worker's main function. Its argument has the step, a database, and the seconds since the promotion.
pub fn main(argument: &str) {
    let [step, database, seconds] = argument.split(' ').collect::<Vec<_>>()[..] else { return };
    let (Ok(database), Ok(seconds)) = (database.parse(), seconds.parse()) else { return };
    if step == FIND { find_next_database(database) } else { mark_tables(database, seconds) }
}

fn select_oids(query: &str) -> Vec<pg_sys::Oid> {
    let select = |client: &spi::SpiClient<'_>| -> spi::Result<_> {
        client.select(query, None, &[])?.filter_map(|row| row.get(1).transpose()).collect()
    };
    BackgroundWorker::transaction(|| Spi::connect(select))
        .unwrap_or_else(|error| pgrx::error!("could not read a catalog: {error}"))
}

fn find_next_database(last: u32) {
    database_worker::connect(DATABASE, None, Task::Autoanalyze.timeout());
    let query = format!(
        "SELECT min(oid) FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 AND oid > '{last}'"
    );
    board::agent().next_database.store(select_oids(&query).pop().map_or(0, |oid| oid.to_u32()), SeqCst);
}

fn mark_tables(database: u32, seconds: u64) {
    database_worker::connect_by_number(database, Task::Autoanalyze.timeout());
    database_worker::use_own_settings();
    let tables = select_oids(&format!(
        "SELECT oid FROM pg_class WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND relam = {} AND oid <> 'pg_statistic'::regclass
         AND greatest(pg_stat_get_last_analyze_time(oid), pg_stat_get_last_autoanalyze_time(oid), '-infinity')
             < now() - interval '{seconds} s'",
        pg_sys::HEAP_TABLE_AM_OID.to_u32()
    ));
    let analyzed: HashSet<_> =
        select_oids("SELECT DISTINCT starelid FROM pg_statistic").into_iter().collect();
    let mark = |table: &pg_sys::Oid| {
        pgrx::check_for_interrupts();
        let marked = BackgroundWorker::transaction(|| {
            table_counters::mark_as_modified(*table, analyzed.contains(table))
        });
        board::agent().has_skipped_tables.fetch_or(marked.is_none(), SeqCst);
        marked == Some(true)
    };
    let count = tables.into_iter().filter(mark).count();
    if count > 0 {
        pgrx::log!(
            "autovacuum will analyze {count} tables in the database with OID {database}, because the leader has changed"
        );
    }
}

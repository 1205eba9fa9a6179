//! What a host's staged server must show before the host votes for the new version.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::Mode;

use super::inventory::Inventory;
use super::journal::Journal;
use super::losses;
use crate::checks::Findings;
use crate::sql::{self, Client, Login, server_error, superuser_session};

/// For all databases together, because writes are paused.
const READING_TIME: Duration = Duration::from_millis(500);

/// Reads the first and the last page of the largest table, and of further tables for $1 seconds. A query on a table would be planned, and
/// the planner runs the owner's functions in index expressions. currtid2() only reads the page.
const READ_TABLES: &str = "\
SELECT count(CASE WHEN rank > 1 AND clock_timestamp() > statement_timestamp() + make_interval(secs => $1) THEN NULL ELSE
             (SELECT count(currtid2(oid::regclass::text, format('(%s,1)', page)::tid))
              FROM (SELECT pg_relation_size(oid) / current_setting('block_size')::int AS pages) size, unnest(ARRAY[0, pages - 1]) AS page
              WHERE pages > 0) END)
FROM (SELECT oid, row_number() OVER (ORDER BY relpages DESC) AS rank FROM pg_class
      WHERE oid >= 16384 AND relkind IN ('r', 'm', 't') AND relpersistence = 'p' AND relam = (SELECT oid FROM pg_am WHERE amname = 'heap')
      ORDER BY rank LIMIT 1000) largest";

/// Also makes the new files durable. Afterwards the control file is that of a standby, so biha does not take the new timeline 1 for a
/// promotion without an election.
pub fn verify_staged(journal: &Journal, leads: bool) -> Result<()> {
    let host = &journal.host;
    let private = host.start_staged().context("the new version has failed its trial start")?;
    let staged = read(journal, &private.login(host)?)?;
    private.stop()?;
    // A referee has no inventory, and neither has a journal of version 0.5.0.
    if let Some(old) = &journal.inventory {
        let mut findings = Findings::default();
        old.check_format(&mut findings, "the old server", &staged, "the new server");
        losses::judge(&mut findings, &old.differences(&staged, leads), &journal.plan()?.accepted);
        findings.report()?;
    }
    host.sync()
}

/// Takes the staged server's inventory, and reads this host's table files through that server.
fn read(journal: &Journal, login: &Login) -> Result<Inventory> {
    let host = &journal.host;
    let (mut databases, mut time) = (sql::databases(&mut superuser_session(login)?)?.len(), READING_TIME);
    Inventory::take(host, &host.staged(), login, |database, session| {
        let (begin, share) = (Instant::now(), time.as_secs_f64() / databases.max(1) as f64);
        if host.mode == Mode::Regular && !time.is_zero() {
            read_tables(session, share).with_context(|| {
                format!("the new version cannot read this node's tables in database \"{database}\"")
            })?;
        }
        (databases, time) = (databases.saturating_sub(1), time.saturating_sub(begin.elapsed()));
        Ok(())
    })
}

fn read_tables(session: &mut Client, seconds: f64) -> Result<()> {
    // A database's defaults could hide a damaged page, or even overwrite it.
    session
        .batch_execute("SET ignore_checksum_failure = off; SET zero_damaged_pages = off; SET jit = off")?;
    session.query(READ_TABLES, &[&seconds]).map(drop).map_err(|error| server_error(&error))
}

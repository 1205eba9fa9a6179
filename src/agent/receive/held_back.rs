//! Says in the server's log what holds a standby back that does not get ready. PostgreSQL says it nowhere, and before
//! version 18 it tells clients of a standby with consistent data that the data is not consistent.

use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::pg::processes::postmaster;
use crate::pg::report::ToPostgres;
use crate::pg::{control, recovery};

/// How long a standby may need to get ready before the log says what it lacks.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// What a standby still lacks when it has replayed all WAL that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// WAL without which its data is not consistent.
    Wal,
    /// The list of running transactions, without which PostgreSQL lets no sessions in.
    Transactions,
}

/// Watches the server from its start until it lets sessions in.
#[derive(Default)]
pub struct HeldBack {
    /// What it lacks, and since when.
    lacks: Option<(Lack, Instant)>,
    said: Option<Lack>,
}

impl HeldBack {
    /// To be called once a second.
    pub fn report(&mut self) {
        let lack = lack();
        if lack != self.lacks.map(|(lack, _)| lack) {
            self.lacks = lack.map(|lack| (lack, Instant::now()));
        }
        if let Some((lack, since)) = self.lacks
            && since.elapsed() > REPORT_DELAY
            && self.said.replace(lack) != Some(lack)
        {
            say(lack);
            if lack == Lack::Transactions {
                // Whoever waits for this start would otherwise take it for failed in the end.
                postmaster::show_as_closed_standby();
            }
        }
    }
}

fn lack() -> Option<Lack> {
    if recovery::accepts_sessions() || !recovery::awaits_wal() {
        None
    } else if recovery::is_consistent() {
        Some(Lack::Transactions)
    } else {
        Some(Lack::Wal)
    }
}

fn say(lack: Lack) {
    let (text, detail, hint) = match lack {
        Lack::Wal => (
            "the data of this node is not consistent yet: it lacks WAL",
            wanted_wal(),
            "Until it has received that WAL from a leader, it neither votes nor leads.",
        ),
        Lack::Transactions => (
            "this node does not accept connections yet, although its data is consistent",
            "The node does not know all running transactions, because a transaction with more than 64 subtransactions \
             (savepoints, blocks with EXCEPTION) is open on the leader, or was open when the leader crashed."
                .to_owned(),
            "The node votes and can lead. It accepts connections when that transaction has ended, or when a node has been \
             promoted.",
        ),
    };
    Diagnostic::new(text)
        .detail(detail)
        .hint(hint)
        .report(PgLogLevel::LOG, PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW);
}

fn wanted_wal() -> String {
    let replayed = recovery::replayed().map(|end| end.lsn.to_string()).unwrap_or_default();
    match control::read() {
        Some(file) if file.in_backup => {
            format!(
                "It has replayed WAL up to {replayed}, but not to the end of the backup from which it was made."
            )
        }
        Some(file) => {
            format!("It has replayed WAL up to {replayed}, and needs it up to {}.", file.min_recovery)
        }
        None => format!("It has replayed WAL up to {replayed}."),
    }
}

//! Functions with which an application learns whether its transaction was committed, after it has lost the connection
//! or the leader.
//!
//! The application asks for a token inside the transaction. If no answer comes to its COMMIT, it shows the token to the
//! leader of that moment, which may be another one.
//!
//! # Why the answer is right
//! For a token a WAL record is written that bears the transaction's number. Whoever leads later has one of two
//! histories:
//! - It has not the record, so it has not the commit either, which comes later in the WAL. The timeline history tells this,
//!   because each leader opens a timeline of its own, also after its own crash.
//! - It has the record. Then it has given the number to no other transaction, as recovery moves the next number past all
//!   that it meets in the WAL. So PostgreSQL's commit log tells what became of the transaction.
//!
//! # Why the answer stays right
//! "committed" may be said of what every later leader will have, and "aborted" of what none will have. But a session that
//! was ended while it waited for standbys leaves a commit which only this node may have, and a new leader may be the only one
//! that knows of its own timeline. So the answer is given only when standbys have all that it rests on, as if it were a commit
//! itself ([`gate::settle`]).

use biha_core::Position;
use pgrx::prelude::*;

use super::commit_token::CommitToken;
use super::{error_with_hint, invalid, require, require_member};
use crate::pg::text::Text;
use crate::pg::wal::status;
use crate::pg::{compat, xact, xlog};
use crate::session::gate;
use crate::wal::history;

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Committed,
    Aborted,
    /// Its session has not ended it yet, or it is prepared, or its commit waits for standbys.
    InProgress,
    /// It has ended so long ago that PostgreSQL has removed that part of its commit log.
    Unknown,
}

#[pg_extern(volatile, parallel_unsafe)]
fn commit_token() -> String {
    require_member();
    xact::refuse_if_read_only(c"biha.commit_token()");
    let Some(timeline) = xlog::timeline_in_production() else { only_the_leader() };
    let transaction = xact::full_id();
    let record = Position { timeline, lsn: compat::write_message(c"biha") };
    CommitToken { cluster: status::system_identifier(), record, transaction }.to_string()
}

#[pg_extern(volatile, parallel_unsafe)]
fn commit_outcome(token: Option<Text>) -> &'static str {
    let token = token.as_deref();
    let Some(token) = CommitToken::parse(require("token", token)) else { no_token() };
    if token.cluster != status::system_identifier() {
        invalid("the commit token belongs to another cluster", "");
    }
    require_member();
    let outcome = outcome(&token);
    // A leader that was replaced without knowing it would answer from a history that has ended.
    let is_valid = match outcome {
        Outcome::Committed | Outcome::Aborted => gate::settle(),
        Outcome::InProgress | Outcome::Unknown => gate::await_open(),
    };
    if !is_valid {
        only_the_leader();
    }
    match outcome {
        Outcome::Committed => "committed",
        Outcome::Aborted => "aborted",
        Outcome::InProgress => "in progress",
        Outcome::Unknown => "unknown",
    }
}

fn outcome(token: &CommitToken) -> Outcome {
    let Some(timeline) = xlog::timeline_in_production() else { only_the_leader() };
    let history =
        history::read_as_postgresql(timeline).unwrap_or_else(|error| unreadable(&error.to_string()));
    // A missing file reads like that of a first timeline.
    if timeline > 1 && history.len() == 1 && token.record.timeline != timeline {
        unreadable(&format!("file \"{}\" is missing or empty", history::path(timeline)));
    }
    if !history::contains(&history, token.record) {
        return Outcome::Aborted;
    }
    if token.record.timeline == timeline && token.record.lsn > xlog::inserted()
        || token.transaction >= xact::next_full_id()
    {
        no_token();
    }
    match xact::status(token.transaction).as_deref() {
        Some("committed") => Outcome::Committed,
        Some("aborted") => Outcome::Aborted,
        Some(_) => Outcome::InProgress,
        None => Outcome::Unknown,
    }
}

fn no_token() -> ! {
    invalid("this is not a commit token", "Pass what biha.commit_token() has returned, unchanged.")
}

fn unreadable(text: &str) -> ! {
    error_with_hint(
        PgSqlErrorCode::ERRCODE_IO_ERROR,
        format!("could not read the timeline history: {text}"),
        "",
    )
}

fn only_the_leader() -> ! {
    error_with_hint(
        PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
        "only a leader that accepts writes knows the outcome of a transaction",
        "Reconnect with target_session_attrs=read-write, and try again.",
    )
}

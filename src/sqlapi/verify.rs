//! `biha.verify()`, which compares the data of all nodes, and the functions that show or overrule the results of verifications.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use biha_core::{DoubtChange, failure};
use pgrx::prelude::*;

use super::{
    error_with_detail, error_with_hint, invalid, node_id, published_status, require, require_member,
};
use crate::board::incidents::record_doubts;
use crate::board::verification::{RepairCheck, repair_check};
use crate::files::last_verification;
use crate::pg::processes::interrupts;
use crate::pg::report::ToPostgres;
use crate::pg::text::Text;
use crate::replay;
use crate::verify::connection::Addresses;
use crate::verify::databases::{self, Limits, Selection, TableName};
use crate::verify::report::RelationVerdict;
use crate::verify::{Caller, Error, answer, protocol};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The session that has called [`verify`].
struct Session {
    /// When the next notice is due, if the client wants notices.
    next_notice: Cell<Option<Instant>>,
}

impl Caller for Session {
    fn check_canceled(&self) -> Result<(), Error> {
        check_for_interrupts();
        if interrupts::client_is_gone() { Err(Error::Canceled) } else { Ok(()) }
    }

    fn progress(&self, done: u64, total: u64) {
        if self.next_notice.get().is_some_and(|due| due <= Instant::now() || done == total) {
            self.next_notice.set(Some(Instant::now() + PROGRESS_INTERVAL));
            failure!("read {} of {} MB", done >> 20, total >> 20)
                .detail(format!(r#"{{"done": {done}, "total": {total}}}"#))
                .report(PgLogLevel::NOTICE, PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION);
        }
    }
}

#[pg_extern(volatile, parallel_unsafe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn verify(
    databases: default!(Option<Vec<Option<Text>>>, "NULL"),
    tables: default!(Option<Vec<Option<Text>>>, "NULL"),
    max_rate: default!(Option<i64>, 0),
    max_lag: default!(Option<Interval>, "'30 s'"),
    progress: default!(Option<bool>, false),
) -> TableIterator<
    'static,
    (
        name!(result, &'static str),
        name!(node, Option<i32>),
        name!(kind, &'static str),
        name!(database, Option<Text>),
        name!(relation, Option<Text>),
        name!(block, Option<i64>),
        name!(count, i64),
        name!(detail, Option<Text>),
        name!(hint, Option<Text>),
    ),
> {
    let selection = Selection {
        databases: names("databases", databases, |name| name),
        tables: names("tables", tables, table_name),
    };
    let Ok(max_rate) = u64::try_from(require("max_rate", max_rate)) else {
        invalid("max_rate must not be negative", "0 means no limit.")
    };
    let Ok(max_lag) = u64::try_from(require("max_lag", max_lag).as_micros().min(u64::MAX.into())) else {
        invalid("max_lag must not be negative", "")
    };
    let limits =
        Limits { max_rate: (max_rate > 0).then_some(max_rate), max_lag: Duration::from_micros(max_lag) };
    let session = Session { next_notice: Cell::new(require("progress", progress).then(Instant::now)) };
    let addresses =
        Addresses::of(&published_status()).unwrap_or_else(|| could_not_verify("The cluster has no leader."));
    let (report, findings) =
        databases::verify(&addresses, &selection, limits, &session).unwrap_or_else(|error| raise(&error));
    if !record_doubts(DoubtChange::Compared(findings)) {
        warning!(
            "the result is not recorded yet, because biha's controller or the disk does not respond on this node"
        );
    }
    TableIterator::new(report.findings().into_iter().map(|found| {
        let (node, block) = (found.node.map(|id| id.0.cast_signed()), found.first().map(i64::from));
        let (result, kind, count) = (found.verdict.name(), found.kind.name(), found.count.cast_signed());
        (
            result,
            node,
            kind,
            found.name.database.map(Text),
            found.name.relation.map(Text),
            block,
            count,
            or_null(found.detail),
            or_null(found.hint),
        )
    }))
}

/// Ends the doubt about a node's data. If the node was in a dispute, the other nodes of that dispute count as different from now on.
#[pg_extern(volatile, parallel_unsafe)]
fn declare_intact(id: Option<i32>) -> bool {
    let (id, status) = (node_id(id), published_status());
    if !status.config.members.contains_key(&id) {
        invalid(format!("node {id} is not a member"), "The view biha.status_v shows the members.");
    }
    let is_in_doubt = status.standing(id).is_in_doubt();
    if is_in_doubt && !record_doubts(DoubtChange::DeclareIntact(id)) {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the decision is not recorded yet, because biha's controller or the disk does not respond on this node",
            "Repeat the call on another node.",
        );
    }
    is_in_doubt
}

fn or_null(text: String) -> Option<Text> {
    (!text.is_empty()).then_some(Text(text))
}

fn names<T: Ord>(
    argument: &str,
    names: Option<Vec<Option<Text>>>,
    parse: fn(String) -> T,
) -> Option<BTreeSet<T>> {
    let names: BTreeSet<T> =
        names?.into_iter().map(|name| parse(require(&format!("an element of {argument}"), name).0)).collect();
    if names.is_empty() {
        invalid(format!("{argument} must not be empty"), "Pass NULL to select all.");
    }
    Some(names)
}

fn table_name(text: String) -> TableName {
    let sql = "SELECT pg_catalog.parse_ident($1)::pg_catalog.name[]::pg_catalog.text[]";
    let parts = Spi::connect(|client| {
        client.select(sql, None, &[Text(text.clone()).into()])?.first().get_one::<Vec<Text>>()
    });
    match parts.ok().flatten().as_deref() {
        Some([name]) => TableName { schema: None, name: name.0.clone() },
        Some([schema, name]) => TableName { schema: Some(schema.0.clone()), name: name.0.clone() },
        _ => invalid(
            format!("improper table name: {text}"),
            "Write table or schema.table, and select the database separately.",
        ),
    }
}

fn raise(error: &Error) -> ! {
    let (code, hint) = match error {
        Error::UnknownDatabase(_) => (PgSqlErrorCode::ERRCODE_INVALID_CATALOG_NAME, ""),
        Error::UnknownTable(_) => (
            PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
            "Views, foreign tables and temporary tables have no replicated data.",
        ),
        Error::Canceled => (PgSqlErrorCode::ERRCODE_QUERY_CANCELED, ""),
        Error::Unsupported(_) | Error::NoAnswer(..) | Error::LeaderChanged => {
            could_not_verify(&format!("The reason is that {error}."))
        }
    };
    error_with_hint(code, error.to_string(), hint)
}

fn could_not_verify(detail: &str) -> ! {
    let hint = "Check the cluster with \"bihactl doctor\", and repeat the verification.";
    error_with_detail(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not compare the nodes",
        detail,
        hint,
    )
}

/// Answers a request of the node that coordinates a verification.
#[pg_extern(volatile, parallel_unsafe)]
fn verify_step(request: Option<Text>) -> String {
    let request = request.as_deref();
    let Some(request) = protocol::decode::<protocol::Request>(require("request", request)) else {
        invalid("invalid request", "This function is internal. Call biha.verify() instead.")
    };
    // Only bihactl can connect to its temporary server.
    if !(request.only_reads_data() && replay::is_confined()) {
        require_member();
        // A digest can confirm a guess about a page's contents.
        super::require_access_to_blocks();
    }
    answer::to(request).unwrap_or_else(|text| {
        error_with_hint(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, text, "")
    })
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn last_verification() -> TableIterator<
    'static,
    (
        name!(finished_at, TimestampWithTimeZone),
        name!(result, &'static str),
        name!(equal, i64),
        name!(different, i64),
        name!(not_compared, i64),
        name!(detail, Option<Text>),
    ),
> {
    require_member();
    TableIterator::new(last_verification::read().map(|last| {
        let [equal, different, not_compared] =
            [last.equal, last.different, last.not_compared].map(u64::cast_signed);
        (
            pgrx::datum::datetime_support::to_timestamp(last.finished_at as f64),
            RelationVerdict::of(&last).name(),
            equal,
            different,
            not_compared,
            or_null(last.detail),
        )
    }))
}

#[pg_extern(stable, parallel_safe)]
fn repair_verification() -> TableIterator<'static, (name!(state, &'static str), name!(detail, Option<Text>))>
{
    require_member();
    TableIterator::once(match repair_check() {
        RepairCheck::NotNeeded => ("not needed", None),
        RepairCheck::Pending => ("pending", None),
        RepairCheck::Postponed(reason) => ("not verified", or_null(reason)),
        RepairCheck::Passed(text) => ("verified", or_null(text)),
        RepairCheck::Failed(text) | RepairCheck::Undecided(text) => ("failed", or_null(text)),
    })
}

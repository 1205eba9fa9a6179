//! Queries that a role with few privileges may be unable to answer.

use anyhow::Result;
use biha_core::{Diagnostic, failure};
use tokio_postgres::{Error, Row};

use super::{Client, SqlError, describe, server_error};

/// An answer, or why there is none.
pub type Answer<T> = Result<T, Diagnostic>;

pub(super) fn rows<T>(
    client: &mut Client,
    query: &str,
    read: impl Fn(&Row) -> Result<T, Error>,
) -> Answer<Vec<T>> {
    let rows = client.query(query, &[]).map_err(|e| why(&e))?;
    rows.iter().map(read).collect::<Result<_, _>>().map_err(Diagnostic::of)
}

pub(super) fn one<T>(client: &mut Client, query: &str, read: impl Fn(&Row) -> Result<T, Error>) -> Answer<T> {
    rows(client, query, read).and_then(first)
}

/// The rows of a query that needs this function. It is not sent if the user may not call the function, so
/// that the server's log has no error that needs no fix.
pub(super) fn call<T>(
    client: &mut Client,
    function: &str,
    query: &str,
    read: impl Fn(&Row) -> Result<T, Error>,
) -> Answer<Vec<T>> {
    if !can_call(client, function).map_err(|error| first_line(&error.to_string()))? {
        if let Ok(Some(outdated)) = super::version::outdated_objects(client) {
            return Err(outdated.text.into());
        }
        return Err(failure!(
            "this user may not call {function}. Use -D on a member's machine, or a member of BIHA_CLUSTER_MANAGEMENT_ROLE"
        ));
    }
    rows(client, query, read)
}

pub(super) fn why(error: &SqlError) -> String {
    first_line(&describe(error))
}

/// The message without its detail and hint.
pub(super) fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Whether this role may call the function.
pub fn can_call(client: &mut Client, signature: &str) -> Result<bool> {
    let sql = "SELECT coalesce(has_function_privilege(to_regprocedure($1), 'EXECUTE'), false)";
    Ok(client.query_one(sql, &[&signature]).map_err(|error| server_error(&error))?.get(0))
}

pub(super) fn first<T>(mut rows: Vec<T>) -> Answer<T> {
    rows.pop().ok_or_else(|| Diagnostic::new("the server gave no answer"))
}

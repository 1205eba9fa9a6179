//! Responses to administrative requests. As in Patroni, most are a line of text.

use std::time::Duration;

use biha_core::Diagnostic;
use hyper::header::{CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::Value;
use tokio_postgres::error::SqlState;

use crate::web::connection::Content;
use crate::web::response::{JSON, answer};

/// `Err` is a refusal or a failure.
pub type ReplyResult = Result<Reply, Reply>;

#[derive(Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub body: String,
    content_type: &'static str,
    retry_after: Option<Duration>,
}

impl Reply {
    pub fn text(status: StatusCode, body: impl Into<String>) -> Self {
        Reply { status, body: body.into(), content_type: "text/plain; charset=utf-8", retry_after: None }
    }

    pub fn json(body: &Value) -> Self {
        Reply { content_type: JSON, ..Reply::text(StatusCode::OK, body.to_string()) }
    }

    pub fn invalid(why: impl Into<String>) -> Self {
        Reply::text(StatusCode::BAD_REQUEST, why)
    }

    pub fn unauthorized(why: impl Into<String>) -> Self {
        Reply::text(StatusCode::UNAUTHORIZED, why)
    }

    pub fn unavailable(why: impl Into<String>) -> Self {
        Reply::text(StatusCode::SERVICE_UNAVAILABLE, why)
    }

    /// The action may or may not have taken effect.
    pub fn unknown(why: &str) -> Self {
        Reply::unavailable(format!("status unknown: {why}"))
    }

    pub fn too_many_logins(retry_after: Duration) -> Self {
        let reply = Reply::text(StatusCode::TOO_MANY_REQUESTS, "too many failed logins from this address");
        Reply { retry_after: Some(retry_after), ..reply }
    }

    /// The reply for an error of a statement. `statuses` maps SQLSTATEs, or their beginnings, to another status than 503.
    pub fn of_error(error: &tokio_postgres::Error, statuses: &[(&str, StatusCode)]) -> Self {
        let Some(report) = error.as_db_error().filter(|_| !is_disconnection(error)) else {
            return Reply::unknown("the server has closed the session");
        };
        let code = report.code();
        let mut body = Diagnostic::new(report.message());
        if [SqlState::UNDEFINED_FUNCTION, SqlState::UNDEFINED_TABLE].contains(code) {
            body = body.hint("Run ALTER EXTENSION biha UPDATE in biha_db on the leader.");
        } else {
            body = body.detail(report.detail().unwrap_or_default()).hint(report.hint().unwrap_or_default());
        }
        let status = match statuses.iter().find(|(prefix, _)| code.code().starts_with(prefix)) {
            _ if *code == SqlState::INSUFFICIENT_PRIVILEGE => StatusCode::FORBIDDEN,
            Some((_, status)) => *status,
            None => StatusCode::SERVICE_UNAVAILABLE,
        };
        Reply::text(status, body)
    }

    pub fn is_unauthorized(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED
    }

    pub fn into_response(self) -> Response<Content> {
        let is_unauthorized = self.is_unauthorized();
        let mut response = answer(self.status, self.content_type, self.body);
        let headers = response.headers_mut();
        // The end of the connection tells the worker that the response was sent.
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
        if is_unauthorized {
            headers.insert(
                WWW_AUTHENTICATE,
                HeaderValue::from_static("Basic realm=\"biha\", charset=\"UTF-8\""),
            );
        }
        if let Some(pause) = self.retry_after {
            headers.insert(RETRY_AFTER, (pause.as_secs() + 1).into());
        }
        response
    }
}

impl From<tokio_postgres::Error> for Reply {
    fn from(error: tokio_postgres::Error) -> Self {
        Reply::of_error(&error, &[])
    }
}

/// Has the session ended instead of answering?
pub fn is_disconnection(error: &tokio_postgres::Error) -> bool {
    error.code().is_none_or(|code| [SqlState::ADMIN_SHUTDOWN, SqlState::CRASH_SHUTDOWN].contains(code))
}

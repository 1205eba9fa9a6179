//! `biha.set_max_loss()` and `biha.max_loss()`: how much an asynchronous failover may lose.

use biha_core::{Diagnostic, Setting};
use pgrx::prelude::*;

use super::command::change_settings;
use super::{error_with_detail, published_status, require};
use crate::pg::text::Text;

#[pg_extern(volatile, parallel_unsafe)]
fn set_max_loss(bound: Option<Text>, when_unavailable: default!(Option<Text>, "'wait'")) -> bool {
    let (bound, when_unavailable) = (bound.as_deref(), when_unavailable.as_deref());
    let bound = Some(require("bound", bound)).filter(|text| !text.eq_ignore_ascii_case("off"));
    let bound = bound
        .map(|text| text.parse().unwrap_or_else(|detail: Diagnostic| refuse("max_loss", &detail.message)));
    let when = require("when_unavailable", when_unavailable).parse();
    let when = when.unwrap_or_else(|_| refuse("when_unavailable", "Valid values are wait and continue."));
    change_settings(vec![Setting::MaxLoss(bound, when)])
}

fn refuse(name: &str, detail: &str) -> ! {
    error_with_detail(
        PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        format!("invalid value for {name}"),
        detail,
        "For example: biha.set_max_loss('1MB'), biha.set_max_loss('500ms', 'continue') or biha.set_max_loss('off'). \
         To lose nothing, call biha.set_durability('node').",
    )
}

#[pg_extern(volatile, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn max_loss() -> TableIterator<
    'static,
    (
        name!(bound, String),
        name!(when_unavailable, String),
        name!(in_force, bool),
        name!(at_risk_bytes, Option<i64>),
        name!(at_risk_ms, Option<i64>),
        name!(waits, Option<i64>),
    ),
> {
    let status = published_status();
    let (settings, exposure) = (&status.config.settings, status.exposure);
    TableIterator::new(settings.max_loss.map(|bound| {
        (
            bound.to_string(),
            settings.when_unavailable().name().to_owned(),
            status.max_loss_is_in_force(),
            exposure.map(|exposure| exposure.bytes.cast_signed()),
            exposure.and_then(|exposure| exposure.time).map(u64::cast_signed),
            exposure.map(|exposure| exposure.waits.cast_signed()),
        )
    }))
}

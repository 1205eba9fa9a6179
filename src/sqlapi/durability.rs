//! `biha.set_durability()` and `biha.durability()`: what an acknowledged commit survives.

use std::str::FromStr;

use biha_core::{Diagnostic, DurabilityVerdict, Setting};
use pgrx::prelude::*;

use super::command::change_settings;
use super::{invalid, published_status, require};
use crate::health::durability::verdict;
use crate::pg::text::Text;

#[pg_extern(volatile, parallel_unsafe)]
fn set_durability(level: Option<Text>, when_unavailable: default!(Option<Text>, "'wait'")) -> bool {
    let (level, when_unavailable) = (level.as_deref(), when_unavailable.as_deref());
    change_settings(vec![Setting::Durability(
        choice("level", level),
        choice("when_unavailable", when_unavailable),
    )])
}

fn choice<T: FromStr<Err = Diagnostic>>(name: &str, value: Option<&str>) -> T {
    let hint = "For example: biha.set_durability('node'), or biha.set_durability('site', 'continue').";
    require(name, value).parse().unwrap_or_else(|text: Diagnostic| invalid(text, hint))
}

#[pg_extern(volatile, parallel_safe)]
fn durability() -> TableIterator<
    'static,
    (name!(level, String), name!(when_unavailable, String), name!(in_force, String), name!(verdict, String)),
> {
    let DurabilityVerdict { level, when_unavailable, in_force, text, .. } = verdict(&published_status());
    TableIterator::once((
        level.name().to_owned(),
        when_unavailable.name().to_owned(),
        in_force.name().to_owned(),
        text,
    ))
}

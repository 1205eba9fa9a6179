//! BiHA's functions for the list of synchronous standbys. Here that list always has every voter that receives WAL: a
//! new leader is elected by any quorum of them, so each must be able to confirm commits. The functions accept the list
//! as it is, and say how to get another one.

use std::collections::BTreeSet;

use biha_core::{Diagnostic, NodeId, Setting};
use pgrx::prelude::*;

use super::command::change_settings;
use super::read::sql_id;
use super::{invalid, node_id, published_status, require};
use crate::pg::report::ToPostgres;
use crate::pg::settings;

#[pg_extern(stable, parallel_safe)]
fn get_ssn() -> String {
    settings::get(c"synchronous_standby_names").unwrap_or_default()
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_ssn(ids: Option<pgrx::VariadicArray<i32>>) -> bool {
    accept(&require("ids", ids).iter().map(member).collect())
}

#[pg_extern(volatile, parallel_unsafe)]
fn add_to_ssn(id: Option<i32>) -> bool {
    let mut ids = listed();
    ids.insert(member(id));
    accept(&ids)
}

#[pg_extern(volatile, parallel_unsafe)]
fn remove_from_ssn(id: Option<i32>) -> bool {
    let mut ids = listed();
    ids.remove(&member(id));
    accept(&ids)
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_sync_standbys_min(count: Option<i32>) -> bool {
    let count = require("count", count);
    if count < -1 {
        invalid("sync_standbys_min must be at least -1", "-1 turns relaxed mode off.");
    }
    change_settings(vec![Setting::SyncStandbysMin(count)])
}

/// An argument that is the number of a member.
fn member(id: Option<i32>) -> NodeId {
    let id = node_id(id);
    if !published_status().config.members.contains_key(&id) {
        invalid(
            format!("node {id} is not a member of the cluster"),
            "The view biha.nodes_v lists the members.",
        );
    }
    id
}

/// The voters that receive WAL.
fn listed() -> BTreeSet<NodeId> {
    published_status().config.wal_voters().collect()
}

fn accept(wanted: &BTreeSet<NodeId>) -> bool {
    let listed = listed();
    if *wanted == listed {
        return true;
    }
    let numbers: Vec<String> = listed.into_iter().map(|id| sql_id(id).to_string()).collect();
    refuse(
        "the list of synchronous standbys is derived from the voters",
        &format!("It has every voter that receives WAL: {}.", numbers.join(", ")),
        "biha.set_can_vote(id, false) removes a node from the list. biha.set_sync_standbys(count) sets how many of these nodes \
         a commit waits for.",
    )
}

fn refuse(text: &str, detail: &str, hint: &str) -> ! {
    Diagnostic::new(text.to_owned())
        .detail(detail.to_owned())
        .hint(hint.to_owned())
        .raise(PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED)
}

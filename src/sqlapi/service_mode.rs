//! `biha.service_mode()`: as long as it is on, biha changes neither roles nor data directories automatically.

use std::time::Duration;

use biha_core::{ClusterConfig, Command, Setting};
use pgrx::prelude::*;

use super::command::submit;
use super::{error_with_detail, published_status, require};
use crate::members::call;

/// How long all members together may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);
/// The setting that version 0.1.0 lacks. An error of its server names it, in whichever language.
const SETTING: &str = "biha.service_mode";

#[pg_extern(volatile, parallel_unsafe)]
fn service_mode(enable: Option<bool>, force: default!(Option<bool>, false)) -> bool {
    let (enable, force) = (require("enable", enable), require("force", force));
    let config = published_status().config;
    if enable && !config.settings.service_mode {
        refuse_older_members(&config, force);
    }
    let done = submit(&Command::Set(vec![Setting::ServiceMode(enable)]));
    if enable {
        notice!(
            "if the leader fails, there is no automatic failover until biha.service_mode(false) is called"
        );
    }
    done
}

/// Raises an ERROR if a member runs a version that does not know service mode. It would still act automatically, and could not
/// read the configuration. One that cannot be asked may be such a member: the operator must vouch for it with `force`.
fn refuse_older_members(config: &ClusterConfig, force: bool) {
    let refuse = |text: String, detail: &str, hint: &str| {
        error_with_detail(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, text, detail, hint)
    };
    const UNDEFINED_OBJECT: &str = "42704";
    let ask = format!("SHOW {SETTING}");
    let answers =
        call::run_on_all(config, QUERY_TIMEOUT, |id, _| call::start(id, "biha_service_mode", &[&ask]));
    let mut silent = Vec::new();
    for (id, answer) in answers {
        match answer.err() {
            None => {}
            Some(error) if error.has_sqlstate(UNDEFINED_OBJECT) => refuse(
                format!("node {id} runs biha 0.1.0, which does not support service mode"),
                "It would still fail over automatically, and could not read the cluster's configuration.",
                "Update biha on every node, restart them with \"bihactl restart --rolling\", and call this again.",
            ),
            Some(why) => silent.push((id, format!("Node {id}: {why}"))),
        }
    }
    let Some((id, _)) = silent.first().filter(|_| !force) else { return };
    let why: Vec<&str> = silent.iter().map(|(_, why)| why.as_str()).collect();
    refuse(
        format!("node {id} could not be asked whether it supports service mode"),
        &why.join("; "),
        "Start it first. If it is down on purpose and runs biha 0.2.0 or later, call biha.service_mode(true, force => true).",
    );
}

//! `biha.service_mode()`: as long as it is on, biha changes neither roles nor data directories automatically.

use biha_core::{Command, Setting};
use pgrx::prelude::*;

use super::command::submit;
use super::require;

#[pg_extern(volatile, parallel_unsafe)]
fn service_mode(enable: Option<bool>, force: default!(Option<bool>, false)) -> bool {
    let enable = require("enable", enable);
    // This argument has no effect, but scripts may pass it.
    require("force", force);
    let done = submit(&Command::Set(vec![Setting::ServiceMode(enable)]));
    if enable {
        notice!(
            "if the leader fails, there is no automatic failover until biha.service_mode(false) is called"
        );
    }
    done
}

//! Puts proposed client rules in force on this node for the length of one transaction, so that logins can be tried before the rules
//! are stored.

use std::cell::RefCell;
use std::ffi::CStr;

use biha_core::{Diagnostic, failure};
use pgrx::log;

use super::at_transaction_end;
use super::trial_lock::{Lock, RULES_BEFORE_TRIAL, load_rules};
use crate::files::cluster_rules::{self};
use crate::files::paths;
use crate::pg::settings;
use crate::settings::parameters::Parameters;

/// A trial ends if its client is frozen or cut off for this long.
const IDLE_TIMEOUT: &CStr = c"60s";

thread_local! {
    /// The lock of this session's trial.
    static HELD: RefCell<Option<Lock>> = const { RefCell::new(None) };
}

/// Puts the rules in force until the current transaction ends.
pub fn begin(proposed: &Parameters) -> Result<(), Diagnostic> {
    settings::set_for_session(c"idle_in_transaction_session_timeout", IDLE_TIMEOUT);
    put_in_force(proposed)
}

/// Has the rules in force while `test` runs.
pub fn during<T>(proposed: &Parameters, test: impl FnOnce() -> T) -> Result<T, Diagnostic> {
    let result = put_in_force(proposed).map(|()| test());
    end();
    result
}

fn put_in_force(proposed: &Parameters) -> Result<(), Diagnostic> {
    end();
    let lock = Lock::for_session()?;
    RULES_BEFORE_TRIAL
        .store(&cluster_rules::present())
        .map_err(|error| failure!("could not write file \"{}\": {error}", paths::RULES_BEFORE_TRIAL))?;
    HELD.set(Some(lock));
    at_transaction_end(end);
    log!("trying the proposed client rules");
    load_rules(proposed)
}

/// Ends this session's trial, if there is one.
pub fn end() {
    if let Some(lock) = HELD.take() {
        // The agent repeats a restoration that fails, and reports it.
        let _ = lock.restore();
    }
}

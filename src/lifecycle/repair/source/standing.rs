//! The last check before a rewind or a re-clone overwrites this node: the source must not be in doubt.
//!
//! The core asks the same question, but a node that has just returned may not have received the record of doubts yet, and some repairs
//! begin without a controller.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use biha_core::{NodeId, RepairFailure, Standing, why_not_overwritten};
use serde::Deserialize;

use super::server::{Failure, Source};
use crate::lifecycle::restart::signals::wait_for_stop;
use crate::settings::guc;

/// How long an operator's decision on this node may take to reach the source.
const DECISION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The function is missing while a cluster of an old release awaits `ALTER EXTENSION biha UPDATE`.
const STANDINGS: &str = "SELECT current_setting('biha.id')::int AS node, \
    coalesce(nullif(current_setting('biha.data_standings'), ''), '{}')::json AS names, \
    EXISTS (SELECT FROM pg_proc WHERE proname = 'verify_step') AS checks_history";

/// What a server knows of the members' data.
#[derive(Deserialize)]
pub struct Standings {
    node: NodeId,
    names: BTreeMap<String, String>,
    /// The server can answer the requests of [`super::history`].
    checks_history: bool,
}

impl Standings {
    pub fn of(&self, id: NodeId) -> Standing {
        self.names.get(&id.to_string()).map_or(Standing::Trusted, |name| Standing::named(name))
    }

    /// Whether a repair checks the source's history. The claims of a node that is known to be wrong do not count.
    pub fn requires_history_check(&self) -> bool {
        self.checks_history && self.of(guc::node_id()) != Standing::Differs
    }

    /// The standing of that server itself.
    pub fn own(&self) -> Standing {
        self.of(self.node)
    }
}

impl Source<'_> {
    pub fn standings(&self) -> Result<Standings, Failure> {
        self.row(STANDINGS)
    }

    /// Fails unless this source's data may replace that of this node.
    pub fn check_may_overwrite(&self) -> Result<Standings, Failure> {
        let (began, me) = (Instant::now(), guc::node_id());
        loop {
            let known = self.standings()?;
            match why_not_overwritten((me, known.of(me)), (known.node, known.own())) {
                None => return Ok(known),
                Some(text) if began.elapsed() >= DECISION_TIMEOUT => {
                    return Err(RepairFailure { text, transient: true }.into());
                }
                Some(_) if wait_for_stop(POLL_INTERVAL).is_some() => return Err(Failure::Stopped),
                Some(_) => {}
            }
        }
    }
}

//! S3: if the configuration is lossless, every acknowledged commit is in the WAL of every leader of a later
//! term (Ongaro 2014, §3.6.3 "Leader Completeness"; docs/internals/consensus.md, "Synchronous commits"). With `max_loss`, a leader may lack that
//! much of each term.

use std::collections::BTreeMap;

use biha_core::{MaxLoss, Term};

use super::super::scenario::Scenario;
use super::super::state::State;
use super::super::wal::RECORD;

pub const NAME: &str = "S3 no acknowledged commit is lost";

pub fn holds(model: &Scenario, state: &State) -> bool {
    let allowed = match model.config.settings.max_loss {
        Some(MaxLoss::Bytes(bytes)) => bytes / RECORD,
        _ => 0,
    };
    most_lost(state) <= allowed
}

/// The greatest number of acknowledged commits of one earlier term that a leader lacks.
pub fn most_lost(state: &State) -> u64 {
    let mut lost: BTreeMap<(_, Term), u64> = BTreeMap::new();
    for (number, term) in &state.seen.acknowledged {
        for host in
            state.hosts.iter().filter(|h| h.leads() && *term < h.term() && !h.server.log.has_commit(*number))
        {
            *lost.entry((host.id, *term)).or_default() += 1;
        }
    }
    lost.into_values().max().unwrap_or(0)
}

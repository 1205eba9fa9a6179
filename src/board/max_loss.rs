//! How far the acknowledged commits are ahead of the standbys, under `max_loss`.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use biha_core::{Allowance, LossRule, LossWindow, Lsn, MaxLoss, Millis};
use pgrx::{PGRXSharedMemory, PgLwLock, pg_shmem_init};
use serde::{Deserialize, Serialize};

use super::shared::Encoded;
use super::{commits, gate};
use crate::pg::clock;

/// Its lock also orders all changes of the allowance in the gate. Nothing that is done under it can raise an ERROR.
#[derive(Clone, Copy, Default)]
struct State {
    /// 64 members need less than 400 bytes.
    rule: Encoded<LossRule, 512>,
    bound: Option<MaxLoss>,
    window: LossWindow,
}

// SAFETY: there is no pointer into one process's memory.
unsafe impl PGRXSharedMemory for State {}

// SAFETY: no other library uses this name.
static STATE: PgLwLock<State> = unsafe { PgLwLock::new(c"biha max loss") };

/// How near a leader is to the bound.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Exposure {
    /// The WAL from the replicated position to the last acknowledged commit.
    pub bytes: u64,
    /// Under a time bound: the age of the oldest such commit in ms, up to the bound.
    pub time: Option<Millis>,
    /// How often a commit has waited since the server started.
    pub waits: u64,
}

/// Stores the rule, and revokes what the former one has allowed.
pub(super) fn set_rule(rule: Option<&LossRule>) {
    let encoded = rule.map(Encoded::new).unwrap_or_default();
    let mut state = STATE.exclusive();
    (state.rule, state.bound) = (encoded, rule.map(|rule| rule.bound));
    allow(Allowance::default());
    gate().bounds_loss.store(rule.is_some(), SeqCst);
}

/// The standbys that must be within the bound.
pub fn rule() -> Option<LossRule> {
    let encoded = STATE.share().rule;
    encoded.decode()
}

fn allow(allowance: Allowance) {
    gate().allowed_end.store(allowance.end.0, SeqCst);
    gate().allowed_until.store(allowance.until, SeqCst);
}

/// Whether the present allowance covers a commit that ends at `end`. Takes no lock.
#[inline]
pub fn allows(end: Lsn) -> bool {
    let gate = gate();
    Allowance { end: Lsn(gate.allowed_end.load(SeqCst)), until: gate.allowed_until.load(SeqCst) }
        .covers(end, clock::boottime)
}

/// Renews the allowance, unless it covers `end` by now.
pub fn renew(end: Lsn) {
    let mut state = STATE.exclusive();
    if let Some(bound) = state.bound.filter(|_| !allows(end)) {
        let (acknowledged, replicated) = positions();
        allow(state.window.renew(bound, clock::boottime(), acknowledged, replicated));
    }
}

fn positions() -> (Lsn, Lsn) {
    (Lsn(commits().acknowledged_end.load(SeqCst)), Lsn(commits().replicated_end.load(SeqCst)))
}

/// How near this leader is to `bound`.
pub fn exposure(bound: MaxLoss) -> Exposure {
    let (acknowledged, replicated) = positions();
    let time = match bound {
        MaxLoss::Bytes(_) => None,
        MaxLoss::Time(span) => {
            Some(STATE.share().window.age(clock::boottime(), acknowledged, replicated).min(span))
        }
    };
    Exposure {
        bytes: acknowledged.0.saturating_sub(replicated.0),
        time,
        waits: commits().loss_waits.load(Relaxed),
    }
}

pub(super) fn register() {
    pg_shmem_init!(STATE);
}

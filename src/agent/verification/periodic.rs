//! `biha.verify_interval`: the leader compares all data of all nodes in the background.

use std::time::{Duration, Instant, SystemTime};

use biha_core::NodeState;

use super::{Job, own_state};
use crate::board::Status;
use crate::files::last_verification::{self, Summary};
use crate::settings::guc;
use crate::verify::connection::Addresses;
use crate::verify::databases::{self, Limits, Selection};
use crate::verify::report::RelationVerdict;

const MAX_LAG: Duration = Duration::from_secs(30);
/// The wait after a change of leader or a failed run, in which the other nodes can return.
const SETTLING_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Periodic {
    job: Option<Job<Summary>>,
    /// When this node began to lead or ended its last run, and the longest wait from then on.
    idle: Option<(Instant, Duration)>,
}

impl Periodic {
    pub fn maintain(&mut self, status: &Status) {
        let Some(interval) =
            guc::verify_interval().filter(|_| own_state(status).is_some_and(NodeState::is_leader))
        else {
            *self = Periodic::default();
            return;
        };
        if let Some(job) = &mut self.job {
            let Some(result) = job.poll(status) else { return };
            match &result {
                Err(error) => pgrx::log!("the periodic verification failed: {error}"),
                Ok(summary) => match RelationVerdict::of(summary) {
                    RelationVerdict::Equal => {
                        pgrx::log!("the periodic verification found the same data on all nodes")
                    }
                    RelationVerdict::NotCompared => {
                        pgrx::log!("the periodic verification was incomplete: {}", summary.detail)
                    }
                    RelationVerdict::Different => {
                        pgrx::warning!("the nodes hold different data: {}", summary.detail)
                    }
                },
            }
            *self = Periodic {
                job: None,
                idle: Some((Instant::now(), result.map_or(SETTLING_TIME, |_| Duration::MAX))),
            };
        }
        let (since, wait) = *self.idle.get_or_insert((Instant::now(), SETTLING_TIME));
        let is_recent = |last: Summary| {
            let finished = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(last.finished_at));
            finished.and_then(|time| time.elapsed().ok()).is_some_and(|age| age < interval)
        };
        if since.elapsed() < wait.min(interval) || last_verification::read().is_some_and(is_recent) {
            return;
        }
        let limits = Limits {
            max_rate: guc::verify_max_rate().map(|kb| u64::from(kb.unsigned_abs()) << 10),
            max_lag: MAX_LAG,
        };
        self.job = Addresses::of(status).map(|addresses| {
            Job::start(status, move |caller| {
                let (report, findings) =
                    databases::verify(&addresses, &Selection::default(), limits, caller)?;
                Ok((report.summary(), findings))
            })
        });
    }
}

//! Prewarming: a follower loads the leader's hot pages into its shared buffers, so that it does not begin to lead with a cold cache.
//!
//! The leader's agent calls `biha.prewarm()` on the follower, before a switchover and every `biha.prewarm_interval`. That session
//! ([`load`]) fetches the list ([`hot_pages`]) and runs the workers. The load ends when the agent closes the connection.

pub mod hot_pages;
pub mod load;
pub mod worker;

use std::time::{Duration, Instant};

use biha_core::{Drain, NodeId};
use pgrx::log;

use crate::board::{self, Status};
use crate::members::call;
use crate::members::psql::{Psql, PsqlError};
use crate::pg::pages::block;
use crate::pg::processes::wait;
use crate::settings::guc;

/// The longest load.
pub const MAX_TIMEOUT: Duration = crate::pg::task::Task::Prewarm.timeout();
/// The connections' `application_name`.
const NAME: &str = "biha_prewarm";
/// How soon each process notices that the load is no longer wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Clients read fewer hot pages than these (32 MB) in about the time that the connections and workers would take.
const MIN_PAGES: usize = (32 << 20) / block::SIZE;
/// The share of a request's time that the follower gets. The rest is for the login and the answer.
const LOAD_SHARE: f64 = 0.9;

/// A load that this leader has requested. Dropping it ends the load. A failure is only logged.
pub struct Request {
    follower: NodeId,
    psql: Psql,
    began: Instant,
    timeout: Duration,
}

impl Request {
    /// Begins to prewarm the target of a switchover; `None` if there is no need or no time.
    pub fn for_switchover(target: NodeId, drain: Drain) -> Option<Request> {
        let timeout = guc::prewarm_timeout().min(Duration::from_millis(drain.prewarm_time().into()));
        let is_wanted = !timeout.is_zero() && can_wait_for(target) && has_enough_pages();
        is_wanted.then(|| Request::start(target, timeout))?
    }

    fn start(follower: NodeId, timeout: Duration) -> Option<Request> {
        let call = format!("CALL biha.prewarm('{} ms')", timeout.mul_f64(LOAD_SHARE).as_millis());
        let psql = call::start(follower, NAME, &[&call]);
        let psql = psql.inspect_err(|error| log_failure(follower, error)).ok()?;
        Some(Request { follower, psql, began: Instant::now(), timeout })
    }

    /// Waits for the end of the load, unless the switchover is canceled or becomes urgent.
    pub fn wait(mut self, is_canceled: impl Fn() -> bool) {
        while self.is_running() {
            if is_canceled() || !can_wait_for(self.follower) {
                return;
            }
            wait::latch(POLL_INTERVAL);
        }
        self.finish();
    }

    fn is_running(&mut self) -> bool {
        self.psql.is_running() && self.began.elapsed() < self.timeout
    }

    fn finish(self) {
        if let Err(error) = self.psql.result(self.timeout) {
            log_failure(self.follower, &error);
        }
    }
}

fn log_failure(follower: NodeId, error: &PsqlError) {
    log!("could not prewarm node {follower}: {}", error.to_string().trim_start_matches("ERROR:  "));
}

fn has_enough_pages() -> bool {
    hot_pages::all().nth(MIN_PAGES).is_some()
}

/// Whether this leader serves its clients and hears the follower.
fn can_wait_for(follower: NodeId) -> bool {
    let is_well = |status: Status| {
        !status.probe_failures.contains_key(&status.node)
            && status.members.iter().any(|member| member.id == follower && member.online)
    };
    board::gate().is_open() && !crate::lifecycle::is_stopping() && board::status().is_some_and(is_well)
}

/// Prewarms the followers that can lead, every `biha.prewarm_interval`.
#[derive(Default)]
pub struct Periodic {
    /// When the current interval began.
    since: Option<Instant>,
    requests: Vec<Request>,
}

impl Periodic {
    /// To be called by the agent, again and again. Does not wait.
    pub fn maintain(&mut self, status: &Status) {
        let leads = status.leader == Some(status.node) && !status.handover_has_begun;
        let Some(interval) = guc::prewarm_interval().filter(|_| leads) else { return self.stop() };
        self.requests.extract_if(.., |request| !request.is_running()).for_each(Request::finish);
        if self.since.get_or_insert_with(Instant::now).elapsed() < interval {
            return;
        }
        self.since = Some(Instant::now());
        self.requests.clear();
        if has_enough_pages() {
            let electable = status.config.members.iter().filter(|(_, member)| member.is_electable());
            let followers = electable.map(|(id, _)| *id).filter(|id| *id != status.node && can_wait_for(*id));
            self.requests.extend(followers.filter_map(|id| Request::start(id, interval)));
        }
    }

    /// Ends the loads in progress.
    pub fn stop(&mut self) {
        *self = Periodic::default();
    }
}

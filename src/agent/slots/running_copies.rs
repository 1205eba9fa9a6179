//! Watches the base backups with which other members copy this server.
//!
//! The copy of a follower receives its WAL here, so nothing would advance the new node's slot on the leader, and a long copy would lose it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use biha_core::{Lsn, NodeId};
use biha_health::transfer::target_of_copy;
use biha_health::{Code, Problem, Severity};

use crate::board::{self, Status};
use crate::members::call;
use crate::members::psql::Psql;
use crate::pg::sessions::activity;
use crate::pg::wal::slots;
use crate::pg::xlog;

/// A copy that sends no data for this time is reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The list of sessions is too expensive for each step of an election.
const CHECK_INTERVAL: Duration = Duration::from_millis(900);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct RunningCopies {
    /// The bytes that each copy has sent, and since when.
    sent: BTreeMap<NodeId, (i64, Instant)>,
    /// The positions to which the leader was last asked to advance the slots.
    advanced: BTreeMap<NodeId, Lsn>,
    request: Option<(Psql, Instant)>,
    checked_at: Option<Instant>,
}

impl RunningCopies {
    /// To be called once a second.
    pub fn maintain(&mut self, status: &Status) {
        if self.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(Instant::now());
        self.request.take_if(|(psql, began)| !psql.is_running() || began.elapsed() > QUERY_TIMEOUT);
        // A node runs no server while it is being copied.
        let is_offline = |id: &NodeId| status.members.iter().any(|member| member.id == *id && !member.online);
        if self.sent.is_empty() && !status.config.members.keys().any(is_offline) {
            return;
        }
        let (before, mut received, slots) = (std::mem::take(&mut self.sent), BTreeMap::new(), slots::list());
        for session in activity::sessions() {
            let Some(id) = target_of_copy(&session.application_name).filter(is_offline) else { continue };
            if let Some(bytes) = session.backup_streamed {
                let unchanged = before.get(&id).filter(|(last, _)| *last == bytes);
                self.sent.insert(id, unchanged.copied().unwrap_or((bytes, Instant::now())));
            }
            let flushed =
                slots.iter().find(|slot| slot.user == Some(session.pid)).and_then(|slot| slot.restart);
            received.extend(flushed.map(|lsn| (id, xlog::segment_size().round_down(lsn))));
        }
        let stalled = self.sent.iter().filter(|(_, (_, since))| since.elapsed() > STALL_TIMEOUT);
        board::health::report(
            board::health::Reporter::RunningCopies,
            stalled.map(|(id, _)| stall_problem(*id)),
        );
        if let Some(leader) = status.leader.filter(|leader| *leader != status.node) {
            self.advance_slots(leader, received);
        }
    }

    /// A request that fails is made good by the request for the next segment.
    fn advance_slots(&mut self, leader: NodeId, received: BTreeMap<NodeId, Lsn>) {
        if self.request.is_some() || received.is_empty() || received == self.advanced {
            return;
        }
        let advance = |(id, lsn): (&NodeId, &Lsn)| {
            format!(
                "SELECT pg_replication_slot_advance(slot_name, '{lsn}') FROM pg_replication_slots \
                 WHERE slot_name = '{}' AND NOT active AND wal_status <> 'lost' AND restart_lsn < '{lsn}';",
                id.server_name()
            )
        };
        let statements: String = received.iter().map(advance).collect();
        self.request =
            call::start(leader, "biha_agent", &[&statements]).ok().map(|psql| (psql, Instant::now()));
        self.advanced = received;
    }
}

fn stall_problem(id: NodeId) -> Problem {
    let detail =
        format!("the copy for node {id} has sent no data for more than {} s", STALL_TIMEOUT.as_secs());
    let remedy = format!(
        "Check pg_basebackup and the disk on the host of node {id}, the network, and this node's disk."
    );
    Problem::new(Code::CopyStalled, Severity::Warning, detail, remedy).about(id.server_name())
}

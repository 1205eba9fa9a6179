//! Finds the problems that need no session, and exchanges each node's own problems with the other members.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Envelope, Goodbye, Impairment, Lossless, Message, Millis, NodeId, View};
use biha_health::incidents::Incidents;
use biha_health::verification::Summary;
use biha_health::{Code, Problem, Severity, clients, keep_start_times, merge};
use serde::{Deserialize, Serialize};

use super::{Controller, server};
use crate::board::{self, Status};
use crate::health::durability::Observations;
use crate::health::{self, view};
use crate::pg::sessions::activity;
use crate::pg::{clock, internals, xact};
use crate::settings::guc;

/// An unchanged report is repeated after so many ms, and forgotten after three times as many.
const REPORT_INTERVAL: Millis = 3000;
/// The most bytes of a report, which must fit into one frame.
const MAX_REPORT: usize = 48 << 10;
/// The web worker hangs if it has not run during so many publications of the status, which take about 15 s.
const MAX_WEB_SILENCE: u32 = 30;

/// The content of [`Message::Health`], as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    problems: Vec<Problem>,
    incidents: Incidents,
    /// There is no evidence against the server.
    passes_probe: bool,
    /// The version of the cluster parameters with which the server has failed after a restart.
    failed_version: Option<i32>,
    /// Only those of the leader count.
    durability: Observations,
    /// See [`board::verification::last_comparison`].
    last_comparison: Option<Summary>,
}

#[derive(Default)]
pub(super) struct Health {
    /// What this controller has found last.
    found: Vec<Problem>,
    /// Each other member's last report without its incidents, and when it was received.
    received: BTreeMap<NodeId, (Millis, Report)>,
    /// The last report, and when it was sent.
    sent: (Millis, Vec<u8>),
}

impl Health {
    /// The newest comparison of the nodes' data that any member knows. A referee, or a node that was down, has missed it.
    pub(super) fn last_comparison(&self) -> Option<Summary> {
        let reported = self.received.values().filter_map(|(_, report)| report.last_comparison.clone());
        reported
            .chain(board::verification::last_comparison())
            .max_by_key(|summary| (summary.finished_at, summary.different, summary.not_compared))
    }

    /// Whether a member reports this problem of itself; `None` if no report of that member is known.
    pub(super) fn reports(&self, id: NodeId, code: Code) -> Option<bool> {
        Some(
            self.received
                .get(&id)?
                .1
                .problems
                .iter()
                .any(|problem| problem.is(code) && problem.node == Some(id)),
        )
    }

    pub(super) fn passes_probe(&self, id: NodeId) -> bool {
        self.received.get(&id).is_some_and(|(_, report)| report.passes_probe)
    }

    /// Only a referee reports degraded durability as a problem of its own.
    fn lacks_second_copy(&self) -> bool {
        board::agent().has_removed_only_copy.load(SeqCst)
            || self.received.keys().any(|id| self.reports(*id, Code::DurabilityDegraded) == Some(true))
    }

    /// What the other members report. A deposed leader no longer speaks for the cluster.
    fn of_others(&self, leader: Option<NodeId>) -> impl Iterator<Item = Problem> {
        self.received.iter().flat_map(move |(id, (_, Report { problems, .. }))| {
            let leads = leader == Some(*id);
            let relevant = problems.iter().filter(move |problem| leads || problem.node == Some(*id));
            // A difference in the data concerns the leader too.
            relevant.map(move |problem| Problem {
                severity: problem.severity.min(Severity::of_fault(leads || problem.is(Code::DataDiffers))),
                ..problem.clone()
            })
        })
    }
}

impl Controller {
    /// What the leader knows about the durability of its commits: this node's own observations if it leads, and otherwise the leader's report.
    pub(super) fn observe_durability(&self, view: &View) -> Observations {
        let only_copy = self.health.lacks_second_copy().then_some(Impairment::OnlyCopy);
        if !view.state.is_leader() {
            let report = view.leader.and_then(|leader| self.health.received.get(&leader));
            let reported = report.map(|(_, report)| report.durability).unwrap_or_default();
            return Observations { impairment: only_copy.or(reported.impairment), ..reported };
        }
        let config = self.node.config();
        let is_enforced = config.enforces_sync_commit();
        // These settings hold whatever `synchronous_commit` says.
        let overrules_default =
            config.settings.lossless == Lossless::Require || config.settings.max_loss.is_some();
        let waits = is_enforced || config.settings.sync_sites_now > 0;
        let is_lowered = !xact::commits_synchronously() || board::commits().uses_lowered_default();
        let impairment = if only_copy.is_some() {
            only_copy
        } else if waits && !overrules_default && is_lowered {
            Some(Impairment::LoweredDefault)
        } else if view.raises_durability {
            Some(Impairment::CatchingUp)
        } else if is_enforced && view.relies_on_referees {
            Some(Impairment::OnlyReferees)
        } else {
            None
        };
        Observations { impairment, lowered_commits: board::commits().lowered.load(SeqCst) }
    }

    /// Takes note of a member's message. Messages of other nodes are ignored.
    pub(super) fn take_health(&mut self, envelope: &Envelope) {
        match &envelope.message {
            _ if !self.node.config().members.contains_key(&envelope.from) => {}
            Message::Health(bytes) => {
                if let Ok(mut report) = serde_json::from_slice::<Report>(bytes) {
                    let incidents = std::mem::take(&mut report.incidents);
                    self.merge_incidents(envelope.from, incidents);
                    self.health.received.insert(envelope.from, (clock::boottime(), report));
                }
            }
            Message::Goodbye(Goodbye::CleanStop) => {
                self.incidents.record().ledger.note_clean_stop(envelope.from, envelope.term)
            }
            _ => {}
        }
    }

    /// Has the report sent again soon, because a node may have missed it.
    pub(super) fn repeat_health_report(&mut self) {
        self.health.sent.1.clear();
    }

    /// Publishes the problems for a status that is about to be published.
    pub(super) fn publish_problems(&mut self, status: &Status) {
        board::checks_worker::shared().note_publication(status.published);
        self.update_incidents(status);
        let (mut cluster, checks, now) = (view::of(status), board::health::checks(), status.published);
        for member in &mut cluster.members {
            member.difference = self.node.doubts().about(member.id).map(|doubt| doubt.detail.clone());
        }
        cluster.doubt_remedy = self.node.doubt_remedy();
        let mut own = cluster.own_problems();
        own.extend(self.server_problems(status).into_iter().map(|problem| problem.on(status.node)));
        own.extend(self.replay.problem(status));
        let mut observed = cluster.observed_problems();
        observed.extend(self.incidents.record().problems());
        for problems in [&mut own, &mut observed] {
            keep_start_times(problems, &self.health.found, status.node, clock::wall());
        }
        self.health.found = [own.clone(), observed].concat();
        let is_online = |id| cluster.member(id).is_some_and(|member| member.is_online);
        self.health.received.retain(|id, (at, _)| is_online(*id) && now < *at + 3 * REPORT_INTERVAL);
        let failed_versions = self.health.received.values().filter_map(|(_, report)| report.failed_version);
        board::parameters::set_members_failure(failed_versions.max());
        board::health::set_observed(&merge(
            self.health.of_others(status.leader).chain(self.health.found.clone()),
        ));
        self.send_health(status, merge(own.into_iter().chain(health::checked_problems(status, &checks))));
    }

    fn send_health(&mut self, status: &Status, problems: Vec<Problem>) {
        let mut report = Report {
            problems,
            incidents: self.incidents.record().clone(),
            passes_probe: self.probe.passes(),
            failed_version: board::parameters::own_failure(),
            last_comparison: board::verification::last_comparison(),
            durability: Observations {
                impairment: status.impairment,
                lowered_commits: board::commits().lowered.load(SeqCst),
            },
        };
        let bytes = loop {
            let bytes = serde_json::to_vec(&report).unwrap_or_default();
            if bytes.len() <= MAX_REPORT || report.problems.pop().is_none() {
                break bytes;
            }
        };
        if bytes != self.health.sent.1 || status.published >= self.health.sent.0 + REPORT_INTERVAL {
            for member in status.members.iter().filter(|member| member.id != status.node && member.online) {
                self.send(&self.node.envelope(member.id, Message::Health(bytes.clone())));
            }
            self.health.sent = (status.published, bytes);
        }
    }

    /// What other threads and processes of this server have found.
    fn server_problems(&self, status: &Status) -> Vec<Problem> {
        let leads = status.leader == Some(status.node);
        let severity = Severity::of_fault(leads);
        let disk = server::has_disk_failed(guc::fault_timeout()).then(|| {
            let fault = match board::disks().error.load(SeqCst) {
                0 => "does not complete writes".to_owned(),
                error => format!("is not writable: {}", io::Error::from_raw_os_error(error)),
            };
            let remedy = "Repair or enlarge the disk, or delete files outside of the data directory. Never delete files in pg_wal.";
            Problem::new(Code::DiskFailing, severity, format!("the disk of the data directory or of pg_wal {fault}"), remedy)
        });
        let tablespace = self.probe.tablespace.as_ref().map(|fault| {
            let remedy = "Mount or repair the tablespace's volume. If its files are lost, re-clone the node once another node leads. If \
                          the tablespace is no longer used, drop it.";
            Problem::new(Code::TablespaceFailing, severity, &fault.detail, remedy)
        });
        let only_copy = board::agent().has_removed_only_copy.load(SeqCst).then(|| {
            let remedy = "No other node could take over. Start the missing follower, or add a new follower.";
            Problem::new(Code::DurabilityDegraded, Severity::Error, Impairment::OnlyCopy.reason(), remedy)
        });
        let stalled = self.probe.stalled.map(|wait| {
            clients::stalled_io(
                wait.pid,
                &activity::wait_event_name(wait.event),
                leads,
                &board::outcomes::databases(),
            )
        });
        let incompatible = internals::mismatch().map(|detail| {
            let remedy = "biha may malfunction on this node. Install a biha that was built for this release of PostgreSQL, or the previous \
                          release, and restart the server.";
            Problem::new(Code::ServerIncompatible, Severity::Error, detail, remedy)
        });
        let web_hangs = guc::http_listen().is_some()
            && board::health::web_silence().fetch_add(1, SeqCst) > MAX_WEB_SILENCE;
        let http = web_hangs.then(|| {
            Problem::new(
                Code::HttpFailing,
                Severity::Error,
                "the process \"biha web\" hangs or is not running",
                "Load balancers send no clients to this node. Restart its server.",
            )
        });
        [disk, tablespace, only_copy, http, stalled, incompatible]
            .into_iter()
            .flatten()
            .chain(board::health::reported())
            .collect()
    }
}

//! Connects the [`Keeper`] of the cluster's secrets with the control channel and with shared memory. The keeper runs in a thread of its own, because
//! it writes files.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use biha_core::{ClusterId, Envelope, EventKind, Incarnation, Message, Millis, NodeId, NodeState};
use biha_io::secrets::{Effects, Input, Keeper, NewTls, Output, Peer, Presence, SecretsReport, Version};
use biha_io::{ConnectionMark, Network};
use parking_lot::Mutex;
use pgrx::log;

use super::Controller;
use crate::board::{self, Status};
use crate::files::certificates::CertificateFiles;
use crate::files::paths;
use crate::members::role;
use crate::pg::clock;
use crate::pg::processes::worker;
use crate::settings::guc;

/// How often the keeper looks for an edit of the password file.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report is repeated after so many ms, because a node ignores it until it knows the sender as a member.
const REPORT_INTERVAL: Millis = 2000;
/// The leader's connections are renewed so many ms apart, so that it keeps its quorum.
const RECONNECT_INTERVAL: Millis = 1000;

pub(super) struct Secrets {
    input: Input,
    /// The input as the thread was last given it.
    shared: Arc<Mutex<Input>>,
    wake: SyncSender<()>,
    /// The thread's main function, until the members are known.
    job: Option<Box<dyn FnOnce() + Send>>,
    results: Receiver<(Output, Effects)>,
    output: Option<Output>,
    reported_at: Millis,
    /// The incarnation of each member.
    incarnations: BTreeMap<NodeId, Incarnation>,
    renewal: Option<Renewal>,
}

/// Connections that were authenticated under the old certificate authority, and have to be closed.
struct Renewal {
    version: Version,
    before: ConnectionMark,
    since: Millis,
}

impl Secrets {
    pub(super) fn new(cluster: ClusterId, network: &Network) -> Secrets {
        let input = Input { has_tls: guc::USE_SSL.get(), ..Input::default() };
        let shared = Arc::new(Mutex::new(input.clone()));
        let ((wake, woken), (sender, results)) = (sync_channel(1), channel());
        let (node, theirs, wake_controller) = (guc::node_id(), Arc::clone(&shared), network.waker());
        let job = move || {
            let keeper = Keeper::open(paths::DIR.into(), cluster, node, clock::boottime());
            keep(keeper, &theirs, &woken, &sender, wake_controller);
        };
        Secrets {
            input,
            shared,
            wake,
            job: Some(Box::new(job)),
            results,
            output: None,
            reported_at: 0,
            incarnations: BTreeMap::new(),
            renewal: None,
        }
    }
}

/// The thread's loop. It ends with the controller.
fn keep(
    mut keeper: Keeper,
    shared: &Mutex<Input>,
    woken: &Receiver<()>,
    results: &Sender<(Output, Effects)>,
    wake_controller: impl Fn(),
) {
    let mut last = None;
    loop {
        let input = {
            let mut shared = shared.lock();
            Input { request: shared.request.take(), ..shared.clone() }
        };
        let (output, effects) = keeper.step(clock::boottime(), &input);
        if last.as_ref() != Some(&output) || effects.tls.is_some() || !effects.events.is_empty() {
            last = Some(output.clone());
            results.send((output, effects)).ok();
            wake_controller();
        }
        if woken.recv_timeout(FILE_CHECK_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

impl Controller {
    /// Updates the keeper's view of the members.
    pub(super) fn note_members_for_secrets(&mut self, status: &Status) {
        let Secrets { input, incarnations, .. } = &mut self.secrets;
        let mut known = std::mem::take(&mut input.peers);
        incarnations.retain(|id, _| status.config.members.contains_key(id));
        input.leads = (self.node.state() == NodeState::LeaderRw).then_some(status.term);
        input.evicted = status.config.given_up.keys().copied().collect();
        input.epoch = status.config.version.epoch;
        input.has_default_paths = CertificateFiles::configured().are_default();
        for seen in status.members.iter().filter(|seen| seen.id != status.node) {
            let Some(member) = status.config.members.get(&seen.id) else { continue };
            let report = known.remove(&seen.id).and_then(|peer| peer.report);
            let presence = match seen.online {
                _ if !input.has_tls => Presence::Unable,
                true => Presence::Online,
                false if seen.last_known == NodeState::FollowerOffered => Presence::Repairing,
                false => Presence::Away,
            };
            input
                .peers
                .insert(seen.id, Peer { host: member.host.clone(), port: member.port, presence, report });
        }
    }

    /// Keeps a member's report. Those of other nodes are ignored.
    pub(super) fn take_secrets(&mut self, envelope: &Envelope) {
        let Secrets { input, incarnations, .. } = &mut self.secrets;
        let Some(peer) = input.peers.get_mut(&envelope.from).filter(|_| input.has_tls) else { return };
        if incarnations.insert(envelope.from, envelope.incarnation) != Some(envelope.incarnation) {
            peer.report = None;
        }
        if let Message::Secrets(report) = &envelope.message {
            peer.report = SecretsReport::decode(report);
        }
    }

    /// Sends this node's report, only to a member and only over TLS.
    pub(super) fn send_secrets(&mut self, to: NodeId) {
        if self.secrets.input.has_tls
            && self.node.config().members.contains_key(&to)
            && let Some(report) = self.secrets.output.as_ref().and_then(|output| output.report.encode())
        {
            self.send(&self.node.envelope(to, Message::Secrets(report)));
        }
    }

    /// Carries out what the keeper has decided, and gives it what has changed.
    pub(super) fn exchange_secrets(&mut self) {
        let now = clock::boottime();
        let mut is_due = now >= self.secrets.reported_at + REPORT_INTERVAL;
        while let Ok((output, effects)) = self.secrets.results.try_recv() {
            is_due |= self.secrets.output.as_ref().is_none_or(|last| last.report != output.report);
            self.publish_secrets(output);
            effects.events.into_iter().for_each(|cause| self.record_note(EventKind::Config, cause));
            effects.tls.into_iter().for_each(|tls| self.load_certificates(tls, now));
        }
        if is_due {
            self.secrets.reported_at = now;
            let peers: Vec<NodeId> = self.secrets.input.peers.keys().copied().collect();
            peers.into_iter().for_each(|peer| self.send_secrets(peer));
        }
        self.renew_connections(now);
        let Secrets { input, shared, wake, job, .. } = &mut self.secrets;
        input.accepted = board::secrets::accepted();
        let request = board::secrets::take_request();
        let mut shared = shared.lock();
        if *shared != *input || request.is_some() {
            *shared = Input { request: request.or(shared.request), ..input.clone() };
            // If the channel is full, the thread is about to wake anyway.
            wake.try_send(()).ok();
        }
        drop(shared);
        if let Some(Err(error)) = job.take().map(|job| worker::spawn_without_signals("biha secrets", job)) {
            pgrx::error!("could not start a thread: {error}");
        }
    }

    fn publish_secrets(&mut self, output: Output) {
        board::secrets::publish(&output.overview, output.login.as_ref());
        let last = self.secrets.output.as_ref();
        if let Some(error) = &output.overview.error
            && last.is_none_or(|last| last.overview.error != output.overview.error)
        {
            log!("biha could not update this node's secrets, and will try again: {error}");
        }
        if output.login.as_ref().is_some_and(|login| login.candidates.len() > 1)
            && last.is_none_or(|last| last.login != output.login)
        {
            role::check_soon();
        }
        self.secrets.output = Some(output);
    }

    fn load_certificates(&mut self, NewTls { version, config, ends_connections }: NewTls, now: Millis) {
        if !self.secrets.input.has_tls || !self.use_certificates(Ok(config)) {
            return;
        }
        self.secrets.renewal =
            ends_connections.then(|| Renewal { version, before: self.network.mark(), since: now });
        if !ends_connections {
            self.secrets.input.loaded = version;
        }
    }

    /// Both ends of a connection with the leader close it at about the same time, which depends on the other member's rank.
    fn renew_connections(&mut self, now: Millis) {
        let Some(renewal) = &self.secrets.renewal else { return };
        let (own, leader) = (self.node.hard().node, self.node.view().leader);
        let followers = self.node.config().members.keys().copied().filter(|id| Some(*id) != leader);
        let elapsed = usize::try_from((now - renewal.since) / RECONNECT_INTERVAL).unwrap_or(usize::MAX);
        let later: Vec<NodeId> = followers.skip(elapsed).collect();
        let keeps = |peer| {
            (leader == Some(own) && later.contains(&peer)) || (leader == Some(peer) && later.contains(&own))
        };
        if !self.network.close_older(renewal.before, keeps) {
            self.secrets.input.loaded = renewal.version;
            self.secrets.renewal = None;
        }
    }
}

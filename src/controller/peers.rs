//! The control channel: which nodes this node connects with, and what the core is told of them.

use std::path::Path;

use biha_core::{Diagnostic, Disconnect, Input, Message, NodeId, OwnAddress};
use biha_io::{ConnState, NetEvent, TlsConfig};

use super::Controller;
use super::outputs::log_message;
use super::own_machine;
use crate::board::counts;
use crate::files::certificates::CertificateFiles;
use crate::files::paths;
use crate::pg::{clock, settings};
use crate::settings::cluster::wanted_by_this_node;
use crate::settings::guc;
use crate::settings::log_level::CHANNEL;

/// Host and control port of each node with which the core wants to be connected.
pub(super) type Dialled = Vec<(NodeId, String, u16)>;

impl Controller {
    pub(super) fn on_network_event(&mut self, event: NetEvent) {
        match event {
            // The core may have had the connection closed since, because the node is looked for at another address.
            NetEvent::Connected(peer) if self.network.connection_state(peer) != ConnState::Active => {}
            NetEvent::Connected(peer) => {
                CHANNEL.detail(|| format!("biha: connected to node {peer}"));
                // The core's hello comes first.
                self.feed(Input::Connected(peer));
                self.send_newest_events(peer);
                self.send_secrets(peer);
                self.repeat_health_report();
            }
            NetEvent::Unreached(peer) => self.feed(Input::Unreached(peer)),
            NetEvent::Found(peer, host, port) => self.feed(Input::Found(peer, host, port)),
            // This node has not followed such a leader, so an election would discard its commits.
            NetEvent::Message(envelope)
                if is_of_election(&envelope.message) && self.network.has_refused_leader() => {}
            NetEvent::Message(envelope) => {
                self.take_secrets(&envelope);
                self.take_health(&envelope);
                self.observer.received(&envelope, self.node.config());
                log_message("from", envelope.from, &envelope.message);
                self.take_leader_wal(&envelope);
                // The core would take these periodic reports as a sign that their sender takes part in elections.
                if !matches!(envelope.message, Message::Secrets(_) | Message::Health(_)) {
                    self.feed(Input::Message(envelope));
                }
            }
            NetEvent::Disconnected(peer, how) => {
                CHANNEL.detail(|| match how {
                    Disconnect::Closed => format!("biha: a connection with node {peer} has ended"),
                    Disconnect::Refused | Disconnect::RefusedHere => {
                        format!("biha: the host of node {peer} has refused a connection")
                    }
                });
                let is_here = self.dialled.iter().any(|(id, host, _)| *id == peer && own_machine::has(host));
                let how = if how == Disconnect::Refused && is_here { Disconnect::RefusedHere } else { how };
                self.feed(Input::Disconnected(peer, how));
            }
            NetEvent::Rejected { addr, node, why } => {
                self.rejections.log_connection(clock::boottime(), addr, node, &why);
            }
            NetEvent::Unresolved(peer, error) => {
                self.rejections.log_host_name(clock::boottime(), peer, &error);
            }
        }
    }

    /// Makes the control channel connect to these members, and to no other nodes, and look for others at the addresses of
    /// `trials`.
    pub(super) fn dial(&mut self, members: Dialled, trials: &Dialled) {
        self.network.set_peers(&members);
        self.network.set_trials(trials);
        self.dialled = members;
    }

    /// Tells the core what this node's configuration files say of it.
    pub(super) fn read_own_files(&mut self) {
        let host = guc::HOST.get().map(|host| host.to_string_lossy().into_owned());
        let port = settings::get(c"port").and_then(|port| port.parse().ok());
        self.feed(Input::OwnAddress(OwnAddress { host, port, biha_port: guc::control_port() }));
        self.feed(Input::OwnSettings(wanted_by_this_node()));
    }
}

fn is_of_election(message: &Message) -> bool {
    matches!(
        message,
        Message::PreVote(_) | Message::PreVoteReply(_) | Message::Vote(_) | Message::VoteReply(_)
    )
}

/// The certificates of the control channel; `None` if `biha.use_ssl` is off.
pub(super) fn tls() -> Result<Option<TlsConfig>, Diagnostic> {
    if !guc::USE_SSL.get() {
        return Ok(None);
    }
    let tls = CertificateFiles::configured().load().map_err(|error| match Path::new(paths::KEY).exists() {
        true => error,
        false => error.hint(
            "A base backup has no private key, and cannot run as a member. Turn it into a new cluster with \"bihactl clone\", or into a \
             plain server with \"bihactl remove --force\".",
        ),
    })?;
    counts::note_certificate(tls.ends().unwrap_or(0));
    Ok(Some(tls))
}

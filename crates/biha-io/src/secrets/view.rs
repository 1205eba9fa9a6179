//! What a [`Keeper`](super::Keeper) is told, and what it answers.

use std::collections::BTreeMap;

use biha_core::{NodeId, Term};
use serde::{Deserialize, Serialize};

use super::record::{Secret, SecretsReport, Stage, Version};
use crate::TlsConfig;

/// The cluster and the local server, as they are now.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Input {
    /// The term, if this node leads and accepts writes.
    pub leads: Option<Term>,
    /// The other members.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The nodes that were evicted, and are expected to rejoin.
    pub evicted: Vec<NodeId>,
    /// How often a quorum was forced.
    pub epoch: u32,
    /// Secrets are exchanged only if the control channel uses TLS.
    pub has_tls: bool,
    /// The settings name the certificate files in biha's directory.
    pub has_default_paths: bool,
    /// The password that the local server accepts, if that was checked.
    pub accepted: Option<String>,
    /// The last [`NewTls`] that is in effect.
    pub loaded: Version,
    /// A rotation to begin.
    pub request: Option<Request>,
}

/// An operator's request for a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// What is to be replaced.
    pub secret: Secret,
    /// Overrides [`Refusal::ForcedQuorum`].
    pub force: bool,
}

impl Request {
    /// Whether this refusal of the secret's rotation applies to the request.
    pub fn is_refused_by(self, refusal: Refusal) -> bool {
        !(self.force && refusal == Refusal::ForcedQuorum)
    }
}

/// Another member.
#[derive(Clone, PartialEq, Eq)]
pub struct Peer {
    /// Host of its PostgreSQL server.
    pub host: String,
    /// Port of that server.
    pub port: u16,
    /// Whether it can take part now.
    pub presence: Presence,
    /// The last report of its newest known incarnation.
    pub report: Option<SecretsReport>,
}

/// Whether a member can take part in a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It is heard.
    Online,
    /// The control channel has no TLS.
    Unable,
    /// It is not heard.
    Away,
    /// It is not heard, and may be in a rewind or re-clone, which logs in with the password that it knew before.
    Repairing,
}

/// The state of the secrets on this node.
#[derive(Clone, PartialEq, Eq)]
pub struct Output {
    /// For the other members.
    pub report: SecretsReport,
    /// For the processes that read and set the role's password; `None` while no password is known.
    pub login: Option<Login>,
    /// For users.
    pub overview: Overview,
}

/// What has to be done once.
#[derive(Default)]
pub struct Effects {
    /// Sentences for the cluster's history.
    pub events: Vec<String>,
    /// Certificates for the control channel.
    pub tls: Option<NewTls>,
}

/// Certificates that a rotation has installed.
pub struct NewTls {
    /// To be confirmed in [`Input::loaded`].
    pub version: Version,
    /// The certificates.
    pub config: TlsConfig,
    /// The existing connections must be closed before that.
    pub ends_connections: bool,
}

/// The password of the members' role on the local server.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The password that a leader or referee is to give the role.
    pub wanted: String,
    /// The passwords that the role may have, the most likely first.
    pub candidates: Vec<String>,
    /// No change of the role's password is expected.
    pub is_settled: bool,
}

/// The state of rotations. It contains no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The last rotation.
    pub rotation: Option<Progress>,
    /// The rotations that cannot begin now.
    pub refusals: BTreeMap<Secret, Refusal>,
    /// Why this node could not store or install its secrets.
    pub error: Option<String>,
}

/// How far a rotation has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Rises with each stage.
    pub version: Version,
    /// What is replaced.
    pub secret: Secret,
    /// The current stage.
    pub stage: Stage,
    /// The members that are not known to have completed it.
    pub waiting_for: Vec<NodeId>,
    /// The members that are online have stored it, so the next leader continues it.
    pub is_distributed: bool,
}

/// Why a rotation cannot begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The control channel has no TLS.
    NoTls,
    /// This node does not lead, or accepts no writes.
    NotLeader,
    /// This rotation is in progress.
    Unfinished(Secret),
    /// The member has not reported.
    NoReport(NodeId),
    /// See [`Presence::Repairing`].
    Repairing(NodeId),
    /// The member has certificates that biha has not made.
    ForeignCertificates(NodeId),
    /// The node was evicted, and could not rejoin under another CA.
    Evicted(NodeId),
    /// A quorum was forced. Under another CA, the nodes that it left out could not learn of that, and would keep their own leader.
    ForcedQuorum,
}

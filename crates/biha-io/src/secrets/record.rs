//! What the members store and send to each other. It is encoded as JSON, so a later release may add fields.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::{Confidential, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::certs::Certificate;

/// How many former passwords are kept, because a standby that replays late still asks for one of them.
const RETIRED_PASSWORDS: usize = 4;

/// Orders changes. The term comes first, so that a former leader cannot undo a change of its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    term: Term,
    number: u64,
}

impl Version {
    pub(super) fn next(self, term: Term) -> Version {
        Version { term: term.max(self.term), number: self.number + 1 }
    }
}

/// What a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Secret {
    /// The password of the members' role.
    Password,
    /// The nodes' keys and certificates.
    Certificates,
    /// The CA, and with it the nodes' keys and certificates.
    Ca,
    /// The CA, and then the password.
    All,
}

impl Secret {
    /// Every kind of rotation.
    pub const KINDS: [Secret; 4] = [Secret::Password, Secret::Certificates, Secret::Ca, Secret::All];

    /// The name users see.
    pub fn name(self) -> &'static str {
        match self {
            Secret::Password => "password",
            Secret::Certificates => "certificates",
            Secret::Ca => "ca",
            Secret::All => "all",
        }
    }

    /// The secret with this name.
    pub fn parse(name: &str) -> Option<Secret> {
        Secret::KINDS.into_iter().find(|secret| secret.name() == name)
    }

    /// Its description within a sentence.
    pub fn noun(self) -> &'static str {
        match self {
            Secret::Password => "the password",
            Secret::Certificates => "the node certificates",
            Secret::Ca => "the certificate authority",
            Secret::All => "all secrets",
        }
    }

    /// The stages of its rotation, before [`Stage::Finished`].
    pub(super) fn stages(self) -> &'static [Stage] {
        match self {
            Secret::Password => &[Stage::ChangePassword],
            Secret::Certificates => &[Stage::IssueCertificates],
            Secret::Ca => &[Stage::TrustNewCa, Stage::IssueCertificates, Stage::DropOldCa],
            Secret::All => {
                &[Stage::TrustNewCa, Stage::IssueCertificates, Stage::DropOldCa, Stage::ChangePassword]
            }
        }
    }
}

/// What each member has to do in a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Trust the new CA beside the old one.
    TrustNewCa,
    /// Make a new key and certificate.
    IssueCertificates,
    /// Trust only the new CA, and close the connections that were made before.
    DropOldCa,
    /// Accept only the new password.
    ChangePassword,
    /// Nothing.
    Finished,
}

impl Stage {
    /// The name users see.
    pub fn name(self) -> &'static str {
        match self {
            Stage::TrustNewCa => "trust_new_ca",
            Stage::IssueCertificates => "issue_certificates",
            Stage::DropOldCa => "drop_old_ca",
            Stage::ChangePassword => "change_password",
            Stage::Finished => "finished",
        }
    }
}

/// The password that the members' role is to have.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Password {
    pub version: Version,
    pub current: String,
    /// The newest comes first.
    pub retired: Vec<String>,
}

impl Password {
    pub(super) fn after(previous: Option<&Password>, current: String, term: Term) -> Password {
        let former = previous.into_iter().flat_map(|old| std::iter::once(&old.current).chain(&old.retired));
        Password {
            version: previous.map_or_else(Version::default, |old| old.version).next(term),
            retired: former.filter(|old| **old != current).take(RETIRED_PASSWORDS).cloned().collect(),
            current,
        }
    }
}

/// The last rotation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rotation {
    pub version: Version,
    pub secret: Secret,
    pub stage: Stage,
    /// Set in the stages that change certificates.
    pub authorities: Option<Authorities>,
    /// The number of forced quorums in spite of which an operator has allowed a new CA.
    pub epoch: u32,
    /// The nodes that may have received the new secrets.
    pub participants: BTreeSet<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Authorities {
    /// The CA that signs the new certificates.
    pub signer: Certificate,
    /// The certificates of the CAs that are replaced, as PEM.
    pub former: String,
}

/// The content of a member's file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub password: Option<Password>,
    pub rotation: Option<Rotation>,
    /// The version of the rotation whose certificate files are in place.
    pub installed: Version,
    /// The password that this node's server was last known to accept.
    pub accepted: Option<String>,
    /// The same for the other members that have reported it.
    pub accepted_by: BTreeMap<NodeId, String>,
}

/// What a member tells the other members.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsReport {
    pub(super) password: Option<Password>,
    pub(super) rotation: Option<Rotation>,
    /// The version of the rotation whose certificates the control channel uses.
    pub(super) loaded: Version,
    pub(super) accepted: Option<String>,
    /// Its certificate files are those that biha manages.
    pub(super) has_own_certificates: bool,
}

impl SecretsReport {
    /// The content of a message.
    pub fn encode(&self) -> Option<Confidential> {
        serde_json::to_vec(self).ok().map(Confidential)
    }

    /// Reads a message; `None` if it is invalid.
    pub fn decode(message: &Confidential) -> Option<SecretsReport> {
        serde_json::from_slice(&message.0).ok()
    }
}

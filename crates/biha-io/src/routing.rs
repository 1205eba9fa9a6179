//! What a node tells `bihactl proxy`: its own state, and the members as it sees them. The stream `/routing` carries it as JSON.
//!
//! Proxies and nodes are upgraded separately, so fields may be added but never removed or renamed.

use biha_core::{ConfigVersion, NodeId, Term};
use serde::{Deserialize, Serialize};

/// The environment variable by which `bihactl run` names an abstract Unix socket, at which its server offers the stream without HTTP.
pub const SOCKET_VARIABLE: &str = "BIHA_ROUTING_SOCKET";
/// A node reports at each change, and after at most this many ms.
pub const PERIOD_MS: u64 = 500;

/// A node's view of itself and of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingReport {
    /// The cluster ID.
    pub cluster: String,
    /// The reporting node.
    pub node: NodeId,
    /// Its term.
    pub term: Term,
    /// The leader of that term, if the node hears one.
    pub leader: Option<NodeId>,
    /// The state of its server.
    pub role: Role,
    /// Whether new read-only sessions may go here, apart from the lag.
    pub serves_reads: bool,
    /// Bytes of the leader's WAL that a standby has not replayed.
    pub lag: Option<u64>,
    /// The port of `biha.http_listen`.
    pub http_port: Option<u16>,
    /// The version of the member list.
    pub version: Version,
    /// All members, including the reporting node.
    pub members: Vec<Member>,
}

/// The state of a node's server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It acknowledges commits.
    Primary,
    /// It is out of recovery, but does not acknowledge commits at present, or is shutting down.
    Fenced,
    /// It is in recovery.
    Standby,
}

/// The ordered part of a [`ConfigVersion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// How often the quorum has been forced. Terms of different epochs cannot be compared.
    pub epoch: u32,
    /// Term of the leader that made this version.
    pub term: Term,
    /// Counts the versions of an epoch.
    pub seq: u32,
}

impl From<ConfigVersion> for Version {
    fn from(version: ConfigVersion) -> Self {
        Version { epoch: version.epoch, term: version.term, seq: version.seq }
    }
}

/// A member, as the reporting node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its ID.
    pub id: NodeId,
    /// Its host name or address.
    pub host: String,
    /// The port of its PostgreSQL server.
    pub port: u16,
    /// A referee has no data, and gets no clients.
    pub referee: bool,
    /// What the reporting node hears of it.
    pub state: MemberState,
    /// Bytes of the leader's WAL that it has not received.
    pub receive_lag: Option<u64>,
}

/// What one node hears of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It is in state LEADER_RW.
    Leading,
    /// It is in state FOLLOWER, and does not await the verification of a repair.
    Following,
    /// It was heard within the election timeout, and is in any other state.
    Online,
    /// It was heard earlier, but not within the election timeout.
    Lost,
    /// It has not been heard since the reporting node started.
    #[serde(other)]
    Unknown,
}

impl MemberState {
    /// Classifies a member by the name of its state, and by whether it is online or was ever heard.
    pub fn of(state: &str, is_online: bool, was_heard: bool) -> Self {
        match state {
            _ if !is_online && was_heard => MemberState::Lost,
            _ if !is_online => MemberState::Unknown,
            "LEADER_RW" => MemberState::Leading,
            "FOLLOWER" => MemberState::Following,
            _ => MemberState::Online,
        }
    }

    /// Was the member heard within the election timeout?
    pub fn is_online(self) -> bool {
        matches!(self, MemberState::Leading | MemberState::Following | MemberState::Online)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable_and_may_grow() {
        let text = r#"{"cluster":"00ff","node":2,"term":4,"leader":1,"role":"standby","serves_reads":true,"lag":0,"http_port":8008,"version":{"epoch":0,"term":4,"seq":7},"members":[{"id":1,"host":"db1","port":5432,"referee":false,"state":"leading","receive_lag":null}]}"#;
        let report: RoutingReport = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&report).unwrap(), text);
        let later = text.replace("\"leading\"", "\"new\",\"more\":1");
        assert_eq!(
            serde_json::from_str::<RoutingReport>(&later).unwrap().members[0].state,
            MemberState::Unknown
        );
    }
}

//! The events at which registered functions are called, as BiHA has them, from one published status to the next.

use std::collections::BTreeMap;

use biha_core::{NodeId, NodeState, Term};

use crate::board::Status;
use crate::board::callbacks::{Event, Server};

/// Whether this node leads or follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
}

/// What events are about.
#[derive(Clone, Debug)]
pub struct View {
    /// This node's last role; `None` if it had none since its start.
    pub role: Option<Role>,
    term: Term,
    /// The last known leader, and whether it took writes.
    leader: Option<(NodeId, bool)>,
    servers: BTreeMap<NodeId, (String, u16)>,
}

impl View {
    /// The view now. What is not known at the moment is taken from the view before.
    pub fn of(status: &Status, before: Option<&View>) -> View {
        let state = |id| status.members.iter().find(|member| member.id == id).map(|member| member.state);
        let role = match state(status.node) {
            // An elected node's callback may write, which fails until the promotion has ended and the standbys stream.
            Some(NodeState::LeaderRw) => Some(Role::Leader),
            Some(NodeState::Follower) => Some(Role::Follower),
            _ => None,
        };
        let leader = status.leader.map(|id| (id, state(id) == Some(NodeState::LeaderRw)));
        let servers =
            status.config.members.iter().map(|(id, member)| (*id, (member.host.clone(), member.port)));
        View {
            role: role.or(before.and_then(|before| before.role)),
            term: status.term,
            leader: leader.or(before.and_then(|before| before.leader)),
            servers: servers.collect(),
        }
    }

    /// What has happened since the view before, or since this node's start. `has_led` says whether this node led before
    /// its start.
    pub fn events_since(&self, before: Option<&View>, has_led: bool) -> Vec<Event> {
        let mut events = Vec::new();
        let server = |id: NodeId| {
            let (host, port) = self.servers.get(&id)?.clone();
            Some(Server { id, host, port })
        };
        if let Some(before) = before {
            if self.term > before.term {
                events.push(Event::TermChanged(self.term));
            }
            let added = self.servers.keys().filter(|id| !before.servers.contains_key(id));
            events.extend(added.filter_map(|id| server(*id)).map(Event::NodeAdded));
            let removed = before.servers.keys().filter(|id| !self.servers.contains_key(id));
            events.extend(removed.map(|id| Event::NodeRemoved(*id)));
        }
        let role_before = before.and_then(|before| before.role);
        if self.role != role_before {
            events.extend(self.role.map(|role| match role {
                Role::Leader => Event::CandidateToLeader,
                Role::Follower if role_before == Some(Role::Leader) || has_led => Event::LeaderToFollower,
                Role::Follower => Event::OfferedToFollower,
            }));
        }
        let leader_before = before.and_then(|before| before.leader);
        if let Some((id, writable)) = self.leader
            && let Some(leader) = server(id)
        {
            let same = leader_before.is_some_and(|(before, _)| before == id);
            if !same {
                events.push(Event::LeaderChanged(leader.clone()));
            }
            if writable && leader_before != self.leader {
                events.push(Event::LeaderStateIsRw(leader));
            }
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(role: Option<Role>, term: u32, leader: Option<(u32, bool)>, members: &[u32]) -> View {
        View {
            role,
            term: Term(term),
            leader: leader.map(|(id, writable)| (NodeId(id), writable)),
            servers: members.iter().map(|id| (NodeId(*id), (format!("db{id}"), 5432))).collect(),
        }
    }

    fn names(events: &[Event]) -> Vec<&'static str> {
        events.iter().map(Event::name).collect()
    }

    #[test]
    fn a_node_that_starts_tells_its_role_and_its_leader() {
        let follower = view(Some(Role::Follower), 2, Some((1, true)), &[1, 2]);
        let told = ["OFFERED_TO_FOLLOWER", "LEADER_CHANGED", "LEADER_STATE_IS_RW"];
        assert_eq!(names(&follower.events_since(None, false)), told);
        assert_eq!(names(&follower.events_since(None, true))[0], "LEADER_TO_FOLLOWER");
        assert!(follower.events_since(Some(&follower), true).is_empty());
    }

    #[test]
    fn an_election_is_told_in_its_steps() {
        let before = view(Some(Role::Follower), 2, Some((1, true)), &[1, 2]);
        let elected = view(Some(Role::Follower), 3, Some((2, false)), &[1, 2]);
        let writable = view(Some(Role::Leader), 3, Some((2, true)), &[1, 2]);
        assert_eq!(names(&elected.events_since(Some(&before), false)), ["TERM_CHANGED", "LEADER_CHANGED"]);
        let server = Server { id: NodeId(2), host: "db2".to_owned(), port: 5432 };
        let told = [Event::CandidateToLeader, Event::LeaderStateIsRw(server)];
        assert_eq!(writable.events_since(Some(&elected), false), told);
    }

    #[test]
    fn members_come_and_go() {
        let two = view(None, 2, None, &[1, 2]);
        let other = view(None, 2, None, &[1, 3]);
        let server = Server { id: NodeId(3), host: "db3".to_owned(), port: 5432 };
        let told = [Event::NodeAdded(server), Event::NodeRemoved(NodeId(2))];
        assert_eq!(other.events_since(Some(&two), false), told);
    }
}

//! States that must be reachable. A model in which nothing happens would prove nothing.

use biha_core::NodeId;
use stateright::Property;

use super::super::scenario::Scenario;
use super::super::state::State;

pub const SERVES: &str = "a gate opens";
pub const SECOND_TERM: &str = "a leader of a second term";
pub const THIRD_TERM: &str = "a leader of a third term";
pub const SERVES_AGAIN: &str = "a gate opens in a second term";
pub const LEASE_ENDS: &str = "a lease ends by itself";
pub const HAND_OVER: &str = "a hand-over finishes";
pub const SEALED: &str = "a leader is elected after a seal";
pub const SETTLED: &str = "a change is settled";
pub const COMMITTED: &str = "a commit is acknowledged";
pub const LOST: &str = "an acknowledged commit is lost";
pub const CONSUMED: &str = "a consumer has a commit";
pub const REWOUND: &str = "a node is rewound";
pub const STANDBY_SITE: &str = "node 1 follows the other site, without a vote";

pub fn all() -> Vec<Property<Scenario>> {
    vec![
        Property::sometimes(SERVES, |model: &Scenario, state: &State| state.open_gates(model) > 0),
        Property::sometimes(SECOND_TERM, |_, state: &State| state.seen.leaders.len() >= 2),
        Property::sometimes(THIRD_TERM, |_, state: &State| state.seen.leaders.len() >= 3),
        Property::sometimes(SERVES_AGAIN, |model: &Scenario, state: &State| {
            state.seen.leaders.len() >= 2 && state.open_gates(model) > 0
        }),
        Property::sometimes(LEASE_ENDS, |_, state: &State| state.seen.lease_ended),
        Property::sometimes(HAND_OVER, |_, state: &State| state.seen.handed_over),
        Property::sometimes(SEALED, |_, state: &State| {
            state
                .host(biha_core::NodeId(2))
                .node
                .as_ref()
                .is_some_and(|node| node.view().predecessors_seal.is_some())
        }),
        Property::sometimes(SETTLED, |_, state: &State| !state.seen.settled.is_empty()),
        Property::sometimes(COMMITTED, |_, state: &State| !state.seen.acknowledged.is_empty()),
        Property::sometimes(LOST, |_, state: &State| super::s3_no_loss::most_lost(state) > 0),
        Property::sometimes(CONSUMED, |_, state: &State| {
            state.seen.consumed.keys().any(|number| *number > 0)
        }),
        Property::sometimes(REWOUND, |_, state: &State| state.seen.rewound),
        Property::sometimes(STANDBY_SITE, |_, state: &State| {
            let first = state.host(NodeId(1));
            let member = first.disk.config.members.get(&first.id);
            first.server.streaming && member.is_some_and(|member| !member.can_vote && !member.joining)
        }),
    ]
}

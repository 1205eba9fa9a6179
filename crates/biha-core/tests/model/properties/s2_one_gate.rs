//! S2: at most one gate is open at any instant of the true time, as long as the rates of the clocks differ by
//! no more than the lease is shorter than the promise (Ongaro 2014, §6.4.1; docs/internals/consensus.md, "Lease and
//! commit gate"). In the model gates open only at whole instants, so it is enough to check these.

use std::collections::BTreeSet;

use super::super::scenario::Scenario;
use super::super::state::State;

pub const NAME: &str = "S2 one open gate";

pub fn holds(model: &Scenario, state: &State) -> bool {
    // A side that was given up may take writes until it is told. So the rule holds among those that know of the same forced quorums.
    let open = state.hosts.iter().filter(|host| state.gate_open(model, host.id));
    let mut epochs = BTreeSet::new();
    !model.leases || open.into_iter().all(|host| epochs.insert(host.disk.config.version.epoch))
}

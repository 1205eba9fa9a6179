//! Logs what has changed in the cluster. Client connections and changes of lag are never logged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use biha_core::{NodeId, Term};

use super::trust::Trust;
use super::watcher::Contact;
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::routes::Routes;
use crate::ui;

/// A problem with an address is logged when it has lasted this long. Every former leader restarts, and is not heard for a moment.
const LASTING: Duration = Duration::from_secs(3);

/// What has been logged.
#[derive(Debug, Default)]
pub struct Journal {
    problems: BTreeMap<Endpoint, Problem>,
    writable: Option<(NodeId, Term)>,
    silent: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Problem {
    since: Instant,
    is_logged: bool,
}

impl Journal {
    pub fn note_contact(&mut self, address: &Endpoint, is_listed: bool, contact: &Contact, trust: &Trust) {
        let why = match contact {
            Ok(report) if trust.accepts(report) => {
                if self.problems.remove(address).is_some_and(|problem| problem.is_logged) {
                    ui::say(&format!("node {} reports at {address}", report.node.0));
                }
                return;
            }
            Ok(report) => match trust.cluster() {
                Some(own) if own == report.cluster => format!("node {} is no longer a member", report.node.0),
                Some(own) => format!("its node belongs to cluster {}, not to cluster {own}", report.cluster),
                None => format!(
                    "its node belongs to cluster {}, and the other addresses disagree",
                    report.cluster
                ),
            },
            Err(why) => why.to_string(),
        };
        let problem = self
            .problems
            .entry(address.clone())
            .or_insert(Problem { since: Instant::now(), is_logged: false });
        if !problem.is_logged && problem.since.elapsed() >= LASTING {
            problem.is_logged = true;
            let origin = if is_listed { "" } else { ", where a member was expected" };
            ui::say(&format!("no usable report from {address}{origin}: {why}"));
        }
    }

    pub fn note_routes(&mut self, routes: &Routes) {
        for node in routes.silent.difference(&self.silent) {
            ui::say(&format!("node {} is silent: its connections are closed", node.0));
        }
        self.silent.clone_from(&routes.silent);
        let writable =
            routes.leader.filter(|leader| leader.accepts_writes).map(|leader| (leader.node, leader.term));
        if std::mem::replace(&mut self.writable, writable) == writable {
            return;
        }
        match writable.and_then(|(node, term)| Some((node, term, routes.servers.get(&node)?))) {
            Some((node, term, server)) => {
                ui::say(&format!("forwarding to node {} at {server}, the leader in term {}", node.0, term.0));
            }
            None => ui::say("no node is known to accept writes: new connections wait for a leader"),
        }
    }
}

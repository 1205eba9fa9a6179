//! The cluster's side of the proxy: keeps a watcher for each node, and publishes the routes that follow from their reports.

mod decide;
mod discover;
mod http;
mod journal;
mod trust;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use biha_io::routing::RoutingReport;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use self::decide::Decider;
use self::discover::Directory;
use self::journal::Journal;
use self::trust::Trust;
use self::watcher::Contact;
pub use self::watcher::{Access, Source};
use super::metrics::Metrics;
use super::routes::Routes;

/// Contacts that may be queued, before the watchers have to wait.
const QUEUE_LENGTH: usize = 64;

/// A source that is being watched.
struct Watched {
    task: AbortHandle,
    /// `None` until the first attempt has ended.
    contact: Option<Contact>,
}

/// Follows the cluster until the process ends. `seeds` are the sources that the user has named; the others are discovered.
pub async fn track(
    seeds: BTreeSet<Source>,
    access: Access,
    publisher: watch::Sender<Routes>,
    metrics: Arc<Metrics>,
) {
    let (sender, mut contacts) = mpsc::channel(QUEUE_LENGTH);
    let (mut trust, mut directory) = (Trust::default(), Directory::default());
    let (mut decider, mut journal) = (Decider::new(access.max_lag), Journal::default());
    let (mut watched, mut wanted) = (BTreeMap::<Source, Watched>::new(), seeds.clone());
    let mut own = None;
    loop {
        watched.extract_if(.., |source, _| !wanted.contains(source)).for_each(|(_, old)| old.task.abort());
        for source in wanted {
            watched.entry(source).or_insert_with_key(|source| {
                let task = tokio::spawn(watcher::watch(source.clone(), access.clone(), sender.clone()));
                Watched { task: task.abort_handle(), contact: None }
            });
        }
        let Some((source, contact)) = contacts.recv().await else { return };
        if let (Source::OwnServer(_), Ok(report)) = (&source, &contact) {
            own = Some(report.node);
        }
        watched.entry(source).and_modify(|watched| watched.contact = Some(contact));

        let at_seeds: Vec<_> = seeds.iter().map(|seed| watched.get(seed)?.contact.as_ref()).collect();
        let heard = watched
            .iter()
            .filter_map(|(source, watched)| Some((source, watched.contact.as_ref()?.as_ref().ok()?)));
        let heard: Vec<(&Source, &RoutingReport)> = heard.collect();
        let reports: Vec<&RoutingReport> = heard.iter().map(|(_, report)| *report).collect();
        trust.update(&at_seeds, &reports);
        let routes = Routes { own, ..decider.decide(&trust, &reports) };
        publisher.send_if_modified(|published| {
            let is_new = *published != routes;
            published.clone_from(&routes);
            is_new
        });

        let discovered = directory.discover(&seeds, &trust, &heard);
        wanted = seeds.iter().cloned().chain(discovered.into_iter().map(Source::Http)).collect();
        let contacts = watched.iter().filter_map(|(source, watched)| match source {
            Source::Http(address) => Some((address, seeds.contains(source), watched.contact.as_ref()?)),
            Source::OwnServer(_) => None,
        });
        let mut is_up = BTreeMap::new();
        for (address, is_seed, contact) in contacts {
            journal.note_contact(address, is_seed, contact, &trust);
            is_up.insert(address.to_string(), contact.as_ref().is_ok_and(|report| trust.accepts(report)));
        }
        metrics.nodes.send_replace(is_up);
        journal.note_routes(&routes);
    }
}

#[cfg(test)]
mod fixtures {
    use biha_core::{NodeId, Term};
    use biha_io::routing::{Member, MemberState, Role, RoutingReport, Version};

    /// The report of a node in a healthy cluster of three.
    pub fn report(node: u32, leader: u32, term: u32) -> RoutingReport {
        let member = |id| Member {
            id: NodeId(id),
            host: format!("db{id}"),
            port: 5432,
            referee: false,
            state: if id == leader { MemberState::Leading } else { MemberState::Following },
            receive_lag: Some(0),
        };
        RoutingReport {
            cluster: "ours".to_owned(),
            node: NodeId(node),
            term: Term(term),
            leader: Some(NodeId(leader)),
            role: if node == leader { Role::Primary } else { Role::Standby },
            serves_reads: true,
            lag: Some(0),
            http_port: Some(8008),
            version: Version { epoch: 0, term: Term(1), seq: 1 },
            members: (1..=3).map(member).collect(),
        }
    }
}

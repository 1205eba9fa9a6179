//! Waits until the cluster has settled, as `bihactl status --wait` does.
//!
//! Every condition is read through SQL that all releases have, and that `biha_monitoring` may run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{Diagnostic, NodeId, failure};
use biha_health::Code;

use crate::interrupt;
use crate::outcome::is_refusal;
use crate::sql::{Client, ClusterView, Login, NoAnswer, NodeView, Refusal, health, read_view};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a member may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// `lossless` and its explanation are omitted because each release derives them in its own way. The state of a WAL sender
/// is null for a user without `pg_monitor`.
const SERVER: &str = "\
SELECT (SELECT jsonb_agg(to_jsonb(c) - 'lossless' - 'lossless_why' ORDER BY c.id)::text FROM biha.config() c),
       (CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn()
             WHEN current_setting('recovery_min_apply_delay') = '0' THEN pg_last_wal_replay_lsn()
             ELSE greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) END - '0/0')::bigint,
       coalesce(current_setting('biha.looks_read_only', true), '') = 'on',
       EXISTS (SELECT FROM pg_stat_wal_receiver),
       ARRAY(SELECT application_name::text FROM pg_stat_replication
             WHERE coalesce(state, 'streaming') = 'streaming' AND application_name IS NOT NULL)";

const READY_SLOTS: &str = "SELECT ARRAY(SELECT name FROM biha.kept_slots() WHERE ready)";

/// The slots among `$1` that `biha.keep_slots` selects and that have no ready copy. A follower does not list a new slot
/// until the leader has announced it, so the names have to come from the leader.
const UNREADY_SLOTS: &str = "\
SELECT ARRAY(SELECT slot FROM unnest($1::text[]) slot
             WHERE slot NOT IN (SELECT name FROM biha.kept_slots() WHERE ready)
               AND EXISTS (SELECT FROM regexp_split_to_table(current_setting('biha.keep_slots', true), ',') pattern
                           WHERE slot ~ ('^' || replace(trim(pattern), '*', '.*') || '$')))";

/// Waits until the cluster has settled. Returns the conditions that are still not met when `timeout` has passed.
pub fn wait(login: &Login, timeout: Duration) -> Result<Vec<String>> {
    let started = Instant::now();
    let mut poller = Poller { login, clients: BTreeMap::new(), goal: None };
    loop {
        let unmet = match poller.poll() {
            Ok(unmet) => unmet,
            Err(error) if NoAnswer::refusals(&error).iter().any(Refusal::is_denial) => return Err(error),
            // The server's version is too old.
            Err(error) if is_refusal(&error) => return Err(error),
            Err(error) => vec![format!("{error:#}")],
        };
        interrupt::check()?;
        if unmet.is_empty() || started.elapsed() >= timeout {
            return Ok(unmet);
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// What the server of a member with data reports.
struct Server {
    view: ClusterView,
    /// The rows of `biha.config()` as JSON.
    configuration: String,
    /// The end of the flushed WAL on the leader, of the replayed WAL on a follower, and of the received WAL on a delayed follower.
    position: i64,
    /// New sessions are read-only because the server has not reloaded its settings since it was fenced.
    looks_read_only: bool,
    has_wal_receiver: bool,
    /// The application names of the standbys that stream from this server.
    standbys: Vec<String>,
    /// On the leader the usable slots of WAL consumers. On a follower those of them that have no ready copy.
    slots: Vec<String>,
}

impl Server {
    /// `leader` is `None` if this server is the leader.
    fn read(client: &mut Client, leader: Option<&Server>) -> Result<Server> {
        let (view, _) = read_view(client)?;
        let row = client.query_one(SERVER, &[])?;
        let slots = match leader {
            None => client.query_one(READY_SLOTS, &[])?.get(0),
            Some(leader) => client.query_one(UNREADY_SLOTS, &[&leader.slots])?.get(0),
        };
        Ok(Server {
            view,
            configuration: row.get::<_, Option<String>>(0).unwrap_or_default(),
            position: row.get::<_, Option<i64>>(1).unwrap_or(0),
            looks_read_only: row.get(2),
            has_wal_receiver: row.get(3),
            standbys: row.get(4),
            slots,
        })
    }

    fn has_configuration_of(&self, other: &Server) -> bool {
        let beyond_config = |view: &ClusterView| {
            let sites: Vec<String> = view.nodes.iter().map(|node| node.site.clone()).collect();
            (sites, view.voting_site.clone(), view.evicted.clone(), view.sync_sites, view.sync_sites_now)
        };
        self.configuration == other.configuration && beyond_config(&self.view) == beyond_config(&other.view)
    }
}

/// The WAL position that the followers have to replay. It is fixed once for each term, so that the wait ends under load.
#[derive(Clone, Copy)]
struct Goal {
    term: i64,
    position: i64,
}

struct Poller<'a> {
    login: &'a Login,
    /// The open connections by member. The key `None` is the server that the user has named.
    clients: BTreeMap<Option<i32>, Client>,
    goal: Option<Goal>,
}

impl Poller<'_> {
    /// Returns the conditions that are not met now. An error means that the named server could not be queried.
    fn poll(&mut self) -> Result<Vec<String>> {
        let known = self.query(None, |client| Ok(read_view(client)?.0))?;
        let Some(leader_node) = known.leader() else {
            return Ok(vec!["the cluster has no leader".to_owned()]);
        };
        let leader = match self.read(leader_node, None) {
            Ok(leader) => leader,
            Err(reason) => return Ok(vec![reason.to_string()]),
        };
        let view = &leader.view;
        if view.leader != Some(leader_node.id) || !view.writable() || leader.looks_read_only {
            return Ok(vec![format!("node {} does not accept writes", leader_node.id)]);
        }
        let current = self.goal.filter(|goal| goal.term == view.term);
        let goal = *self.goal.insert(current.unwrap_or(Goal { term: view.term, position: leader.position }));

        let mut unmet = pending_changes(view);
        unmet.extend(view.leader().and_then(NodeView::unverified_repair));
        let mut standbys = leader.standbys.clone();
        let mut receivers = Vec::new();
        for node in view.nodes.iter().filter(|node| node.id != leader_node.id) {
            if let Some(reason) = wrong_state(node) {
                unmet.push(reason);
            } else if node.is_referee() {
                // A referee has only the members' own login, so the leader's view of it has to suffice.
                receivers.extend(node.receives_wal().then_some((node.id, true)));
            } else {
                match self.read(node, Some(&leader)) {
                    Ok(follower) => {
                        unmet.extend(unmet_by_follower(node.id, &follower, &leader, goal));
                        receivers.push((node.id, follower.has_wal_receiver));
                        standbys.extend(follower.standbys);
                    }
                    Err(reason) => unmet.push(reason.to_string()),
                }
            }
        }
        let senders_serve = |id: i32| {
            let mut ids = standbys.iter().filter_map(|name| NodeId::from_server_name(name));
            ids.any(|standby| i64::from(standby.0) == i64::from(id))
        };
        let idle = receivers.into_iter().filter(|(id, receives)| !(*receives && senders_serve(*id)));
        unmet.extend(idle.map(|(id, _)| format!("node {id} is not streaming")));
        if unmet.is_empty() {
            // A follower that gets no WAL from the leader streams from another follower, and cannot take over.
            let problems = self.query(Some(leader_node), health::listed)?;
            let stalled = problems
                .into_iter()
                .filter(|problem| problem.is(Code::NotStreaming) || health::is_about_the_list(problem));
            unmet.extend(stalled.map(|problem| problem.detail));
        }
        Ok(unmet)
    }

    fn read(&mut self, node: &NodeView, leader: Option<&Server>) -> Result<Server, Diagnostic> {
        self.query(Some(node), |client| Server::read(client, leader))
            .with_context(|| format!("could not query node {}", node.id))
            .map_err(|error| failure!("{error:#}"))
    }

    /// Runs `read` on the connection to a member, or to the named server. The connection is kept unless `read` fails.
    fn query<T>(
        &mut self,
        node: Option<&NodeView>,
        read: impl FnOnce(&mut Client) -> Result<T>,
    ) -> Result<T> {
        let key = node.map(|node| node.id);
        let mut client = match self.clients.remove(&key) {
            Some(client) => client,
            None => {
                let login =
                    node.map_or_else(|| self.login.clone(), |node| self.login.at(&node.host, node.port));
                let mut client = login.connect_within(QUERY_TIMEOUT)?;
                client.set_timeout(QUERY_TIMEOUT)?;
                client
            }
        };
        let value = read(&mut client)?;
        self.clients.insert(key, client);
        Ok(value)
    }
}

/// The changes of the configuration that the leader has not put into effect yet.
fn pending_changes(view: &ClusterView) -> Vec<String> {
    let joining = view.nodes.iter().filter(|node| node.joining);
    let mut pending: Vec<String> = joining.map(|node| format!("node {} is still joining", node.id)).collect();
    pending.extend(view.relaxed());
    // An evicted site lowers the count until an operator brings the site back.
    let is_lowered = view.sync_sites_now < view.sync_sites && view.evicted.is_empty();
    pending.extend(view.awaited_sites().filter(|_| is_lowered || view.sync_sites_behind));
    pending
}

/// Describes the state of a member other than the leader, unless the member follows.
fn wrong_state(node: &NodeView) -> Option<String> {
    match node.state.as_deref() {
        _ if node.online && node.follows() => node.unverified_repair(),
        Some(state) if node.online => Some(format!("node {} is in state {state}", node.id)),
        _ => Some(format!("node {} is not online", node.id)),
    }
}

fn unmet_by_follower(id: i32, follower: &Server, leader: &Server, goal: Goal) -> Vec<String> {
    if (follower.view.leader, follower.view.term) != (leader.view.leader, leader.view.term) {
        return vec![format!("node {id} does not follow the leader of term {} yet", leader.view.term)];
    }
    let mut unmet: Vec<String> = follower.view.node(id).and_then(wrong_state).into_iter().collect();
    if !follower.has_configuration_of(leader) {
        unmet.push(format!("node {id} does not have the leader's configuration"));
    }
    if follower.position < goal.position {
        unmet
            .push(format!("node {id} has {} bytes of WAL left to replay", goal.position - follower.position));
    }
    unmet.extend(follower.slots.iter().map(|slot| format!("node {id} has no ready copy of slot \"{slot}\"")));
    unmet
}

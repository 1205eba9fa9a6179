//! The state of the cluster, as one of its members sees it.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use biha_core::{
    Level, Mode, NodeId, NodeState, Standing, WhenUnavailable, commits_wait_for, commits_wait_for_sites,
};
use biha_health::backups::BackupState;
use biha_health::cluster::Rotation;
use biha_health::transfer::{self, Transfer};

use super::optional::can_call;

use super::{Client, Configuration, Login, NoAnswer, Scheduled, read_rotation};
use crate::interrupt;
use crate::outcome::{is_refusal, refused};

/// Timeout for querying each member. The answer is only a note in the output, and must not hold up the rest.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    pub id: i32,
    pub host: String,
    pub port: u16,
    /// Port of its control channel.
    pub biha_port: u16,
    /// regular, referee or referee_with_wal.
    pub mode: String,
    /// The node's site; empty if none is set.
    pub site: String,
    /// Added, and not yet seen streaming.
    pub joining: bool,
    /// How far its data is trusted.
    pub standing: Standing,
    pub can_be_leader: bool,
    pub can_vote: bool,
    /// Its state; `None` if the member asked does not know of one.
    pub state: Option<String>,
    /// Its state before it fell silent.
    pub last_known_state: Option<String>,
    /// The newest term known of it.
    pub term: Option<i64>,
    pub online: bool,
    /// Milliseconds since it was last heard from; `None` for the member asked.
    pub since_last_hb: Option<f64>,
    /// State of the control connection to it; `None` for the member asked.
    pub connection: Option<String>,
    /// In how many ms it answers the leader; `None` if not known.
    pub round_trip: Option<i64>,
    /// The member from which it receives WAL, if that is not the leader.
    pub wal_source: Option<i32>,
    /// Bytes of the leader's WAL that it has not on disk; `None` if not known.
    pub lag: Option<i64>,
    /// Bytes of the leader's WAL that it has not replayed; `None` if not known.
    pub replay_lag: Option<i64>,
    /// Settings of its files that it does not run with yet; `None` if it was not asked, or does not know.
    pub waiting_settings: Option<String>,
    /// What its replay waits for, if it was asked.
    pub replay_waits_for: Option<String>,
    /// The disk space of the data that its repairs have replaced; `None` if it was not asked, or does not know.
    pub replaced_bytes: Option<i64>,
    /// The slots that it keeps for backup servers and other consumers; `None` if it was not asked, or does not know.
    pub kept_slots: Option<Vec<KeptSlot>>,
    /// The copies and rewinds of which it is the source, each with the receiving node.
    pub sends: Vec<(NodeId, Transfer)>,
}

/// A replication slot of a consumer that is no member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeptSlot {
    /// Its name.
    pub name: String,
    /// Could the consumer continue on this node?
    pub ready: bool,
    /// Whether the slot is in use on this node.
    pub active: bool,
    /// Bytes of WAL that it keeps; `None` if it keeps none.
    pub kept: Option<i64>,
    /// Bytes that it may keep; `None` if there is no limit.
    pub budget: Option<i64>,
    /// Seconds until the slot is invalidated unless its consumer resumes; `None` if that is not foreseeable.
    pub seconds_left: Option<i64>,
}

/// The row of `biha.failover_estimate()`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct FailoverTime {
    /// The downtime after a crash of the leader's server.
    pub after_crash_ms: u64,
    /// The downtime after the loss of the leader's host or network.
    pub after_timeout_ms: u64,
    /// The bytes per second to which writers are limited.
    pub write_limit: Option<u64>,
}

/// The bound on what a failover may lose: the row of `biha.max_loss()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LossBound {
    /// A size or a time, with its unit.
    pub bound: String,
    /// Does the bound hold after the loss of any one node?
    pub in_force: bool,
    /// What a failover could lose now. Only the leader knows it.
    pub at_risk_bytes: Option<i64>,
    /// The same under a time bound.
    pub at_risk_ms: Option<i64>,
}

/// How durable commits are: the row of `biha.durability()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The level that was chosen.
    pub level: Level,
    /// What commits do while that level cannot be had.
    pub when_unavailable: WhenUnavailable,
    /// The level that commits have now.
    pub in_force: Level,
    /// The same as a sentence.
    pub verdict: String,
}

/// WAL that an election waits for, or did without: a row of `biha.missing_wal()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingWal {
    /// waiting, blocked or discarded.
    pub state: String,
    /// The node that has the WAL.
    pub node: i32,
    /// Its size, if that is known.
    pub bytes: Option<i64>,
    /// The same as a sentence.
    pub detail: String,
}

impl MissingWal {
    /// Was the present leader elected without it?
    pub fn is_discarded(&self) -> bool {
        self.state == "discarded"
    }
}

/// The state of the whole cluster.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct ClusterView {
    pub leader: Option<i32>,
    /// The highest term of any member.
    pub term: i64,
    /// Votes that elect a leader.
    pub nquorum: i32,
    /// Running nodes that the leader needs to accept writes.
    pub minnodes: i32,
    /// Other nodes that must have a commit before it is acknowledged, as it was set.
    pub sync_standbys: i32,
    /// How few it may become; -1 if it must not be lowered.
    pub sync_standbys_min: i32,
    /// How many it is now. That is fewer while some are missing, if `sync_standbys_min` allows it; `None` if not known.
    pub sync_standbys_now: Option<i32>,
    /// Other sites that must have a commit before it is acknowledged, as it was set.
    pub sync_sites: u32,
    /// How many it is now.
    pub sync_sites_now: u32,
    /// May those sites lack commits that were acknowledged before commits waited for them?
    pub sync_sites_behind: bool,
    /// Does every later leader have every acknowledged commit?
    pub lossless: Option<bool>,
    pub lossless_why: String,
    /// Is it left to the operator who leads?
    pub service_mode: bool,
    /// Do the members encrypt their connections, and verify each other's servers?
    pub requires_encryption: bool,
    /// The site that has the votes; empty if each node's vote is its own.
    pub voting_site: String,
    /// WAL files that the leader has finished and not archived; `None` if nothing is archived.
    pub archive_behind: Option<i64>,
    pub backups: BackupState,
    /// The nodes that were evicted with their site. They are not members until they rejoin.
    pub evicted: Vec<i32>,
    /// How durable commits are; `None` if the server cannot tell.
    pub durability: Option<Durability>,
    /// `None` if there is no bound.
    pub max_loss: Option<LossBound>,
    /// `None` if no follower is known that would take over.
    pub failover_time: Option<FailoverTime>,
    /// WAL that an election waits for, or that the leader was elected without.
    pub missing_wal: Option<MissingWal>,
    /// What is scheduled; empty unless the caller has read it.
    pub scheduled: Vec<Scheduled>,
    /// The rotation of secrets that is in progress.
    pub rotation: Option<Rotation>,
    /// The members by number.
    pub nodes: Vec<NodeView>,
}

/// The name of a mode in SQL. [`NodeView::mode`] stays a string, because a later release may add modes.
pub fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Regular => "regular",
        Mode::Referee => "referee",
        Mode::RefereeWithWal => "referee_with_wal",
    }
}

impl NodeView {
    /// The ID as the core's type. The views keep SQL's `int`, because they pass it back as a query parameter.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id.unsigned_abs())
    }

    /// [`NodeView::state`] stays a string, because a later release may add states.
    pub fn is_in(&self, state: NodeState) -> bool {
        self.state.as_deref() == Some(state.name())
    }

    /// Whether it is in the normal state of a member that does not lead.
    pub fn follows(&self) -> bool {
        self.is_in(if self.receives_wal() { NodeState::Follower } else { NodeState::Referee })
    }

    /// Says that its last repair awaits its verification, if that is so.
    pub fn unverified_repair(&self) -> Option<String> {
        (self.standing == Standing::Pending).then(|| self.standing.describe(self.node_id()))
    }

    /// Does it vote, and has none of the data?
    pub fn is_referee(&self) -> bool {
        self.mode != mode_name(Mode::Regular)
    }

    /// Bytes of the leader's WAL that it has not replayed, at least. The leader does not see the replay of a member below a relay.
    pub fn least_replay_lag(&self) -> Option<i64> {
        self.replay_lag.or(self.wal_source.and(self.lag))
    }

    /// Does it receive the leader's WAL while it follows?
    pub fn receives_wal(&self) -> bool {
        self.mode != mode_name(Mode::Referee)
    }
}

impl ClusterView {
    pub fn node(&self, id: i32) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn member(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.node_id() == id)
    }

    pub fn leader(&self) -> Option<&NodeView> {
        self.node(self.leader?)
    }

    /// Says that commits wait for fewer standbys than was set, if they do although the cluster has such a standby.
    pub fn relaxed(&self) -> Option<String> {
        let has_standby = self.nodes.iter().filter(|node| node.can_vote && node.receives_wal()).count() > 1;
        let now = self.sync_standbys_now.filter(|now| has_standby && *now < self.sync_standbys)?;
        Some(commits_wait_for(u32::try_from(now).ok()?, u32::try_from(self.sync_standbys).ok()?))
    }

    /// Says how many other sites commits wait for, if they are to wait for any.
    pub fn awaited_sites(&self) -> Option<String> {
        let behind =
            if self.sync_sites_behind { " (earlier commits are still being replicated)" } else { "" };
        (self.sync_sites > 0).then(|| commits_wait_for_sites(self.sync_sites_now, self.sync_sites) + behind)
    }

    /// The durability, if a level above async was chosen.
    pub fn chosen_durability(&self) -> Option<&Durability> {
        self.durability.as_ref().filter(|durability| durability.level > Level::Async)
    }

    /// Adds what only the leader knows to a follower's view.
    pub fn add_from_leader(&mut self, leaders: ClusterView) {
        for node in &mut self.nodes {
            let Some(seen) = leaders.node(node.id) else { continue };
            (node.lag, node.replay_lag) = (seen.lag, seen.replay_lag);
            (node.wal_source, node.round_trip) = (seen.wal_source, seen.round_trip);
        }
        (self.missing_wal, self.rotation) = (leaders.missing_wal, leaders.rotation);
        // Only the leader knows of a change in progress, and of commits that have asked for less.
        (self.lossless, self.lossless_why) = (leaders.lossless, leaders.lossless_why);
        self.durability = leaders.durability.or(self.durability.take());
        self.max_loss = leaders.max_loss;
        self.failover_time = leaders.failover_time;
    }

    /// The copy or rewind that this node is receiving.
    pub fn transfer_to(&self, node: &NodeView) -> Option<&Transfer> {
        self.nodes
            .iter()
            .flat_map(|source| &source.sends)
            .find_map(|(id, transfer)| (*id == node.node_id()).then_some(transfer))
    }

    /// Is there a leader that accepts writes?
    pub fn writable(&self) -> bool {
        self.leader().is_some_and(|node| node.is_in(NodeState::LeaderRw))
    }
}

const QUERY: &str = "\
SELECT c.id::int, c.host::text, c.port::int, c.biha_port::int, c.mode::text, c.joining, c.can_be_leader,
       s.state::text, s.last_known_state::text, s.term::bigint, coalesce(s.online, false),
       (extract(epoch FROM s.since_last_hb) * 1000)::float8, n.state::text,
       s.leader_id::int, c.nquorum::int, c.minnodes::int, c.lossless, coalesce(c.lossless_why, '')::text,
       c.can_vote, c.sync_standbys::int, nullif(current_setting('biha.sync_standbys', true), '')::int,
       coalesce(current_setting('biha.service_mode', true), '') = 'on',
       nullif(current_setting('biha.archive_behind', true), '')::bigint,
       coalesce(nullif(current_setting('biha.sites', true), '')::json ->> c.id::text, ''),
       coalesce(current_setting('biha.voting_site', true), ''),
       nullif(current_setting('biha.sync_sites', true), '')::int, nullif(current_setting('biha.sync_sites_now', true), '')::int,
       ARRAY(SELECT json_object_keys(nullif(current_setting('biha.given_up_nodes', true), '')::json)::int),
       coalesce(current_setting('biha.sync_sites_behind', true), '') = 'on',
       coalesce(current_setting('biha.encryption', true), '') = 'require',
       coalesce(nullif(current_setting('biha.data_standings', true), '')::json ->> c.id::text, 'trusted'),
       coalesce(current_setting('biha.backup_state', true), '') AS backup_state, c.sync_standbys_min::int
FROM biha.config() c
     LEFT JOIN biha.status_v s ON s.id = c.id
     LEFT JOIN biha.nodes_v n ON n.id = c.id
ORDER BY c.id";

const LAG: &str = "\
SELECT application_name::text, pg_wal_lsn_diff(now, flush_lsn)::bigint, pg_wal_lsn_diff(now, replay_lsn)::bigint
FROM pg_stat_replication, pg_current_wal_lsn() now
WHERE starts_with(application_name, 'biha_node_') AND state = 'streaming'";

const ROUND_TRIPS: &str = "\
SELECT key::int, value::bigint FROM json_each_text(nullif(current_setting('biha.round_trips', true), '')::json)";

/// Which members receive WAL from another one than the leader, from which, and how much they lack.
const WAL_SOURCES: &str = "\
SELECT key::int, value::int, lag_bytes::bigint
FROM json_each_text(current_setting('biha.wal_sources')::json) JOIN biha.monitoring() ON id = key::int";

/// Reads the state of the cluster from the member behind `client`. Only the leader knows the lags. If that is another
/// member, it is asked with the same user, and if it does not answer the lags stay unknown.
pub fn read_cluster(client: &mut Client, login: &Login) -> Result<ClusterView> {
    let (mut view, standby) = read_view(client)?;
    if standby
        && let Some(leader) = view.leader()
        && let Ok(mut client) = login.at(&leader.host, leader.port).connect()
        // It may have ceased to lead a moment ago, so an error does not matter.
        && let Ok((leaders, false)) = read_view(&mut client)
    {
        view.add_from_leader(leaders);
    }
    Ok(view)
}

/// What the member behind `client` knows locally, and whether its server is a standby. If it is not, the view has the
/// lags.
pub fn read_view(client: &mut Client) -> Result<(ClusterView, bool)> {
    super::version::require_library(client)?;
    let mut view = read_members(client)?;
    view.missing_wal = read_missing_wal(client)?;
    view.durability = read_durability(client)?;
    view.max_loss = read_max_loss(client)?;
    view.failover_time = read_failover_time(client)?;
    view.rotation = read_rotation(client)?;
    let standby: bool = client.query_one("SELECT pg_is_in_recovery()", &[])?.get(0);
    if !standby {
        fill_lags(&mut view, client)?;
    }
    Ok((view, standby))
}

fn read_members(client: &mut Client) -> Result<ClusterView> {
    let rows = client.query(QUERY, &[]).map_err(|e| super::server_error(&e));
    let rows = rows.context("could not read the state of the cluster")?;
    let mut view = ClusterView::default();
    for row in &rows {
        let port = |n: usize| u16::try_from(row.get::<_, i32>(n)).unwrap_or(0);
        view.nodes.push(NodeView {
            id: row.get(0),
            host: row.get(1),
            port: port(2),
            biha_port: port(3),
            mode: row.get(4),
            site: row.get(23),
            joining: row.get(5),
            standing: Standing::named(row.get(30)),
            can_be_leader: row.get(6),
            can_vote: row.get(18),
            state: row.get(7),
            last_known_state: row.get(8),
            term: row.get(9),
            online: row.get(10),
            since_last_hb: row.get(11),
            connection: row.get(12),
            round_trip: None,
            wal_source: None,
            lag: None,
            replay_lag: None,
            waiting_settings: None,
            replay_waits_for: None,
            replaced_bytes: None,
            kept_slots: None,
            sends: Vec::new(),
        });
        view.term = view.term.max(row.get::<_, Option<i64>>(9).unwrap_or(0));
        view.leader = view.leader.or(row.get::<_, Option<i32>>(13).filter(|id| *id > 0));
        (view.nquorum, view.minnodes) = (row.get(14), row.get(15));
        (view.lossless, view.lossless_why) = (row.get(16), row.get(17));
        (view.sync_standbys, view.sync_standbys_now) = (row.get(19), row.get(20));
        view.sync_standbys_min = row.get("sync_standbys_min");
        view.service_mode = row.get(21);
        view.archive_behind = row.get(22);
        view.backups = serde_json::from_str(row.get("backup_state")).unwrap_or_default();
        view.voting_site = row.get(24);
        let count = |n: usize| row.get::<_, Option<i32>>(n).map_or(0, i32::unsigned_abs);
        (view.sync_sites, view.sync_sites_now) = (count(25), count(26));
        view.evicted = row.get(27);
        view.sync_sites_behind = row.get(28);
        view.requires_encryption = row.get(29);
    }
    Ok(view)
}

fn read_durability(client: &mut Client) -> Result<Option<Durability>> {
    if !can_call(client, "biha.durability()")? {
        return Ok(None);
    }
    let row =
        client.query_one("SELECT level, when_unavailable, in_force, verdict FROM biha.durability()", &[])?;
    // A later release may have levels that this one does not know.
    let parsed = || {
        let text = |n: usize| row.get::<_, &str>(n);
        let (level, when_unavailable, in_force) =
            (text(0).parse().ok()?, text(1).parse().ok()?, text(2).parse().ok()?);
        Some(Durability { level, when_unavailable, in_force, verdict: row.get(3) })
    };
    Ok(parsed())
}

fn read_failover_time(client: &mut Client) -> Result<Option<FailoverTime>> {
    if !can_call(client, "biha.failover_estimate()")? {
        return Ok(None);
    }
    let row = client.query_opt(
        "SELECT after_crash_ms, after_timeout_ms, write_limit FROM biha.failover_estimate()",
        &[],
    )?;
    Ok(row.map(|row| FailoverTime {
        after_crash_ms: i64::unsigned_abs(row.get(0)),
        after_timeout_ms: i64::unsigned_abs(row.get(1)),
        write_limit: row.get::<_, Option<i64>>(2).map(i64::unsigned_abs),
    }))
}

fn read_max_loss(client: &mut Client) -> Result<Option<LossBound>> {
    if !can_call(client, "biha.max_loss()")? {
        return Ok(None);
    }
    let rows = client.query("SELECT bound, in_force, at_risk_bytes, at_risk_ms FROM biha.max_loss()", &[])?;
    Ok(rows.first().map(|row| LossBound {
        bound: row.get(0),
        in_force: row.get(1),
        at_risk_bytes: row.get(2),
        at_risk_ms: row.get(3),
    }))
}

fn read_missing_wal(client: &mut Client) -> Result<Option<MissingWal>> {
    if !can_call(client, "biha.missing_wal()")? {
        return Ok(None);
    }
    let rows = client.query("SELECT state, node_id, bytes, detail FROM biha.missing_wal()", &[])?;
    Ok(rows.first().map(|row| MissingWal {
        state: row.get(0),
        node: row.get(1),
        bytes: row.get(2),
        detail: row.get(3),
    }))
}

/// Adds what only the leader knows.
fn fill_lags(view: &mut ClusterView, client: &mut Client) -> Result<()> {
    for row in client.query(LAG, &[])? {
        let name: String = row.get(0);
        let id = NodeId::from_server_name(&name).and_then(|id| i32::try_from(id.0).ok());
        if let Some(node) = view.nodes.iter_mut().find(|node| Some(node.id) == id) {
            (node.lag, node.replay_lag) = (row.get(1), row.get(2));
        }
    }
    let sources =
        client.query_one("SELECT coalesce(current_setting('biha.wal_sources', true), '') <> ''", &[])?;
    if sources.get(0) {
        for row in client.query(WAL_SOURCES, &[])? {
            // Right after a change of leader such a member still receives from the leader.
            let others = view.nodes.iter_mut().filter(|node| node.lag.is_none());
            if let Some(node) = others.into_iter().find(|node| node.id == row.get::<_, i32>(0)) {
                (node.wal_source, node.lag) = (Some(row.get(1)), row.get(2));
            }
        }
    }
    for row in client.query(ROUND_TRIPS, &[])? {
        if let Some(node) = view.nodes.iter_mut().find(|node| node.id == row.get::<_, i32>(0)) {
            node.round_trip = Some(row.get(1));
        }
    }
    Ok(())
}

/// Connects to the leader, asking the hosts of `login` in turn until one knows of it. `None` if none does.
pub fn find_leader(login: &Login) -> Result<Option<(Client, ClusterView)>> {
    let (mut answered, mut failures) = (false, Vec::new());
    for (host, port) in &login.hosts {
        match leader_known_to(&login.at(host, *port)) {
            Ok(Some((mut client, view))) => {
                if view.writable() {
                    super::version::require_objects(&mut client)?;
                }
                return Ok(Some((client, view)));
            }
            Ok(None) => answered = true,
            // The server has answered, and its version is too old.
            Err(e) if is_refusal(&e) => return Err(e),
            Err(e) => failures.push(e),
        }
        interrupt::check()?;
    }
    if answered { Ok(None) } else { Err(NoAnswer::join(&failures).into()) }
}

/// As [`find_leader`], but refuses a cluster without a leader.
pub fn require_leader(login: &Login) -> Result<(Client, ClusterView)> {
    find_leader(login)?.ok_or_else(no_leader)
}

/// The refusal of a command that needs a leader.
pub fn no_leader() -> Error {
    refused("the cluster has no leader now")
}

fn leader_known_to(login: &Login) -> Result<Option<(Client, ClusterView)>> {
    let mut client = login.connect()?;
    let view = read_cluster(&mut client, login)?;
    let Some(leader) = view.leader().filter(|leader| leader.online) else { return Ok(None) };
    let standby: bool = client.query_one("SELECT pg_is_in_recovery()", &[])?.get(0);
    if standby {
        client = login.at(&leader.host, leader.port).connect()?;
    }
    Ok(Some((client, view)))
}

/// Asks every member that is online, all at once, what only it knows: which of its settings wait for a restart, and which slots it
/// keeps. The members in `hung` are omitted.
pub fn ask_members(view: &mut ClusterView, login: &Login, hung: &[(String, u16)]) {
    thread::scope(|scope| {
        for node in view
            .nodes
            .iter_mut()
            .filter(|node| node.online && !hung.contains(&(node.host.clone(), node.port)))
        {
            let login = login.at(&node.host, node.port);
            scope.spawn(move || {
                // Of a member that does not answer nothing is shown.
                let _ = ask(node, &login);
            });
        }
    });
}

fn ask(node: &mut NodeView, login: &Login) -> Result<()> {
    let mut client = login.connect_within(SETTINGS_TIMEOUT)?;
    client.set_timeout(SETTINGS_TIMEOUT)?;
    if let Some(lag) = node.wal_source.and(node.lag) {
        let sql = "SELECT greatest(pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn(), 0)::bigint";
        node.replay_lag = Some(lag + client.query_one(sql, &[])?.get::<_, i64>(0));
    }

    node.sends =
        client.query(transfer::QUERY, &[])?.iter().filter_map(|row| Transfer::parse(row.get(0))).collect();
    node.replay_waits_for =
        client.query_one("SELECT nullif(current_setting('biha.replay_waits_for', true), '')", &[])?.get(0);
    node.replaced_bytes =
        client.query_one("SELECT current_setting('biha.replaced_data_bytes', true)::bigint", &[])?.get(0);
    node.waiting_settings =
        client.query_one("SELECT current_setting('biha.waiting_settings', true)", &[])?.get(0);
    if node.waiting_settings.as_ref().is_some_and(|settings| !settings.is_empty()) {
        // The value dates from the server's start, and the files may have changed since.
        node.waiting_settings = Some(Configuration::read(&mut client).still_held_back().join(", "));
    }
    if can_call(&mut client, "biha.kept_slots()")? {
        const SLOTS: &str = "SELECT name, ready, active, kept_bytes, budget_bytes, seconds_left FROM biha.kept_slots() ORDER BY name";
        let slot = |row: &tokio_postgres::Row| KeptSlot {
            name: row.get(0),
            ready: row.get(1),
            active: row.get(2),
            kept: row.get(3),
            budget: row.get(4),
            seconds_left: row.get(5),
        };
        node.kept_slots = Some(client.query(SLOTS, &[])?.iter().map(slot).collect());
    }
    Ok(())
}

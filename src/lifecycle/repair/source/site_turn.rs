//! Only one repair per site crosses the WAN link to the leader. The site's other nodes wait for it, and then take that node as their source.
//!
//! Their servers are down meanwhile, so they can talk only through the leader's: whoever has the site's advisory lock there has the turn.
//! The lock ends with its session, also if that node is lost. If anything here fails, the node continues with the leader as its source.

use std::io;
use std::time::{Duration, Instant};

use biha_core::{ClusterConfig, Mode, NodeId, Standing, Timeline, Use};

use super::follower::Follower;
use super::server::{Failure, Source, Value};
use crate::files::{paths, state_files};
use crate::lifecycle::messages::log;
use crate::lifecycle::repair::child_process::{ChildProcess, Tick};
use crate::lifecycle::repair::program_output::ProgramOutput;
use crate::lifecycle::restart::signals::{operator_stop_came, wait_for_stop};
use crate::members::{conninfo, rows};
use crate::pg::intercept::source_view;
use crate::pg::message_texts::server::STARTING;
use crate::settings::guc;

/// The first key of the lock: "biha" in ASCII. The second one is made of the site's name.
const LOCK: i32 = 0x6269_6861;
/// The shortest and the longest pause between two polls.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(5)];
/// How long it may take from the end of a neighbor's repair until its server answers, and from then until it streams.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a neighbor that replays WAL after its repair.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the leader has to say whose turn it is.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// This node's turn to be repaired. It ends when this is dropped.
#[derive(Default)]
pub struct Turn {
    /// A node of the same site that can be the source in the leader's place.
    pub neighbor: Option<Follower>,
    /// The psql whose session has the lock, and its input, which it waits for.
    lock: Option<(ChildProcess, io::PipeWriter)>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((psql, _)) = self.lock.take() {
            // An error means that it has ended already.
            let _ = psql.kill();
        }
    }
}

/// Can a neighbor be the source?
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fitness {
    Now,
    Soon,
    No,
}

/// Waits for this node's turn, or until an operator stops the server. `leader` is a connection string.
pub fn wait(leader: &str) -> Turn {
    let Ok(config) = state_files::files().load_config() else { return Turn::default() };
    let neighbors = neighbors(&config, guc::node_id())
        .into_iter()
        .filter_map(|id| Some(Follower { id, conninfo: conninfo::for_repair_by_member(&config, id).ok()? }));
    let neighbors: Vec<Follower> = neighbors.collect();
    if neighbors.is_empty() {
        return Turn::default();
    }
    wait_among(neighbors, &Source { conninfo: leader }, config.site_of(guc::node_id())).unwrap_or_default()
}

/// The other members with data at this node's site, unless the leader is there, too.
fn neighbors(config: &ClusterConfig, own: NodeId) -> Vec<NodeId> {
    let site = config.site_of(own);
    // The last leader has made this version of the configuration.
    if site.is_empty() || config.site_of(config.version.leader) == site {
        return Vec::new();
    }
    let nodes = config.members.iter().chain(&config.given_up);
    let there = nodes.filter(|(id, node)| **id != own && node.site == site && node.mode == Mode::Regular);
    there.map(|(id, _)| *id).collect()
}

fn wait_among(mut neighbors: Vec<Follower>, leader: &Source<'_>, site: &str) -> Option<Turn> {
    let timeline = leader.timeline()?;
    let mut turn = Turn::default();
    let begun = Instant::now();
    // Since when this node has the turn, and when a neighbor last seemed to be on its way.
    let (mut since, mut last_sign) = (begun, None);
    while !operator_stop_came() {
        if turn.lock.is_none() {
            try_lock(&mut turn, leader, site).ok()?;
            if turn.lock.is_none() && last_sign.is_none() {
                log(&format!("waiting for the repair of another node of site \"{site}\""), None);
            }
            since = Instant::now();
            last_sign = (turn.lock.is_none() || last_sign.is_some()).then_some(since);
        }
        for (at, neighbor) in neighbors.iter().enumerate() {
            match fitness(neighbor, timeline) {
                Fitness::Now => return Some(Turn { neighbor: Some(neighbors.swap_remove(at)), lock: None }),
                Fitness::Soon => last_sign = Some(Instant::now()),
                Fitness::No => {}
            }
        }
        let is_awaited = last_sign.is_some_and(|sign| sign.elapsed() < RESTART_TIMEOUT)
            && since.elapsed() < REPLAY_TIMEOUT;
        let waited = match turn.lock {
            Some(_) if !is_awaited => break,
            Some(_) => since.elapsed() / 4,
            None => begun.elapsed(),
        };
        wait_for_stop((waited / 10).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1]));
    }
    Some(turn)
}

/// Takes the site's lock, unless another member has it. Anybody could take an advisory lock, so no other user's is waited for.
fn try_lock(turn: &mut Turn, leader: &Source<'_>, site: &str) -> io::Result<()> {
    let site = site.replace(['\'', '\\'], "");
    let mut command = leader.psql_command(&[
        "SET idle_session_timeout = 0; SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 4",
        &rows::statement(&format!(
            "SELECT (pg_try_advisory_lock({LOCK}, hashtext('{site}')) OR EXISTS ( \
             SELECT FROM pg_locks JOIN pg_stat_activity USING (pid) \
             WHERE locktype = 'advisory' AND classid = {LOCK} AND usename IS DISTINCT FROM current_user)) AS value"
        )),
    ]);
    let (input, kept_open) = io::pipe()?;
    let output = ProgramOutput::logged_to(paths::RECLONE_LOG.as_ref())?;
    output.capture(command.args(["-f", "-"]).stdin(input))?;
    let mut psql = ChildProcess::start(command)?;
    let end = Instant::now() + QUERY_TIMEOUT;
    let mut has_turn = None;
    while has_turn.is_none()
        && Instant::now() < end
        && matches!(psql.tick()?, Tick::Running { stop: None, .. })
    {
        has_turn = answer(&output.text()?);
    }
    if has_turn == Some(true) {
        turn.lock = Some((psql, kept_open));
        return Ok(());
    }
    psql.kill()?;
    has_turn.map(drop).ok_or_else(|| io::Error::other("the leader gave no answer"))
}

/// Whether this node has the turn; `None` until the leader's answer is complete.
fn answer(output: &str) -> Option<bool> {
    rows::parse(output)?.pop().map(|Value { value }| value)
}

/// A neighbor that streams on the leader's timeline has been compared with the leader's history, and has nothing else. The
/// verification of its own repair is awaited, because that costs less than a second repair over the WAN link.
fn fitness(neighbor: &Follower, timeline: Timeline) -> Fitness {
    let source = Source { conninfo: &neighbor.conninfo };
    let asked = source.rows(&format!(
        "SELECT timeline_id = {timeline} AS value FROM pg_stat_wal_receiver, pg_control_checkpoint() \
         WHERE status = 'streaming' AND received_tli = {timeline} \
           AND NOT pg_is_wal_replay_paused() AND current_setting('recovery_min_apply_delay') = '0'"
    ));
    let is_starting = |text: &str| STARTING.iter().any(|words| text.contains(words));
    match asked.map(|mut rows| rows.pop().map(|Value { value }| value)) {
        Ok(Some(true)) => match source.standings().map(|standings| standings.own()) {
            Ok(standing) if standing.allows(Use::SupplyCopy) => Fitness::Now,
            Ok(Standing::Pending) => Fitness::Soon,
            Ok(_) | Err(_) => Fitness::No,
        },
        Ok(Some(false)) => {
            let name = format!("SET application_name = {}", source_view::WANTS_RESTARTPOINT);
            source.execute(&[&name, "SELECT"]).map_or(Fitness::No, |()| Fitness::Soon)
        }
        Err(Failure::Failed(why)) if is_starting(&why.text) => Fitness::Soon,
        Ok(None) | Err(_) => Fitness::No,
    }
}

//! Makes another node the leader, and waits until it accepts writes.

pub mod drain;
pub mod readiness;
mod site;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use biha_core::Requirement;
use tokio_postgres::error::SqlState;

use self::readiness::{ready_soonest, to_receive, to_replay};
use super::{doctor, plain_member};
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::{Advice, CommitsLost, refused};
use crate::sql::verification::known_difference;
use crate::sql::{
    Client, ClusterView, Configuration, Login, NodeView, SqlError, describe, find_leader, is_loss,
    read_cluster, read_view,
};
use crate::terminal::render;
use crate::{interrupt, report, ui};

/// Poll interval while waiting for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often to print what a switchover waits for.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// While waiting for the new leader, another member is asked if one does not answer within this time.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A leader that admits no session within this time is bypassed: another member forwards the request.
const LEADER_LOGIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Which node shall lead, and on which conditions.
#[derive(Debug, Default)]
pub struct Request {
    /// Without a node or a site, the follower that is ready soonest is chosen.
    pub to: Option<u32>,
    pub to_site: Option<String>,
    /// Why the operator accepts a loss; `None` if no loss is accepted.
    pub reason: Option<String>,
    /// A forced switchover to a site changes nothing if that site leads, and no other site is lost.
    pub if_needed: bool,
    /// A forced switchover to a site continues if the archive cannot be replayed to its end.
    pub accepts_archive_loss: bool,
    /// How long to wait for the new leader, in addition to twice the drain time.
    pub timeout: Duration,
    pub drain: drain::Options,
    pub dry_run: bool,
}

/// Requests the switchover, and waits for its end. If the cluster has no leader, the node that the operator
/// names is elected.
pub fn perform(connect: &Connect, request: &Request) -> Result<()> {
    request.drain.check()?;
    let login = connect::login(connect)?;
    let timeout = request.timeout;
    if let (Some(site), Some(reason)) = (&request.to_site, &request.reason) {
        if request.if_needed
            && let Some(leader) = site::leader_without_loss(&login, site)?
        {
            report::set("leader", leader);
            ui::say(&format!("node {leader} is the leader already, and no node is left to evict"));
            return Ok(());
        }
        return site::force(&login, site, reason, request);
    }
    let forwarder = member_beside_closed_leader(&login);
    let is_forwarded = forwarder.is_some();
    let found = match forwarder {
        Some(found) => Some(found),
        None => find_leader(&login).map_err(|e| connect::explain(connect, e))?,
    };
    let (mut client, view) = match found {
        Some(found) => found,
        None if request.to_site.is_some() => {
            return Err(refused("the cluster has no leader now").hint(format!(
                "To have a node elected, name it with --to. To list the nodes: {}",
                bihactl("status")
            )));
        }
        None => {
            let mut client = login.connect()?;
            let view = read_cluster(&mut client, &login)?;
            refuse_second_primary(&view, &login)?;
            (client, view)
        }
    };
    let target = match &request.to_site {
        Some(site) if site::is_without_votes(&view, site) => {
            if request.drain.is_given() {
                return Err(refused(format!(
                    "site \"{site}\" has no votes, and the switchover that moves them uses the default drain"
                ))
                .hint(
                    "Omit \
                     --drain and --on-drain-timeout.",
                ));
            }
            return site::give_votes(&login, &mut client, &view, site, timeout, request.dry_run);
        }
        Some(site) => site::target(&view, site)?,
        None if view.leader.is_none() && request.to.is_none() => Some(best_candidate(&mut client, &view)?),
        None => target(&view, request.to)?,
    };
    let Some(target) = target else {
        report::set("leader", view.leader);
        ui::say(&format!("node {} is the leader already", view.leader.unwrap_or_default()));
        return Ok(());
    };
    let from = match view.leader {
        Some(old) => format!("switching over from node {old} to"),
        None => "there is no leader: electing".to_owned(),
    };
    ui::say(&format!("{from} node {} ({}:{})", target.id, target.host, target.port));
    // This is only a warning: the leader itself refuses a target whose data is in doubt.
    if let Ok(Some(text)) = known_difference(&mut client) {
        ui::warn(&text, "Only a node without differences should lead.");
    }
    if request.dry_run {
        if let Some(leader) = view.leader().filter(|_| !is_forwarded) {
            warn_of_differences(&login, &mut client, leader, target);
            drain::show_open(&mut client).map_err(|e| refused(describe(&e)))?;
        }
        return show_requirements(&mut client, target.id);
    }
    let start = Instant::now();
    // A leader whose probe fails does not wait for replication slots, and no session on it could accept their loss.
    if let Some(reason) = request.reason.as_ref().filter(|_| !is_forwarded) {
        // Each node waits for itself: the leader for the slots, a candidate for the WAL.
        if view.leader.is_none() {
            client = login.at(&target.host, target.port).connect()?;
        }
        client.change("SELECT biha.accept_loss($1)", &[reason]).map_err(|e| refused(describe(&e)))?;
    }
    switch_over(&login, &mut client, &view, target, request.drain, request.drain.extend(timeout))?;
    let ms = start.elapsed().as_secs_f64() * 1000.0;
    report::set("leader", target.id);
    ui::result(&format!("node {} is the leader and accepts writes after {}", target.id, render::time(ms)));
    Ok(())
}

/// A session on a follower and its view of the cluster, if the leader sends heartbeats but accepts no connections.
fn member_beside_closed_leader(login: &Login) -> Option<(Client, ClusterView)> {
    let mut client = login.connect().ok()?;
    let (view, is_standby) = read_view(&mut client).ok()?;
    let leader = view.leader().filter(|leader| is_standby && leader.online)?;
    login.at(&leader.host, leader.port).connect_within(LEADER_LOGIN_TIMEOUT).err()?;
    // The leader may have been replaced meanwhile.
    let (now, _) = read_view(&mut client).ok().filter(|(now, _)| now.leader == view.leader)?;
    ui::say(&format!("node {} accepts no connections: another member forwards the request", leader.id));
    Some((client, now))
}

/// Refuses an election while a member accepts writes as plain PostgreSQL, because biha cannot stop that server.
fn refuse_second_primary(view: &ClusterView, login: &Login) -> Result<()> {
    let Some(NodeView { id, .. }) = plain_member::find(view, login) else { return Ok(()) };
    Err(refused(format!("node {id} accepts writes without biha"))
        .detail(format!(
            "With a new leader two servers would accept \
         writes, and those of node {id} would be lost."
        ))
        .hint(format!(
            "Run \"{}\" on the machine of \
         node {id}. To discard its writes instead, stop its server and repeat this command.",
            bihactl("on").elsewhere()
        )))
}

/// Warns of settings and rules for clients that the switchover would change. They do not prevent it.
fn warn_of_differences(login: &Login, client: &mut Client, leader: &NodeView, target: &NodeView) {
    let own = match login.at(&target.host, target.port).connect_within(LEADER_LOGIN_TIMEOUT) {
        Ok(mut client) => Configuration::read(&mut client),
        Err(error) => {
            return ui::note(&format!("the settings of node {} were not compared: {error:#}", target.id));
        }
    };
    for difference in doctor::differences(&own, &Configuration::read(client), leader.id) {
        ui::warn(&format!("node {}: {difference}", target.id), "");
    }
}

const UNLOGGED_ADVICE: &str = "To keep the rows of such a table, run ALTER TABLE ... SET LOGGED first.";

/// For the dry run of a command that changes the leader, if it does not show all requirements.
pub fn warn_of_unlogged_tables(client: &mut Client, view: &ClusterView) -> Result<()> {
    const QUERY: &str = "SELECT value FROM biha.set_leader($1, dry_run => true) WHERE requirement = $2";
    let Some(other) = view.nodes.iter().find(|node| Some(node.id) != view.leader) else { return Ok(()) };
    let name = Requirement::UNLOGGED_TABLES;
    if let Some(row) = client.query_opt(QUERY, &[&other.id, &name]).map_err(|e| refused(describe(&e)))? {
        ui::warn(&format!("{name}: {}", row.get::<_, String>(0)), UNLOGGED_ADVICE);
    }
    Ok(())
}

/// Shows what making this node the leader needs, and fails if something is missing.
fn show_requirements(client: &mut Client, id: i32) -> Result<()> {
    const QUERY: &str =
        "SELECT requirement, value, coalesce(fulfilled, true) FROM biha.set_leader($1, dry_run => true)";
    let rows = client.query(QUERY, &[&id]).map_err(|e| refused(describe(&e)))?;
    let mut all = true;
    for row in &rows {
        let (requirement, value, fulfilled): (String, String, bool) = (row.get(0), row.get(1), row.get(2));
        if requirement == Requirement::UNLOGGED_TABLES {
            ui::warn(&format!("{requirement}: {value}"), UNLOGGED_ADVICE);
            continue;
        }
        ui::result(&format!("{}  {requirement}: {value}", if fulfilled { "yes" } else { "no " }));
        all &= fulfilled;
    }
    if all { Ok(()) } else { Err(refused(format!("node {id} could not take over now"))) }
}

/// The node to make the leader, or `None` if it leads already. If the operator names none, it is the one that is ready soonest.
pub fn target(view: &ClusterView, to: Option<u32>) -> Result<Option<&NodeView>> {
    let Some(to) = to else {
        let best = ready_soonest(view, |_| true);
        return best.map(Some).ok_or_else(|| refused("there is no follower that could lead now"));
    };
    let id = i32::try_from(to)?;
    let node = view.node(id).ok_or_else(|| refused(format!("node {to} is not a member of the cluster")))?;
    if view.leader == Some(id) {
        return Ok(None);
    }
    // Without a leader, waiting nodes send no heartbeats. The server knows whether it is connected to the node.
    if !node.online && (view.leader.is_some() || node.connection.as_deref() != Some("ACTIVE")) {
        return Err(refused(format!("node {to} is not online")));
    }
    Ok(Some(node))
}

/// The node with the most WAL of those that could be elected, if there is no leader.
fn best_candidate<'a>(client: &mut Client, view: &'a ClusterView) -> Result<&'a NodeView> {
    // The function lists the best candidate first, also one that needs an operator's order.
    let sql = "SELECT id FROM biha.explain_failover()";
    let rows = client.query(sql, &[]).map_err(|e| refused(describe(&e)))?;
    let can_lead =
        |node: &&NodeView| node.online && !node.is_referee() && node.can_be_leader && node.can_vote;
    let best = rows.iter().filter_map(|row| view.node(row.get(0))).find(can_lead);
    best.ok_or_else(|| {
        refused("no node that answers can lead").hint(format!("To list the nodes: {}", bihactl("status")))
    })
}

/// Makes the target the leader, and waits until it accepts writes. If that takes longer than `timeout`, or a signal comes,
/// the switchover is called off first.
pub fn switch_over(
    login: &Login,
    client: &mut Client,
    before: &ClusterView,
    target: &NodeView,
    drain: drain::Options,
    timeout: Duration,
) -> Result<()> {
    let start = Instant::now();
    // The server calls the switchover off when the statement is cancelled.
    client.set_timeout(timeout.max(Duration::from_millis(1))).map_err(|e| refused(describe(&e)))?;
    let done = AtomicBool::new(false);
    let answer = thread::scope(|scope| {
        scope.spawn(|| tell_progress(login, before, target, &done));
        let answer = drain.request(client, target.id, timeout);
        done.store(true, Ordering::Relaxed);
        answer
    });
    let late = || format!("node {} did not take over within {} s", target.id, timeout.as_secs());
    let unfinished = match answer {
        Ok(()) => wait(login, before, target, start, timeout)?,
        // The old leader restarts as a follower, so the connection may end before the answer comes.
        Err(e) if is_loss(&e) => wait(login, before, target, start, timeout)?,
        Err(e) if e.code() == Some(&SqlState::QUERY_CANCELED) => Some(Unfinished::Late(late())),
        Err(SqlError::Interrupted) => Some(Unfinished::Interrupted),
        Err(e) => return Err(refused(describe(&e))),
    };
    let Some(unfinished) = unfinished else { return Ok(()) };
    let outcome = match before.leader {
        Some(old) if stays_leader(login, old).unwrap_or(false) => {
            format!("the switchover was canceled, and node {old} is still the leader")
        }
        _ => "the switchover may still happen".to_owned(),
    };
    Err(match unfinished {
        Unfinished::Interrupted => anyhow!("interrupted: {outcome}"),
        Unfinished::Late(why) => refused(outcome.to_string()).detail(why.to_string()).hint(format!(
            "--dry-run shows what node {} lacks, and --timeout gives \
             it more time.",
            target.id
        )),
    })
}

/// Why a switchover is not waited for any longer.
enum Unfinished {
    /// The timeout has expired. The text describes the current state.
    Late(String),
    Interrupted,
}

/// Has the old leader stay the leader, so that the switchover does not happen after bihactl has ended. Tells whether that
/// is certain.
fn stays_leader(login: &Login, old: i32) -> Result<bool> {
    interrupt::ignore();
    let Some((mut client, view)) = find_leader(login)? else { return Ok(false) };
    if view.leader != Some(old) {
        return Ok(false);
    }
    client.execute("SELECT biha.set_leader($1)", &[&old])?;
    // This changes nothing, and is refused if the switchover could not be canceled.
    client.execute("SELECT biha.set_can_vote($1, true)", &[&old])?;
    Ok(true)
}

/// Periodically prints what the switchover waits for.
fn tell_progress(login: &Login, before: &ClusterView, target: &NodeView, done: &AtomicBool) {
    let Some(old) = before.leader() else { return };
    let (mut next, mut told) = (Instant::now() + REPORT_INTERVAL, String::new());
    while !done.load(Ordering::Relaxed) {
        thread::sleep(POLL_INTERVAL);
        if Instant::now() < next {
            continue;
        }
        next = Instant::now() + REPORT_INTERVAL;
        let Ok(mut client) = login.at(&old.host, old.port).connect_within(REPORT_INTERVAL) else { continue };
        let Ok((view, _)) = read_view(&mut client) else { continue };
        let left = view.node(target.id).and_then(to_replay);
        let lag = view.node(target.id).and_then(to_receive);
        if !view.writable() || done.load(Ordering::Relaxed) {
            continue;
        }
        let now = match (lag, left) {
            (Some(bytes), _) => format!(
                "node {} has {} of WAL to receive; node {} accepts writes meanwhile",
                target.id,
                render::bytes(bytes),
                old.id
            ),
            (None, Some(bytes)) => format!(
                "node {} has {} MB of WAL to replay; node {} accepts writes meanwhile",
                target.id,
                bytes / (1024 * 1024),
                old.id
            ),
            (None, None) => format!(
                "node {} is running a checkpoint, or waiting for prewarming, for copies of replication slots or for open transactions",
                old.id
            ),
        };
        if now != told {
            ui::say(&now);
            told = now;
        }
    }
}

/// Waits until the target leads and accepts writes. `None` if it does.
fn wait(
    login: &Login,
    before: &ClusterView,
    target: &NodeView,
    start: Instant,
    timeout: Duration,
) -> Result<Option<Unfinished>> {
    // The target is asked first, then the hosts of the login, and then the other members.
    let mut hosts = vec![(target.host.clone(), target.port)];
    hosts.extend(login.hosts.iter().cloned());
    let others = before.nodes.iter().filter(|node| node.id != target.id && !node.is_referee());
    hosts.extend(others.map(|node| (node.host.clone(), node.port)));
    let mut login = Login { hosts, ..login.clone() };
    let mut client: Option<Client> = None;
    let mut last = before.clone();
    while start.elapsed() < timeout {
        if client.as_ref().is_none_or(Client::is_closed) {
            client = login.connect_within(POLL_TIMEOUT).ok().map(|client| client.give_up_after(POLL_TIMEOUT));
        }
        // Only the leader knows what WAL it lacks, but a leader that accepts no writes yet may hang.
        let read = |client: &mut Client| match read_view(client)? {
            (view, true) if view.writable() => read_cluster(client, &login),
            (view, _) => Ok(view),
        };
        match client.as_mut().map(read) {
            Some(Ok(view)) => {
                if let Some(wal) = view.missing_wal.as_ref().filter(|wal| wal.is_discarded())
                    && view.writable()
                    && (view.term > before.term || before.leader.is_none())
                {
                    let id = view.leader.unwrap_or_default();
                    return Err(
                        CommitsLost(format!("node {id} leads, but {}", render::missing_wal(wal))).into()
                    );
                }
                if view.writable() && view.leader == Some(target.id) {
                    return Ok(None);
                }
                if view.writable() && view.term > before.term {
                    let id = view.leader.unwrap_or_default();
                    return Err(refused(format!(
                        "node {id} became the leader instead of node {}",
                        target.id
                    )));
                }
                last = view;
            }
            Some(Err(_)) => {
                client = None;
                login.hosts.rotate_left(1);
            }
            None => {}
        }
        if interrupt::pause(POLL_INTERVAL).is_err() {
            return Ok(Some(Unfinished::Interrupted));
        }
    }
    Ok(Some(Unfinished::Late(format!(
        "node {} did not take over within {} s; the cluster is now:\n{}",
        target.id,
        timeout.as_secs(),
        render::table(&last)
    ))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::exit_status;
    use crate::terminal::render::tests::node;

    fn view() -> ClusterView {
        let mut nodes =
            vec![node(1, "LEADER_RW"), node(2, "FOLLOWER"), node(3, "FOLLOWER"), node(4, "FOLLOWER")];
        nodes[1].lag = Some(500);
        nodes[2].lag = Some(10);
        nodes[3].lag = None;
        ClusterView { leader: Some(1), nodes, ..ClusterView::default() }
    }

    #[test]
    fn the_best_follower_is_taken() {
        let mut view = view();
        let id = |view: &ClusterView| target(view, None).expect("found").expect("not leader").id;
        assert_eq!(id(&view), 3);
        // A query holds up its replay: writers would wait for it.
        view.nodes[2].replay_lag = Some(600_000_000);
        assert_eq!(id(&view), 2);
        view.nodes[2].replay_lag = Some(100);
        (view.nodes[0].site, view.nodes[1].site) = ("north".to_owned(), "north".to_owned());
        assert_eq!(id(&view), 2, "it is at the leader's site");
        view.nodes[1].site = "south".to_owned();
        assert_eq!(id(&view), 3);
        view.nodes[2].can_vote = false;
        assert_eq!(id(&view), 2);
        (view.nodes[2].can_vote, view.nodes[2].online) = (true, false);
        assert_eq!(id(&view), 2);
        view.nodes[1].can_be_leader = false;
        assert_eq!(id(&view), 4);
        view.nodes[3].joining = true;
        assert_eq!(exit_status(&target(&view, None).expect_err("nobody")), 1);
    }

    #[test]
    fn a_wish_is_checked() {
        let mut view = view();
        assert_eq!(target(&view, Some(4)).expect("found").expect("not leader").id, 4);
        assert!(target(&view, Some(1)).expect("is leader").is_none());
        assert!(target(&view, Some(9)).is_err());
        view.nodes[3].online = false;
        assert!(target(&view, Some(4)).is_err());
    }
}

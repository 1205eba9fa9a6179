//! `bihactl switchover --to-site`: which node of a site shall lead, and how a site continues when the others are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Error, Result};
use tokio_postgres::error::{Severity, SqlState};

use super::Request;
use super::readiness::ready_soonest;
use crate::hint::{Placeholder, bihactl};
use crate::outcome::{Advice, diagnostic, failed, refused};
use crate::sql::{
    Client, ClusterView, Login, NodeView, SqlError, describe, read_cluster, read_view, server_error,
};
use crate::terminal::render;
use crate::{interrupt, report, ui};

/// Poll interval while waiting for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The code with which a forced quorum reports that it cannot replay the whole archive.
const ARCHIVE_LOSS: SqlState = SqlState::IO_ERROR;

/// The node of this site to make the leader, or `None` if one of them leads already.
pub fn target<'a>(view: &'a ClusterView, site: &str) -> Result<Option<&'a NodeView>> {
    let nodes = members(view, site)?;
    if view.leader().is_some_and(|leader| leader.site == site) {
        return Ok(None);
    }
    if let Some(node) = ready_soonest(view, |node| node.site == site) {
        return Ok(Some(node));
    }
    let kept = nodes.iter().filter(|node| !node.is_referee() && !node.can_be_leader);
    let commands: Vec<String> =
        kept.map(|node| format!("SELECT biha.set_can_be_leader({}, true)", node.id)).collect();
    let hint = match commands.is_empty() {
        true => format!("To list its nodes: {}", bihactl("status")),
        false => format!("To let its nodes lead: {}", commands.join("; ")),
    };
    Err(refused(format!("no node at site \"{site}\" could lead now")).hint(hint.to_string()))
}

/// Must the votes come to this site before one of its nodes can lead?
pub fn is_without_votes(view: &ClusterView, site: &str) -> bool {
    let voting_site = &view.voting_site;
    let votes = |node: &NodeView| node.site == site && !node.is_referee() && node.can_vote;
    let is_there = view.nodes.iter().any(|node| node.site == site);
    is_there && (!voting_site.is_empty() && voting_site != site || !view.nodes.iter().any(votes))
}

/// The nodes at other sites that still vote.
fn votes_elsewhere(view: &ClusterView, site: &str) -> Vec<i32> {
    let is_left = |node: &&NodeView| !node.site.is_empty() && node.site != site && node.can_vote;
    view.nodes.iter().filter(is_left).map(|node| node.id).collect()
}

fn numbers(ids: &[i32]) -> String {
    ids.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}

/// Has the cluster move the votes and the leadership to this site, and waits until they are there.
pub fn give_votes(
    login: &Login,
    client: &mut Client,
    before: &ClusterView,
    site: &str,
    timeout: Duration,
    dry_run: bool,
) -> Result<()> {
    let new: Vec<i32> = members(before, site)?.iter().map(|node| node.id).collect();
    let old = votes_elsewhere(before, site);
    ui::say(&format!(
        "site \"{site}\" gets the votes and the leadership: node {} instead of node {}",
        numbers(&new),
        numbers(&old)
    ));
    if dry_run {
        return super::warn_of_unlogged_tables(client, before);
    }
    let start = Instant::now();
    client.change("SELECT biha.set_voting_site($1)", &[&site]).map_err(|e| refused(describe(&e)))?;
    let hosts =
        before.nodes.iter().filter(|node| !node.is_referee()).map(|node| (node.host.clone(), node.port));
    let login = Login { hosts: hosts.chain(login.hosts.iter().cloned()).collect(), ..login.clone() };
    let mut last = before.clone();
    while start.elapsed() < timeout {
        if let Ok(view) = login.connect().and_then(|mut client| read_cluster(&mut client, &login)) {
            last = view;
        }
        if leads(&last, site) && votes_elsewhere(&last, site).is_empty() {
            break;
        }
        if let Err(signal) = interrupt::pause(POLL_INTERVAL) {
            ui::say(&format!(
                "the cluster continues the switchover. To revert it, with the other site's name: {}",
                bihactl("switchover --to-site").arg(Placeholder::Name)
            ));
            return Err(signal);
        }
    }
    let left = votes_elsewhere(&last, site);
    if !leads(&last, site) {
        return Err(refused(format!("no node at site \"{site}\" leads after {} s", timeout.as_secs())).hint(
            "The cluster keeps trying, and \
             biha.history() shows what it is waiting for. To revert the switchover, name the other \
             site.",
        ));
    }
    let (ms, leader) = (start.elapsed().as_secs_f64() * 1000.0, last.leader.unwrap_or_default());
    report::set("leader", leader);
    ui::result(&format!("node {leader} is the leader and accepts writes after {}", render::time(ms)));
    if !left.is_empty() {
        ui::say(&format!("node {} votes until enough nodes at site \"{site}\" are online", numbers(&left)));
    }
    Ok(())
}

/// Does a node of this site lead and accept writes?
fn leads(view: &ClusterView, site: &str) -> bool {
    view.writable() && view.leader().is_some_and(|leader| leader.site == site)
}

/// The nodes at this site; there is at least one.
fn members<'a>(view: &'a ClusterView, site: &str) -> Result<Vec<&'a NodeView>> {
    let nodes: Vec<&NodeView> = view.nodes.iter().filter(|node| node.site == site).collect();
    if !nodes.is_empty() {
        return Ok(nodes);
    }
    let mut sites: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for node in view.nodes.iter().filter(|node| !node.site.is_empty()) {
        sites.entry(&node.site).or_default().push(node.id);
    }
    let hint = match sites.is_empty() {
        true => "No node has a site. Set biha.site on each node.".to_owned(),
        false => format!("The sites are {}.", sites.keys().copied().collect::<Vec<_>>().join(", ")),
    };
    Err(refused(format!("no node is at site \"{site}\"")).hint(hint.to_string()))
}

/// Which nodes remain, and which are evicted.
#[derive(Debug, PartialEq, Eq)]
struct Division {
    stay: Vec<i32>,
    lost: Vec<i32>,
}

/// Divides the members, as one of them sees them. Referees elsewhere that answer remain, too. But where another site has data and
/// answers, it is not lost.
fn divide(view: &ClusterView, site: &str) -> Result<Division> {
    members(view, site)?;
    let (stay, lost): (Vec<&NodeView>, Vec<&NodeView>) = view.nodes.iter().partition(|node| node.online);
    if let Some(node) = stay.iter().find(|node| !node.is_referee() && node.site != site) {
        let place =
            if node.site.is_empty() { "no site".to_owned() } else { format!("site \"{}\"", node.site) };
        return Err(refused(format!(
            "the other nodes are not lost: node {}, which has {place}, answers",
            node.id
        ))
        .hint(
            "Without --force \
             the leader switches over, and nothing is lost. To evict nodes that answer, stop them \
             first.",
        ));
    }
    if lost.is_empty() {
        return Err(refused("no node is lost: all nodes answer"));
    }
    let ids = |nodes: Vec<&NodeView>| nodes.iter().map(|node| node.id).collect();
    Ok(Division { stay: ids(stay), lost: ids(lost) })
}

/// The leader, if it is at this site and accepts writes, and no member elsewhere is lost.
pub fn leader_without_loss(login: &Login, site: &str) -> Result<Option<i32>> {
    let (view, _) = read_view(&mut login.connect()?)?;
    let is_lost = |node: &NodeView| node.site != site && !node.online;
    let has_returned = |node: &NodeView| node.site != site && node.online && !node.is_referee();
    let is_done = !view.nodes.iter().any(is_lost) || view.nodes.iter().any(has_returned);
    Ok(view.leader.filter(|_| is_done && leads(&view, site)))
}

/// Makes a site continue without the others, and waits until one of its nodes accepts writes.
pub fn force(login: &Login, site: &str, reason: &str, request: &Request) -> Result<()> {
    let Request { timeout, dry_run, accepts_archive_loss, .. } = *request;
    let mut client = login.connect()?;
    let (view, _) = read_view(&mut client)?;
    let own: i32 = client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0);
    let Division { stay, lost } = divide(&view, site)?;
    // The node that gets the call replays the archive, so it must be able to lead.
    let rank = |node: &&NodeView| (!node.is_referee(), node.can_be_leader && node.can_vote, node.id == own);
    if let Some(best) = view
        .nodes
        .iter()
        .filter(|node| stay.contains(&node.id))
        .max_by_key(rank)
        .filter(|best| best.id != own)
    {
        client = login.at(&best.host, best.port).connect()?;
    }
    ui::say(&format!("node {} continues without node {}", numbers(&stay), numbers(&lost)));
    ui::say(&match missing(&mut client, &stay, &lost)? {
        _ if view.sync_sites_now > 0
            && !view.sync_sites_behind
            && loses_one_site(&view, &lost)
            && !may_relax(&mut client)? =>
        {
            "lost: no acknowledged commit, because each commit waited for a copy at another site, \
             unless its session had synchronous_commit off, or sync_sites was lowered after the last \
             contact with the lost nodes"
                .to_owned()
        }
        Some(bytes) if bytes > 0 => format!(
            "lost for certain: {} of WAL that the lost nodes had at the last contact, and what they \
             have written since",
            render::bytes(bytes)
        ),
        _ => "lost: what the lost nodes have written since the last contact, if it did not wait for a copy \
             here"
            .to_owned(),
    });
    ui::say("make sure that the lost nodes are down or isolated, or both sides accept writes");
    // Only the operator knows how long the archive may take.
    client.remove_timeouts()?;
    if dry_run {
        return describe_archive(&mut client, accepts_archive_loss);
    }
    client.on_notice(|notice| {
        if notice.parsed_severity() == Some(Severity::Notice) {
            ui::say(notice.message());
        } else if *notice.code() == ARCHIVE_LOSS {
            ui::warn(notice.message(), "");
        }
    })?;
    if accepts_archive_loss {
        client.batch_execute("SET biha.accept_archive_loss = on")?;
    }
    client.change("SELECT biha.force_quorum($1, $2)", &[&stay, &reason]).map_err(|error| refusal(&error))?;
    let start = Instant::now();
    let hosts = view.nodes.iter().filter(|node| stay.contains(&node.id) && !node.is_referee());
    let hosts = hosts.map(|node| (node.host.clone(), node.port)).chain(login.hosts.iter().cloned());
    let login = Login { hosts: hosts.collect(), ..login.clone() };
    while start.elapsed() < timeout {
        let now = login.connect().and_then(|mut client| Ok(read_view(&mut client)?.0));
        if let Ok(view) = now
            && view.writable()
            && let Some(leader) = view.leader
        {
            let ms = start.elapsed().as_secs_f64() * 1000.0;
            report::set("leader", leader);
            ui::result(&format!("node {leader} is the leader and accepts writes after {}", render::time(ms)));
            if let Some(wal) = view.missing_wal.as_ref().filter(|wal| wal.is_discarded()) {
                ui::warn(&render::missing_wal(wal), "");
            }
            if let Some((durability, advice)) =
                view.durability.as_ref().and_then(|d| Some((d, render::durability_advice(d)?)))
            {
                ui::warn(&durability.verdict, &advice);
            }
            let (automatic, manual): (Vec<i32>, Vec<i32>) =
                lost.iter().partition(|id| view.evicted.contains(id));
            if !automatic.is_empty() {
                ui::say(&format!("when node {} is back, it follows automatically", numbers(&automatic)));
                ui::say("timeline numbers were skipped, so take a new base backup now");
            }
            if !manual.is_empty() {
                ui::say(&format!(
                    "when node {} is back, run \"{}\" on its machine",
                    numbers(&manual),
                    bihactl("rejoin").elsewhere()
                ));
            }
            return Ok(());
        }
        interrupt::check()?;
        thread::sleep(POLL_INTERVAL);
    }
    Err(failed(format!("no node accepts writes after {} s", timeout.as_secs())).hint(format!(
        "The other nodes have been evicted. To see \
         why none of the remaining nodes leads: {}",
        bihactl("status")
    )))
}

fn describe_archive(client: &mut Client, accepts_loss: bool) -> Result<()> {
    match client.query_one("SELECT biha.check_restore_command()", &[]) {
        Ok(row) => ui::say(row.get(0)),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_FUNCTION) => {
            ui::warn(
                "the archive is not checked, because the extension in biha_db has an earlier version",
                "",
            );
        }
        Err(error) if accepts_loss && is_archive_loss(&error) => {
            ui::warn(&diagnostic(&server_error(&error)).message, "")
        }
        Err(error) => return Err(refusal(&error)),
    }
    Ok(())
}

fn is_archive_loss(error: &SqlError) -> bool {
    error.code() == Some(&ARCHIVE_LOSS)
}

/// The server's hint about the archive names a setting, for which this command has an option.
fn refusal(error: &SqlError) -> Error {
    if !is_archive_loss(error) {
        return refused(describe(error));
    }
    refused(diagnostic(&server_error(error)).message)
        .hint("Correct the cause, and repeat the command. To continue without those commits, add --accept-archive-loss.")
}

/// Are all lost nodes that had WAL at one site?
fn loses_one_site(view: &ClusterView, lost: &[i32]) -> bool {
    let lost = view.nodes.iter().filter(|node| lost.contains(&node.id) && node.receives_wal());
    lost.map(|node| &node.site).collect::<BTreeSet<_>>().len() == 1
}

/// Is relaxed mode on? Then the lost leader may have continued without this site.
fn may_relax(client: &mut Client) -> Result<bool> {
    Ok(client.query_one("SELECT current_setting('biha.sync_standbys_min')::int >= 0", &[])?.get(0))
}

/// How many bytes of WAL the lost nodes had at the last contact that none of the others has; `None` if that is not known.
fn missing(client: &mut Client, stay: &[i32], lost: &[i32]) -> Result<Option<i64>> {
    const QUERY: &str = "\
SELECT (max(flush_lsn::pg_lsn) FILTER (WHERE id = ANY ($2)) - max(flush_lsn::pg_lsn) FILTER (WHERE id = ANY ($1)))::bigint
FROM biha.monitoring()";
    Ok(client.query_one(QUERY, &[&stay, &lost]).map_err(|e| refused(describe(&e)))?.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    /// Node 1 leads at north, where node 2 is, too. Nodes 3 and 4 are at south, and node 5 is a referee.
    fn view() -> ClusterView {
        let mut nodes = vec![node(1, "LEADER_RW")];
        nodes.extend((2..=5).map(|id| node(id, "FOLLOWER")));
        for (node, site) in nodes.iter_mut().zip(["north", "north", "south", "south"]) {
            node.site = site.to_owned();
        }
        nodes[4].mode = "referee".to_owned();
        ClusterView { leader: Some(1), nodes, ..ClusterView::default() }
    }

    fn refusal<T: std::fmt::Debug>(result: Result<T>) -> String {
        result.expect_err("it was accepted").to_string()
    }

    #[test]
    fn a_node_of_the_site_is_chosen() {
        let mut view = view();
        (view.nodes[1].lag, view.nodes[2].lag, view.nodes[3].lag) = (Some(0), Some(500), Some(10));
        assert_eq!(target(&view, "south").expect("found").map(|node| node.id), Some(4));
        assert!(target(&view, "north").expect("it leads").is_none());
        assert!(refusal(target(&view, "east")).ends_with("The sites are north, south."));
        view.nodes[2..4].iter_mut().for_each(|node| node.can_be_leader = false);
        let why = refusal(target(&view, "south"));
        assert!(
            why.contains("SELECT biha.set_can_be_leader(3, true); SELECT biha.set_can_be_leader(4, true)"),
            "{why}"
        );
        view.nodes.iter_mut().for_each(|node| node.site.clear());
        assert!(refusal(target(&view, "south")).contains("No node has a site"));
    }

    #[test]
    fn a_site_needs_votes_to_lead() {
        let mut view = view();
        assert!(!is_without_votes(&view, "south"));
        view.nodes[2].can_vote = false;
        assert!(!is_without_votes(&view, "south"));
        view.nodes[3].can_vote = false;
        assert!(is_without_votes(&view, "south") && !is_without_votes(&view, "east"));
        assert_eq!(votes_elsewhere(&view, "south"), [1, 2]);
        view.voting_site = "south".to_owned();
        assert!(is_without_votes(&view, "north"), "the cluster would go back to south by itself");
    }

    #[test]
    fn only_a_site_that_is_silent_is_evicted() {
        let mut view = view();
        view.nodes[0].online = false;
        assert!(refusal(divide(&view, "south")).contains("node 2, which has site \"north\", answers"));
        view.nodes[1].online = false;
        let divided = divide(&view, "south").expect("it is lost");
        assert_eq!(divided, Division { stay: vec![3, 4, 5], lost: vec![1, 2] });
    }
}

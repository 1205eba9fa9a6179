//! Whether the members reach each other, follow, and could take over.

use std::collections::BTreeMap;

use biha_core::NodeState;

use super::{Answers, Judged, Silence, Subject, numbers, own_state};
use crate::render;
use crate::sql::{
    Answer, CLOSED_STANDBY, ClusterView, Loss, MEMBER_USER, NodeView, Refusal, Settings, Trouble,
};

/// A follower that lacks more of the leader's WAL on its disk lacks many commits. A new node counts as a full member below
/// this limit, too.
const MAX_LAG: i64 = 16 << 20;
/// With more WAL to be replayed a failover takes seconds longer. The alert BihaReplicaBehind has the same limit.
const MAX_REPLAY_LAG: i64 = 256 << 20;

const NO_STATISTICS: &str = "this user may not read pg_stat_replication. Grant biha_monitoring to the user";
const LOGIN_ADVICE: &str = "The lines of pg_hba.biha.conf belong at the top of its pg_hba.conf, and pg_biha/pgpass must be the same on all \
                            nodes. After a change, as superuser there: SELECT pg_reload_conf()";

pub(super) fn leader(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::default();
    match (cluster.leader().ok(), cluster.plain_primary()) {
        (Some((leader, _)), None) => judged.seen = format!("node {} accepts writes", leader.id),
        (Some((leader, _)), Some(plain)) => judged.fail(
            format!("two servers accept writes: node {}, the leader, and node {} without biha", leader.id, plain.id),
            format!(
                "Disconnect the clients of node {}, and save what was written there: it is lost when that node follows the leader again. \
                 See docs/leaving.md.",
                plain.id
            ),
        ),
        (None, Some(plain)) => {
            judged.fail(format!("node {} accepts writes without biha", plain.id), render::way_back(plain.id));
        }
        (None, None) => {
            let service_mode = if cluster.view.service_mode { ", and service mode is on" } else { "" };
            judged.fail(
                format!("no node that answers accepts writes{service_mode}"),
                advice_without_leader(&cluster.view, &cluster.options),
            );
        }
    }
    Ok(judged)
}

/// Steps that can lose commits are mentioned only where nothing else can help, and with their precondition.
fn advice_without_leader(view: &ClusterView, options: &str) -> String {
    let offline: Vec<i32> = view.nodes.iter().filter(|node| !node.online).map(|node| node.id).collect();
    if let Some(leader) = view.leader().filter(|_| view.writable()) {
        return format!(
            "Node {} still leads according to its heartbeats, but could not be queried from this machine. Check its server and its \
             port {} first.",
            leader.id, leader.port
        );
    }
    if let Some(wal) = view.missing_wal.as_ref().filter(|wal| !wal.is_discarded()) {
        return format!("Applications can only read: {}", render::missing_wal(wal));
    }
    if offline.is_empty() {
        return match view.service_mode {
            true => format!("No leader is elected automatically. Choose one: bihactl switchover{options} --to N"),
            false => "All nodes are online. If no leader is elected within seconds, see the findings for each node.".to_owned(),
        };
    }
    let start = format!(
        "Applications can only read. Start {}, or restore the network connection. If \"bihactl off\" was run there, run \"bihactl on\".",
        numbers(&offline, "and")
    );
    let voters = view.nodes.iter().filter(|node| node.online && node.can_vote).count();
    if usize::try_from(view.nquorum).is_ok_and(|nquorum| voters < nquorum) {
        format!("{start} For machines that are destroyed, see docs/disaster-recovery.md.")
    } else if view.service_mode {
        format!(
            "{start} Only if you have verified that the last leader's server is down and will stay down: bihactl switchover{options} --to N"
        )
    } else {
        start
    }
}

pub(super) fn writes(cluster: &Answers) -> Answer<Judged> {
    let (leader, facts) = cluster.leader()?;
    let service = facts.service.as_ref()?;
    let mut judged = Judged::seen("clients can write, and commits complete");
    for obstacle in service.obstacles(facts.view.as_ref()?) {
        judged.fail(obstacle.text, obstacle.advice);
    }
    match service.receives(leader.id) {
        None if judged.problems.is_empty() => Err(NO_STATISTICS.to_owned()),
        _ => Ok(judged),
    }
}

pub(super) fn encryption(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::seen("required");
    if !cluster.view.requires_encryption {
        judged.warn(
            "replication and copies do not require encryption",
            format!(
                "Others on the network may read or intercept the data, and the cluster's secrets in a copy. To require it: bihactl \
                 encryption on{}",
                cluster.options
            ),
        );
    }
    Ok(judged)
}

pub(super) fn service_mode(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::seen("off");
    if cluster.view.service_mode {
        let advice = match cluster.leader() {
            Ok(_) => format!(
                "If the leader fails, no other node takes over. When your work is done: bihactl service-mode off{}",
                cluster.options
            ),
            Err(_) => "Leave it on until the cluster has a leader again: the last leader may accept writes without biha.".to_owned(),
        };
        judged.warn("service mode is on", advice);
    }
    Ok(judged)
}

pub(super) fn rotation(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::seen("none in progress");
    if let Some(rotation) = &cluster.view.rotation {
        judged
            .warn(rotation.to_string(), format!("The old secrets may still be valid. {}", rotation.advice()));
    }
    Ok(judged)
}

pub(super) fn loss_of_a_node(cluster: &Answers) -> Answer<Judged> {
    let (_, facts) = cluster.leader()?;
    Ok(judge_losses(facts.losses.as_ref()?, facts.view.as_ref()?, &cluster.options))
}

fn judge_losses(losses: &[Loss], view: &ClusterView, options: &str) -> Judged {
    let mut judged = Judged::seen("writes continue if any single node fails");
    let mut ends: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for loss in losses.iter().filter(|loss| !loss.takes_writes) {
        ends.entry(&loss.result).or_default().push(loss.id);
    }
    let away: Vec<i32> = view.nodes.iter().filter(|node| !node.online).map(|node| node.id).collect();
    let advice = if view.service_mode && away.is_empty() {
        format!("This is expected while service mode is on. To end it: bihactl service-mode off{options}")
    } else if !away.is_empty() {
        format!("Bring {} back before another node fails.", numbers(&away, "and"))
    } else if view.nodes.len() == 1 {
        "A single node survives no failure: add two more with \"bihactl add\".".to_owned()
    } else if view.nodes.len() == 2 {
        "With two nodes, writes stop if either fails. Add a referee, which votes but holds no data, on \
         another machine: bihactl add --mode referee"
            .to_owned()
    } else {
        format!(
            "Check which of nquorum, minnodes, sync_standbys, sync_sites, voting_site and \
             can_be_leader is too strict: bihactl cluster show-config{options}"
        )
    };
    // One or two nodes were chosen like that, and so was service mode. It is no error, or a timer would report one every
    // night.
    let is_chosen = away.is_empty() && (view.nodes.len() < 3 || view.service_mode);
    for (result, ids) in ends {
        let value = format!("without {} {result}", numbers(&ids, "or"));
        if is_chosen { judged.warn(value, advice.clone()) } else { judged.fail(value, advice.clone()) }
    }
    judged
}

pub(super) fn synchronous_commits(cluster: &Answers) -> Answer<Judged> {
    let (_, facts) = cluster.leader()?;
    Ok(judge_standbys(facts.view.as_ref()?))
}

fn judge_standbys(view: &ClusterView) -> Judged {
    let mut judged = match view.sync_standbys {
        0 => Judged::seen("commits wait for no standby, as sync_standbys is 0"),
        count => {
            Judged::seen(format!("commits wait for as many standbys as sync_standbys requires: {count}"))
        }
    };
    if let Some(durability) = view.chosen_durability() {
        judged = Judged::seen(&durability.verdict);
        if let Some(advice) = render::durability_advice(durability) {
            judged.warn(&durability.verdict, &advice);
        }
    }
    if let Some(max_loss) = &view.max_loss {
        judged = Judged::seen(&view.lossless_why);
        if !max_loss.in_force && view.relaxed().is_none() {
            judged
                .warn(&view.lossless_why, "Add or start followers with a vote, and keep nquorum a majority.");
        }
    }
    if let Some(relaxed) = view.relaxed() {
        let advice = match view.sync_standbys_now {
            Some(0) => {
                "Only the leader has the latest commits, so no node can take over. Bring its standby \
                 back; commits wait for the standby again as soon as it has caught up."
            }
            _ => {
                "The cluster tolerates fewer failures meanwhile. Bring the missing standbys back; \
                 commits wait for them again as soon as they have caught up."
            }
        };
        judged.warn(relaxed, advice);
    }
    if let Some(awaited) = view.awaited_sites().filter(|_| view.sync_sites_now < view.sync_sites) {
        judged.warn(
            awaited,
            "Bring the missing site back; commits wait for it again as soon as it has caught up.",
        );
    }
    judged
}

pub(super) fn sites(cluster: &Answers) -> Answer<Judged> {
    Ok(judge_sites(&cluster.view))
}

fn judge_sites(view: &ClusterView) -> Judged {
    let data_nodes = view.nodes.iter().filter(|node| !node.is_referee());
    let (without, with): (Vec<&NodeView>, Vec<&NodeView>) = data_nodes.partition(|node| node.site.is_empty());
    if with.is_empty() {
        return Judged::seen("no node has a site");
    }
    let mut judged = Judged::seen("each node has a site");
    if !without.is_empty() {
        let ids: Vec<i32> = without.iter().map(|node| node.id).collect();
        judged.warn(
            format!("other nodes have a site, but not {}", numbers(&ids, "or")),
            "When a leader fails, the nodes at its site are preferred in the election. Set the site on \
             each node that has none: ALTER SYSTEM SET biha.site = 'NAME', then SELECT pg_reload_conf()",
        );
    }
    judged
}

pub(super) fn server(cluster: &Answers, node: &NodeView) -> Answer<Judged> {
    if let Some((_, fault)) = cluster.local_fault.as_ref().filter(|(id, _)| *id == node.id) {
        let mut judged = Judged::default();
        judged.fail(&fault.text, &fault.advice);
        return Ok(judged);
    }
    match cluster.servers.get(&node.id) {
        Some(Ok(_)) => Ok(Judged::seen("answers")),
        Some(Err(silence)) => {
            let seen = cluster.leader().ok().and_then(|(_, leader)| leader.view.as_ref().ok()?.node(node.id));
            judge_silence(silence, seen, cluster.is_heard(node.id), node.port, &cluster.user)
        }
        None => Err("it was not queried".to_owned()),
    }
}

/// `user` could not connect. `seen` is the node as the leader sees it, if one answers. `is_heard`: other members receive its
/// heartbeats.
fn judge_silence(
    silence: &Silence,
    seen: Option<&NodeView>,
    is_heard: bool,
    port: u16,
    user: &str,
) -> Answer<Judged> {
    let why = silence.text.lines().next().unwrap_or_default();
    let mut judged = Judged::default();
    if silence.refusal == Some(Refusal::ClosedStandby) {
        let has_all_wal = seen.and_then(NodeView::least_replay_lag).is_some_and(|lag| lag <= MAX_LAG);
        match has_all_wal {
            true => judged.warn(why, CLOSED_STANDBY),
            false => judged.fail(
                why,
                "The server is running, but must replay WAL before it accepts connections. Its log \
                     shows what it is waiting for.",
            ),
        }
        return Ok(judged);
    }
    let advice = match silence.refusal {
        // That is no fault of the node.
        Some(Refusal::NoPassword | Refusal::NotAllowed) if user != MEMBER_USER => {
            return Err(format!("it rejects user \"{user}\". On a member's machine use -D"));
        }
        Some(Refusal::NoPassword | Refusal::NotAllowed) => {
            format!("It also refuses the other members once it leads. {LOGIN_ADVICE}")
        }
        Some(Refusal::TooManyConnections) => {
            judged.warn(why, "All of its connection slots are in use. With -D on a member's machine, bihactl uses a reserved one.");
            return Ok(judged);
        }
        Some(Refusal::NotAccepting | Refusal::ClosedStandby) => {
            "The server is starting or shutting down. If this persists, its log shows what it waits \
             for."
                .to_owned()
        }
        Some(Refusal::SessionFailed) => {
            "The server is running, but cannot start sessions. Correct the cause that its error names. If that is a setting, reload the \
             configuration afterwards with pg_ctl or systemctl."
                .to_owned()
        }
        None if is_heard => format!(
            "The server is running, as the other nodes receive its heartbeats. Open port {port} for this machine; if it is open, check \
             the server's log and its postmaster."
        ),
        None => format!(
            "The cluster has one vote fewer without this node. Start it on its machine, with systemctl \
             or pg_ctl; if it does not start, run bihactl doctor there. If it runs, open port {port} \
             for this machine."
        ),
    };
    judged.fail(why, advice);
    Ok(judged)
}

pub(super) fn control_channel(cluster: &Answers, node: &NodeView) -> Answer<Judged> {
    let others = cluster.answering().filter(|(other, _)| other.id != node.id);
    let seen: Vec<(i32, &NodeView)> = others
        .filter_map(|(other, facts)| Some((other.id, facts.view.as_ref().ok()?.node(node.id)?)))
        .collect();
    if seen.is_empty() {
        return match cluster.view.nodes.len() {
            1 => Ok(Judged::seen("there is no other node")),
            _ => Err("no other node answers".to_owned()),
        };
    }
    // If no node receives its heartbeats, its server or its biha is down, which another check reports.
    if seen.iter().all(|(_, seen)| !seen.online) {
        cluster.facts(node.id)?.view.as_ref()?;
    }
    Ok(judge_connections(&seen, node))
}

/// `seen` has the node as each other one sees it.
fn judge_connections(seen: &[(i32, &NodeView)], node: &NodeView) -> Judged {
    let mut judged = Judged::seen("all other nodes receive its heartbeats and can connect to it");
    let ids = |wanted: &dyn Fn(&NodeView) -> bool| -> Vec<i32> {
        seen.iter().filter(|(_, seen)| wanted(seen)).map(|(id, _)| *id).collect()
    };
    let deaf = ids(&|seen| !seen.online);
    let cut_off = ids(&|seen| seen.online && seen.connection.as_deref() != Some("ACTIVE"));
    if !deaf.is_empty() {
        judged.fail(
            format!("{} cannot receive its heartbeats", numbers(&deaf, "and")),
            format!(
                "These nodes cannot exchange votes. On both sides, look for a firewall that blocks the \
                 control ports ({} here), and for \"control connection\" in the servers' logs.",
                node.biha_port
            ),
        );
    }
    if !cut_off.is_empty() {
        judged.fail(
            format!("{} cannot connect to its control port", numbers(&cut_off, "and")),
            format!(
                "Their votes do not reach this node. Open port {} here, and check on those nodes that \
                 \"getent hosts {}\" returns this machine's address.",
                node.biha_port, node.host
            ),
        );
    }
    judged
}

pub(super) fn state(subject: &Subject<'_>) -> Answer<Judged> {
    if subject.facts.is_plain_primary() {
        return Err("it runs without biha".to_owned());
    }
    if let Err(why) = &subject.facts.view {
        let mut judged = Judged::default();
        judged.fail(
            why,
            "The server answers, but it neither votes nor follows. Its log shows why biha's controller \
             is not running.",
        );
        return Ok(judged);
    }
    let state = own_state(subject.node, subject.facts).unwrap_or("UNKNOWN");
    if state != NodeState::NodeError.name()
        && subject.cluster.plain_primary().is_some()
        && subject.cluster.leader().is_err()
    {
        return Err("the last leader runs without biha".to_owned());
    }
    let trouble = subject.facts.trouble.as_ref().ok().and_then(Option::as_ref);
    Ok(judge_state(state, subject.node.joining, trouble, &subject.cluster.options))
}

fn judge_state(state: &str, joining: bool, trouble: Option<&Trouble>, options: &str) -> Judged {
    let mut judged = Judged::seen(state);
    let is_settled =
        [NodeState::LeaderRw, NodeState::Follower, NodeState::Referee].map(NodeState::name).contains(&state);
    match (is_settled, trouble) {
        (_, Some(trouble)) => judged.fail(
            format!("NODE_ERROR, {}", trouble.text),
            format!("It neither follows a leader nor votes. {}", trouble.advice),
        ),
        (true, None) if joining => judged.warn(
            "it is still joining",
            format!(
                "It does not count toward the quorum until it has caught up and nquorum is a majority \
                 with it included. Watch it: bihactl status --watch{options}"
            ),
        ),
        (true, None) => {}
        _ => judged.fail(
            state,
            format!(
                "It neither accepts writes nor follows a leader now. If this persists, its log shows \
                 why: bihactl status --watch{options}"
            ),
        ),
    }
    judged
}

pub(super) fn replication(subject: &Subject<'_>) -> Answer<Judged> {
    // Without a leader it matters most.
    if let Some(judged) = subject.facts.settings.as_ref().ok().and_then(judge_waiting_replay) {
        return Ok(judged);
    }
    let (_, leader) = subject.cluster.leader()?;
    subject.facts.view.as_ref()?;
    let seen = leader.view.as_ref()?.node(subject.node.id);
    let seen = seen.ok_or("the leader does not know this node")?;
    let mut judged = match leader.service.as_ref()?.receives(seen.id).ok_or(NO_STATISTICS)? {
        true if seen.lag.is_none() => {
            let mut judged = Judged::default();
            judged.warn(
                "it is catching up with the leader",
                "Until it has caught up, it lacks the leader's latest commits.",
            );
            judged
        }
        true => judge_lag(seen),
        false => not_streaming(),
    };
    if seen.can_be_leader && matches!(subject.facts.replay_paused, Ok(true)) {
        judged.warn(
            "its replay of WAL is paused",
            "It does not see what the leader writes, and must replay all of that before it can lead. \
             Unless its log names a setting that is too low, pg_wal_replay_pause() was called. As \
             superuser here: SELECT pg_wal_replay_resume()",
        );
    }
    Ok(judged)
}

/// `None` if replay does not wait. Older versions have no such setting.
fn judge_waiting_replay(settings: &Settings) -> Option<Judged> {
    let missing = settings.values.get("biha.replay_waits_for").filter(|missing| !missing.is_empty())?;
    let mut judged = Judged::default();
    judged.fail(
        format!("replay waits: {missing}"),
        "Until replay resumes, this node does not see the leader's changes and cannot take over. Its \
         log shows what is missing on its machine. Once you provide that, replay resumes automatically.",
    );
    Some(judged)
}

/// A re-clone is not advised: it discards the node's data, and the usual causes are the network, the login or the configuration.
fn not_streaming() -> Judged {
    let mut judged = Judged::default();
    judged.fail(
        "it does not stream from the leader",
        "The leader's new commits do not reach this node. Correct the errors under logins and \
         configuration_files first, if there are any; otherwise the end of its log shows why.",
    );
    judged
}

fn judge_lag(node: &NodeView) -> Judged {
    let (Some(lag), Some(replay_lag)) = (node.lag, node.least_replay_lag()) else { return not_streaming() };
    let mut judged = Judged::seen(format!("{} behind the leader", render::bytes(lag)));
    if lag > MAX_LAG {
        judged.warn(
            format!("{} of the leader's WAL are not on its disk", render::bytes(lag)),
            "The commits in that WAL are lost if this node must take over now. Look for a slow disk or \
             network: pg_stat_replication on the leader",
        );
    }
    if node.can_be_leader && replay_lag > MAX_REPLAY_LAG {
        judged.warn(
            format!("{} of WAL are not replayed", render::bytes(replay_lag)),
            "It must replay that WAL before it can lead, and no node accepts writes meanwhile. Look \
             for a long query here: SELECT pid, xact_start, query FROM pg_stat_activity ORDER BY \
             xact_start",
        );
    }
    judged
}

pub(super) fn logins(subject: &Subject<'_>) -> Answer<Judged> {
    let id = subject.node.id;
    let mut judged = Judged::seen("all other nodes can log in");
    let mut unknown = None;
    // A node whose biha is down cannot tell. Another check names it.
    let others = subject.cluster.with_data().filter(|(other, facts)| other.id != id && facts.view.is_ok());
    for (other, facts) in others {
        match &facts.logins {
            Ok(logins) => {
                judge_login(&mut judged, other.id, subject.node, logins.get(&id).and_then(Option::as_deref))
            }
            Err(why) => unknown = Some(why.clone()),
        }
    }
    match unknown {
        Some(why) if judged.problems.is_empty() => Err(why),
        _ => Ok(judged),
    }
}

fn judge_login(judged: &mut Judged, from: i32, node: &NodeView, error: Option<&str>) {
    let Some(error) = error else { return };
    // libpq has no error codes for connections. Only a server that was reached names the user, in any language.
    let remedy = match error.contains(MEMBER_USER) {
        true => LOGIN_ADVICE.to_owned(),
        false => format!(
            "Check that the machine of node {from} can reach {}.",
            render::address(&node.host, node.port)
        ),
    };
    judged.fail(
        format!("node {from} cannot log in: {error}"),
        format!("Node {from} cannot follow this node while this node leads. {remedy}"),
    );
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;
    use crate::render::tests::node;

    fn values(judged: &Judged) -> Vec<&str> {
        judged.problems.iter().map(|problem| problem.value.as_str()).collect()
    }

    fn view(nodes: i32) -> ClusterView {
        ClusterView { nodes: (1..=nodes).map(|id| node(id, "FOLLOWER")).collect(), ..ClusterView::default() }
    }

    #[test]
    fn losses_that_stop_writes_are_joined_by_their_reason() {
        let loss = |id, takes_writes| Loss {
            id,
            takes_writes,
            result: if takes_writes { "writes continue" } else { "no node accepts writes: 1 of 2 votes" }
                .to_owned(),
        };
        let well = [loss(1, true), loss(2, true), loss(3, true)];
        assert_eq!(judge_losses(&well, &view(3), "").problems, []);
        let mut one_away = view(3);
        one_away.nodes[2].online = false;
        let judged = judge_losses(&[loss(1, false), loss(2, false)], &one_away, "");
        assert_eq!(values(&judged), ["without node 1 or 2 no node accepts writes: 1 of 2 votes"]);
        assert!(judged.problems[0].advice.starts_with("Bring node 3 back"));
        for (nodes, command) in [(1, "bihactl add"), (2, "--mode referee"), (3, "show-config -D /d")] {
            let judged = judge_losses(&[loss(1, false)], &view(nodes), " -D /d");
            assert!(judged.problems[0].advice.contains(command), "{judged:?}");
            let verdict = if nodes < 3 { Verdict::Warning } else { Verdict::Error };
            assert_eq!(judged.problems[0].verdict, verdict, "{nodes} nodes");
        }
    }

    #[test]
    fn an_election_is_advised_only_where_no_leader_can_be_left() {
        let mut view = ClusterView { nquorum: 2, service_mode: true, ..view(3) };
        assert!(advice_without_leader(&view, "").contains("Choose one: bihactl switchover"));
        view.nodes[0].online = false;
        assert!(advice_without_leader(&view, "").contains("Only if you have verified"));
        (view.leader, view.nodes[0]) = (Some(1), node(1, "LEADER_RW"));
        let advice = advice_without_leader(&view, "");
        assert!(advice.starts_with("Node 1 still leads") && !advice.contains("switchover"), "{advice}");
    }

    #[test]
    fn a_timeout_is_not_blamed_on_the_client_authentication() {
        let advice = |error| {
            let mut judged = Judged::default();
            judge_login(&mut judged, 2, &node(1, "LEADER_RW"), Some(error));
            judged.problems[0].advice.clone()
        };
        assert!(advice("timeout expired").ends_with("can reach db1:5432."));
        assert!(
            advice("FATAL:  no pg_hba.conf entry for user \"biha_replication_user\"")
                .contains("pg_hba.biha.conf")
        );
    }

    #[test]
    fn who_has_no_site_is_named_if_others_have_one() {
        let mut view = view(4);
        assert_eq!(judge_sites(&view).problems, []);
        view.nodes[3].mode = "referee".to_owned();
        view.nodes[0].site = "north".to_owned();
        assert_eq!(values(&judge_sites(&view)), ["other nodes have a site, but not node 2 or 3"]);
        (view.nodes[1].site, view.nodes[2].site) = ("north".to_owned(), "south".to_owned());
        assert_eq!(judge_sites(&view).problems, []);
    }

    #[test]
    fn fewer_standbys_than_were_set_are_a_warning() {
        let of = |now| ClusterView { sync_standbys: 2, sync_standbys_now: now, ..view(3) };
        assert_eq!(judge_standbys(&of(Some(2))).problems, []);
        assert_eq!(judge_standbys(&of(None)).problems, [], "a server of version 0.1.0 does not know");
        let judged = judge_standbys(&of(Some(1)));
        assert_eq!(values(&judged), ["commits wait for 1 standby instead of 2"]);
        assert_eq!(judged.problems[0].verdict, Verdict::Warning);
        assert!(judge_standbys(&of(Some(0))).problems[0].advice.contains("no node can take over"));
    }

    #[test]
    fn only_the_members_own_login_must_work_everywhere() {
        let silence = |refusal| Silence { text: "could not connect".to_owned(), refusal };
        let (refused, down) = (silence(Some(Refusal::NotAllowed)), silence(None));
        assert!(judge_silence(&refused, None, false, 5432, "watcher").is_err());
        let advice = |silence| {
            judge_silence(silence, None, false, 5432, MEMBER_USER).expect("an error").problems[0]
                .advice
                .clone()
        };
        assert!(advice(&refused).contains("pg_hba.biha.conf"));
        assert!(advice(&down).contains("open port 5432"));
        assert!(judge_silence(&down, None, false, 5432, "watcher").is_ok());
    }

    #[test]
    fn a_standby_that_lets_nobody_in_can_lead_if_it_has_all_wal() {
        let silence = Silence { text: "closed".to_owned(), refusal: Some(Refusal::ClosedStandby) };
        let mut seen = node(2, "FOLLOWER");
        let mut verdict = |replay_lag| {
            seen.replay_lag = replay_lag;
            judge_silence(&silence, Some(&seen), true, 5432, "watcher").expect("judged").problems[0].verdict
        };
        assert_eq!(verdict(Some(MAX_LAG)), Verdict::Warning);
        assert_eq!(verdict(Some(MAX_LAG + 1)), Verdict::Error);
        assert_eq!(verdict(None), Verdict::Error, "it does not stream");
    }

    #[test]
    fn both_directions_of_the_control_channel_count() {
        let (heard, mut silent, mut refused) = (node(3, "FOLLOWER"), node(3, "UNKNOWN"), node(3, "FOLLOWER"));
        silent.online = false;
        refused.connection = Some("IDLE".to_owned());
        let of = |seen: &[(i32, &NodeView)]| judge_connections(seen, &heard);
        assert_eq!(of(&[(1, &heard), (2, &heard)]).problems, []);
        assert_eq!(values(&of(&[(1, &silent), (2, &heard)])), ["node 1 cannot receive its heartbeats"]);
        assert_eq!(
            values(&of(&[(1, &refused), (2, &refused)])),
            ["node 1 and 2 cannot connect to its control port"]
        );
    }

    #[test]
    fn a_state_in_which_a_node_does_its_part_is_well() {
        for state in ["LEADER_RW", "FOLLOWER", "REFEREE"] {
            assert_eq!(judge_state(state, false, None, "").problems, [], "{state}");
            assert_eq!(judge_state(state, true, None, "").problems[0].verdict, Verdict::Warning, "{state}");
        }
        for state in ["CANDIDATE", "LEADER_RO", "STARTUP", "UNKNOWN"] {
            assert_eq!(judge_state(state, false, None, "").problems[0].verdict, Verdict::Error, "{state}");
        }
        let trouble = Trouble { text: "WAL_DIVERGED: it has".to_owned(), advice: "Set this.".to_owned() };
        let judged = judge_state("NODE_ERROR", false, Some(&trouble), "");
        assert_eq!(values(&judged), ["NODE_ERROR, WAL_DIVERGED: it has"]);
        assert!(judged.problems[0].advice.ends_with("Set this."));
    }

    #[test]
    fn a_replay_that_waits_is_named() {
        let with = |setting: Option<&str>| {
            let values = setting.map(|value| ("biha.replay_waits_for".to_owned(), value.to_owned()));
            judge_waiting_replay(&Settings { values: values.into_iter().collect(), ..Settings::default() })
        };
        assert_eq!(with(None), None);
        assert_eq!(with(Some("")), None);
        let judged = with(Some("directory \"/fast\" does not exist")).expect("it waits");
        assert_eq!(values(&judged), ["replay waits: directory \"/fast\" does not exist"]);
        assert_eq!(judged.problems[0].verdict, Verdict::Error);
    }

    #[test]
    fn lag_counts_by_what_it_costs() {
        let with = |lag, replay_lag, can_be_leader| {
            let mut node = node(2, "FOLLOWER");
            (node.lag, node.replay_lag, node.can_be_leader) = (lag, replay_lag, can_be_leader);
            judge_lag(&node).problems.iter().map(|problem| problem.verdict).collect::<Vec<_>>()
        };
        assert_eq!(with(Some(MAX_LAG), Some(MAX_REPLAY_LAG), true), []);
        assert_eq!(with(None, None, true), [Verdict::Error]);
        assert_eq!(with(Some(MAX_LAG + 1), Some(MAX_LAG + 1), true), [Verdict::Warning]);
        assert_eq!(with(Some(0), Some(MAX_REPLAY_LAG + 1), true), [Verdict::Warning]);
        assert_eq!(with(Some(0), Some(MAX_REPLAY_LAG + 1), false), [], "it replays late on purpose");
    }
}

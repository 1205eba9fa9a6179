//! Whether the members reach each other, follow, and could take over.

use biha_core::{NodeState, failure};

use super::{Answers, Code, Endpoint, Judged, Silence, Subject, listed, numbers, own_state};
use crate::hint::bihactl;
use crate::sql::{Answer, CLOSED_STANDBY, ClusterView, MEMBER_USER, NodeView, Refusal};
use crate::terminal::render;

/// A follower that lacks more of the leader's WAL on its disk lacks many commits. A new node counts as a full member below
/// this limit, too.
const MAX_LAG: i64 = 16 << 20;

const LOGIN_ADVICE: &str = "The lines of pg_hba.biha.conf belong at the top of its pg_hba.conf, and pg_biha/secrets/pgsql_tmp/pgpass must be the same on all \
                            nodes. After a change, as superuser there: SELECT pg_reload_conf()";

pub(super) fn leader(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::default();
    match (cluster.leader().ok(), cluster.plain_primary()) {
        (Some((leader, _)), None) => judged.seen = format!("node {} accepts writes", leader.id),
        (Some((leader, _)), Some(plain)) => judged.fail(
            Code::PrimaryWithoutBiha,
            format!("two servers accept writes: node {}, the leader, and node {} without biha", leader.id, plain.id),
            format!(
                "Disconnect the clients of node {}, and save what was written there: it is lost when that node follows the leader again. \
                 See docs/operate/leaving.md.",
                plain.id
            ),
        ),
        (None, Some(plain)) => {
            judged.fail(Code::PrimaryWithoutBiha, format!("node {} accepts writes without biha", plain.id), render::way_back(plain.id));
        }
        (None, None) => {
// Otherwise the servers' list has the problem.
let leader = cluster.view.leader().filter(|_| cluster.view.writable()).ok_or("no node that answers accepts writes")?;
judged.fail(Code::LeaderUnreachable, "no node that answers accepts writes", format!(
                    "Node {} still leads according to its heartbeats, but could not be queried from this machine. Check its server and its \
                     port {} first.",
                    leader.id, leader.port));
}
}
    Ok(judged)
}

pub(super) fn encryption(cluster: &Answers) -> Answer<Judged> {
    let mut judged = Judged::seen("required");
    if !cluster.view.requires_encryption {
        judged.warn(
            Code::EncryptionOptional,
            "replication and copies do not require encryption",
            format!(
                "Others on the network may read or intercept the data, and the cluster's secrets in a copy. To require it: {}",
                bihactl("encryption on")
            ),
        );
    }
    Ok(judged)
}

pub(super) fn synchronous_commits(cluster: &Answers) -> Answer<Judged> {
    listed::has_list(cluster)?;
    let view = cluster.leader()?.1.view.as_ref()?;
    Ok(Judged::seen(match (view.chosen_durability(), view.sync_standbys) {
        _ if view.max_loss.is_some() => view.lossless_why.clone(),
        (Some(durability), _) => durability.verdict.clone(),
        (None, 0) => "commits wait for no standby, as sync_standbys is 0".to_owned(),
        (None, count) => format!("commits wait for as many standbys as sync_standbys requires: {count}"),
    }))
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
            Code::SiteMissing,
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
        judged.fail(Code::ServerUnreachable, &fault.text, &fault.advice);
        return Ok(judged);
    }
    match cluster.servers.get(&node.id) {
        Some(Ok(_)) => Ok(Judged::seen("answers")),
        Some(Err(silence)) => {
            let seen = cluster.leader().ok().and_then(|(_, leader)| leader.view.as_ref().ok()?.node(node.id));
            judge_silence(silence, seen, cluster.is_heard(node.id), node.port, &cluster.user)
        }
        None => Err("it was not queried".into()),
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
            true => judged.warn(Code::ServerUnreachable, why, CLOSED_STANDBY),
            false => judged.fail(
                Code::ServerUnreachable,
                why,
                "The server is running, but must replay WAL before it accepts connections. Its log \
                     shows what it is waiting for.",
            ),
        }
        return Ok(judged);
    }
    let advice = match silence.refusal {
        // That is no fault of the node.
        Some(Refusal::NoPassword | Refusal::WrongPassword | Refusal::NotAllowed) if user != MEMBER_USER => {
            return Err(failure!("it rejects user \"{user}\". On a member's machine use -D"));
        }
        Some(Refusal::NoPassword | Refusal::WrongPassword | Refusal::NotAllowed) => {
            format!("It also refuses the other members once it leads. {LOGIN_ADVICE}")
        }
        Some(Refusal::TooManyConnections) => {
            judged.warn(Code::ServerUnreachable, why, "All of its connection slots are in use. With -D on a member's machine, bihactl uses a reserved one.");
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
             or pg_ctl; if it does not start, run \"{}\" there. If it runs, open port {port} for this machine.",
             bihactl("doctor").elsewhere()
        ),
    };
    judged.fail(Code::ServerUnreachable, why, advice);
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
            _ => Err("no other node answers".into()),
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
            Code::ControlChannelFailing,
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
            Code::ControlChannelFailing,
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
        return Err("it runs without biha".into());
    }
    if let Err(why) = &subject.facts.view {
        let mut judged = Judged::default();
        judged.fail(
            Code::ControllerUnresponsive,
            why.to_string(),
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
        return Err("the last leader runs without biha".into());
    }
    let (watch, mut judged) = (bihactl("status --watch"), Judged::seen(state));
    if state == NodeState::NodeError.name() && subject.facts.health.is_ok() {
        return Err("the servers' list has its error".into());
    } else if ![NodeState::LeaderRw, NodeState::Follower, NodeState::Referee]
        .map(NodeState::name)
        .contains(&state)
    {
        let advice =
            "It neither accepts writes nor follows a leader now. If this persists, its log shows why";
        judged.fail(Code::NodeNotReady, state, format!("{advice}: {watch}"));
    } else if subject.node.joining {
        let advice = "It does not count toward the quorum until it has caught up and nquorum is a majority with it included. Watch it";
        judged.warn(Code::NodeNotReady, "it is still joining", format!("{advice}: {watch}"));
    }
    Ok(judged)
}

/// The leader checks whether its WAL arrives, and the follower checks its own replay.
pub(super) fn replication(subject: &Subject<'_>) -> Answer<Judged> {
    let (_, leader) = subject.cluster.leader()?;
    listed::outcome(leader, "writes")?;
    leader
        .view
        .as_ref()?
        .node(subject.node.id)
        .filter(|seen| seen.online)
        .ok_or("the leader does not hear this node")?;
    listed::outcome(subject.facts, "replication")
}

/// A firewall may admit only the load balancers, so a failure from this machine is only a warning.
pub(super) fn http(subject: &Subject<'_>) -> Answer<Judged> {
    let endpoint = subject.cluster.endpoints.get(&subject.node.id).ok_or("it was not queried")?.as_ref()?;
    let Some(Endpoint { url, error }) = endpoint else {
        return Ok(Judged::seen("biha.http_listen is not set"));
    };
    let mut judged = Judged::seen(format!("{url} answers"));
    if let Some(error) = error {
        let advice = "Proxies and load balancers that get the same result send no clients to this node. Check the firewall, and the node's log.";
        judged.warn(Code::HttpFailing, format!("{url} fails: {error}"), advice);
    }
    Ok(judged)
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
        Code::MemberLoginFailing,
        format!("node {from} cannot log in: {error}"),
        format!("Node {from} cannot follow this node while this node leads. {remedy}"),
    );
}

#[cfg(test)]
mod tests {
    use biha_health::Severity;

    use super::*;
    use crate::terminal::render::tests::node;

    fn values(judged: &Judged) -> Vec<&str> {
        judged.problems.iter().map(|problem| problem.detail.as_str()).collect()
    }

    fn view(nodes: i32) -> ClusterView {
        ClusterView { nodes: (1..=nodes).map(|id| node(id, "FOLLOWER")).collect(), ..ClusterView::default() }
    }

    #[test]
    fn a_timeout_is_not_blamed_on_the_client_authentication() {
        let advice = |error| {
            let mut judged = Judged::default();
            judge_login(&mut judged, 2, &node(1, "LEADER_RW"), Some(error));
            judged.problems[0].remedy.clone()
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
    fn only_the_members_own_login_must_work_everywhere() {
        let silence = |refusal| Silence { text: "could not connect".to_owned(), refusal };
        let (refused, down) = (silence(Some(Refusal::NotAllowed)), silence(None));
        assert!(judge_silence(&refused, None, false, 5432, "watcher").is_err());
        let advice = |silence| {
            judge_silence(silence, None, false, 5432, MEMBER_USER).expect("an error").problems[0]
                .remedy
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
            judge_silence(&silence, Some(&seen), true, 5432, "watcher").expect("judged").problems[0].severity
        };
        assert_eq!(verdict(Some(MAX_LAG)), Severity::Warning);
        assert_eq!(verdict(Some(MAX_LAG + 1)), Severity::Error);
        assert_eq!(verdict(None), Severity::Error, "it does not stream");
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
}

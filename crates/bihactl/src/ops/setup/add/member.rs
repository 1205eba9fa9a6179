//! Which member is copied for a new node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{NodeId, NodeState, Standing, Use};

use crate::hint::bihactl;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, ClusterView, Login, NodeView, server_error};
use crate::terminal::render::bytes;

/// A follower that lacks more of the leader's WAL than this, in bytes, is not copied.
const LITTLE_WAL: i64 = 16 << 20;
/// How long a member has to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Round trips that differ by less are not told apart.
const ROUND_TRIP_RESOLUTION: Duration = Duration::from_millis(5);
const TABLESPACES: &str =
    "SELECT coalesce(string_agg(pg_tablespace_location(oid), ' ' ORDER BY oid), '') FROM pg_tablespace";

/// How far a member is from the new node: whether it is at another site, and the round trip to it, in steps of
/// [`ROUND_TRIP_RESOLUTION`].
pub type Distance = (bool, u128);

/// The member that the operator names. Or else one of the nearest: the follower that has the least to replay, so that the leader is
/// spared, or the leader, with the reason. `ask` asks a follower why it cannot be copied.
pub fn to_copy(
    view: &ClusterView,
    named: Option<u32>,
    distance: impl Fn(&NodeView) -> Distance,
    ask: impl Fn(&NodeView) -> Option<String>,
) -> Result<(&NodeView, Option<String>)> {
    let leader = view.leader().context("the cluster has no leader now")?;
    let why_not = |node: &NodeView| why_unfit(node).or_else(|| ask(node));
    // A copy of wrong data could make that data the majority.
    let is_leader_fit = leader.standing.allows_leader(Use::SupplyCopy);
    let leader_in_doubt = |reasons: &[String]| {
        refused(format!(
            "the leader must not be copied: {}",
            [&[leader.standing.describe(leader.node_id())], reasons].concat().join("; ")
        ))
        .hint(format!(
            "Run \"{}\" on its host for the remedy. If the leader's data is right \
             nevertheless, call biha.declare_intact({}).",
            bihactl("status").elsewhere(),
            leader.id
        ))
    };
    if let Some(id) = named {
        let node = view.member(NodeId(id));
        let node =
            node.ok_or_else(|| refused(format!("node {id} is not a member, so it cannot be copied")))?;
        return match why_not(node).filter(|_| node.id != leader.id) {
            None if node.id == leader.id && !is_leader_fit => Err(leader_in_doubt(&[])),
            None => Ok((node, None)),
            Some(why) => Err(refused(format!("node {id} cannot be copied: {why}"))
                .hint("Omit --from, or name another member.")),
        };
    }
    let mut nodes: Vec<_> = view.nodes.iter().filter(|node| !node.joining && !node.is_referee()).collect();
    nodes.retain(|node| is_leader_fit || node.id != leader.id);
    nodes.sort_by_cached_key(|node| {
        (distance(node), node.id == leader.id, node.wal_source.is_some(), node.replay_lag, node.id)
    });
    let mut reasons = Vec::new();
    for node in nodes.into_iter().take_while(|node| node.id != leader.id) {
        match why_not(node) {
            None => return Ok((node, None)),
            Some(why) => reasons.push(format!("node {}: {why}", node.id)),
        }
    }
    if !is_leader_fit {
        return Err(leader_in_doubt(&reasons));
    }
    let why = format!("the leader is copied, because no follower can be: {}", reasons.join("; "));
    Ok((leader, (!reasons.is_empty()).then_some(why)))
}

/// Why a follower cannot be copied, according to the leader. A follower that streams is on the leader's timeline.
fn why_unfit(node: &NodeView) -> Option<String> {
    let state = node.state.as_deref().unwrap_or("not known");
    match (node.lag, node.least_replay_lag()) {
        _ if node.is_referee() => Some("it is a referee".to_owned()),
        _ if node.joining => Some("it is still joining".to_owned()),
        _ if !node.online => Some("it is not online".to_owned()),
        _ if !node.is_in(NodeState::Follower) => Some(format!("its state is {state}")),
        _ if node.standing == Standing::Pending => Some("its last repair is not verified".to_owned()),
        _ if !node.standing.allows(Use::SupplyCopy) => Some("its data is in doubt".to_owned()),
        (Some(lag), _) if lag >= LITTLE_WAL => Some(format!("it lacks {} of the leader's WAL", bytes(lag))),
        (_, Some(lag)) if lag >= LITTLE_WAL => Some(format!("it has to replay {} of WAL", bytes(lag))),
        (Some(_), Some(_)) => None,
        _ => Some("it receives no WAL from the leader".to_owned()),
    }
}

/// How far a member is from this machine, which is at this site. Without a site all are equally far.
pub fn distance(login: &Login, site: &str, node: &NodeView) -> Distance {
    if site.is_empty() || node.site == site {
        return (false, 0);
    }
    let measure = || {
        let mut client = login.at(&node.host, node.port).connect_within(QUERY_TIMEOUT).ok()?;
        client.set_timeout(QUERY_TIMEOUT).ok()?;
        let round_trips = (0..3).filter_map(|_| {
            let start = Instant::now();
            client.batch_execute("").ok().map(|()| start.elapsed())
        });
        round_trips.min()
    };
    let round_trip = node.online.then(measure).flatten().unwrap_or(QUERY_TIMEOUT);
    (true, round_trip.as_millis() / ROUND_TRIP_RESOLUTION.as_millis())
}

/// Where the tablespaces of this server lie.
pub fn tablespaces(client: &mut Client) -> Result<String> {
    Ok(client.query_one(TABLESPACES, &[]).map_err(|e| server_error(&e))?.get(0))
}

/// Asks a follower why it cannot be copied. `tablespaces` are the leader's, for which there is a place on this machine.
pub fn ask(login: &Login, node: &NodeView, tablespaces: &str) -> Option<String> {
    let answer = || -> Result<Option<String>> {
        let mut client = login.at(&node.host, node.port).connect_within(QUERY_TIMEOUT)?;
        client.set_timeout(QUERY_TIMEOUT)?;
        let row = client.query_one(
            "SELECT coalesce(current_setting('biha.unreadable_files', true), ''), \
             CASE WHEN pg_is_in_recovery() THEN pg_get_wal_replay_pause_state() <> 'not paused' END",
            &[],
        );
        let row = row.map_err(|e| server_error(&e))?;
        let (unreadable, paused): (String, Option<bool>) = (row.get(0), row.get(1));
        Ok(if !unreadable.is_empty() {
            Some(format!("its server cannot read {unreadable}"))
        } else if paused != Some(false) {
            Some("it does not replay WAL now".to_owned())
        } else if self::tablespaces(&mut client)? != tablespaces {
            Some("its tablespaces are in different locations than the leader's".to_owned())
        } else {
            None
        })
    };
    answer().unwrap_or_else(|error| Some(format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    fn view() -> ClusterView {
        let mut nodes =
            vec![node(1, "LEADER_RW"), node(2, "FOLLOWER"), node(3, "FOLLOWER"), node(4, "REFEREE")];
        for (node, lag) in nodes.iter_mut().zip([None, Some(200), Some(100), None]) {
            (node.lag, node.replay_lag) = (lag, lag);
        }
        nodes[3].mode = "referee".to_owned();
        ClusterView { leader: Some(1), nodes, ..ClusterView::default() }
    }

    fn copied(view: &ClusterView, named: Option<u32>) -> Option<(i32, Option<String>)> {
        let broken = |node: &NodeView| (node.host == "broken").then(|| "it is broken".to_owned());
        to_copy(view, named, |node| (!node.site.is_empty(), 0), broken).ok().map(|(node, why)| (node.id, why))
    }

    #[test]
    fn a_follower_is_copied_unless_none_can_be() {
        let mut view = view();
        assert_eq!(copied(&view, None), Some((3, None)), "it has the least to replay");
        view.nodes[2].host = "broken".into();
        assert_eq!(copied(&view, None), Some((2, None)));
        view.nodes[1].replay_lag = Some(LITTLE_WAL);
        let why = "the leader is copied, because no follower can be: node 3: it is broken; \
                   node 2: it has to replay 16.0 MB of WAL";
        assert_eq!(copied(&view, None), Some((1, Some(why.to_owned()))));
        view.nodes.truncate(1);
        assert_eq!(copied(&view, None), Some((1, None)), "there is no follower");
    }

    #[test]
    fn a_follower_that_is_not_trusted_is_not_copied() {
        let mut view = view();
        for standing in &Standing::ALL[1..] {
            view.nodes[2].standing = *standing;
            assert_eq!(copied(&view, None), Some((2, None)));
            assert_eq!(copied(&view, Some(3)), None);
        }
    }

    #[test]
    fn a_leader_in_doubt_is_not_copied_even_if_it_is_nearest() {
        let mut view = view();
        view.nodes[0].standing = Standing::Differs;
        view.nodes[1..].iter_mut().for_each(|node| node.site = "far".into());
        assert_eq!((copied(&view, None), copied(&view, Some(1))), (Some((3, None)), None));
        view.nodes.truncate(1);
        assert_eq!(copied(&view, None), None);
    }

    #[test]
    fn the_line_between_sites_costs_more_than_the_leaders_work() {
        let mut view = view();
        view.nodes[2].site = "far".into();
        assert_eq!(copied(&view, None), Some((2, None)));
        (view.nodes[1].wal_source, view.nodes[1].replay_lag) = (Some(3), None);
        assert_eq!(copied(&view, None), Some((2, None)), "it is below a relay");
        view.nodes[1].site = "far".into();
        assert_eq!(copied(&view, None), Some((1, None)));
    }

    #[test]
    fn the_operator_may_name_a_member_that_can_be_copied() {
        let mut view = view();
        let ids = |view: &ClusterView| [1, 2, 3, 4, 5].map(|id| copied(view, Some(id)).map(|(id, _)| id));
        assert_eq!(ids(&view), [Some(1), Some(2), Some(3), None, None]);
        view.nodes[1].joining = true;
        view.nodes[2].lag = None;
        assert_eq!(ids(&view), [Some(1), None, None, None, None]);
    }
}

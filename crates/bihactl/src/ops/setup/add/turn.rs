//! Nodes are added one at a time: a further `bihactl add` waits for its turn.

use std::collections::BTreeSet;
use std::mem;
use std::time::{Duration, Instant};

use anyhow::Result;
use biha_core::NodeId;

use super::AddOptions;
use crate::hint::bihactl;
use crate::ops::setup::shared;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, ClusterView, Login, find_leader, read_cluster};
use crate::{interrupt, ui};

/// Poll interval while another node is being added.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the cluster may be without a leader, as it is during a failover.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A lock in biha_db on the leader, held by the session that adds a node. It keeps others from adding a node between
/// the check for joining nodes and the registration of this node.
const LOCK: &str = "SELECT pg_try_advisory_lock(hashtext('bihactl add'))";

/// Waits until no other node is joining, and returns the leader. No other run can begin to add a node as long as the
/// connection lives.
///
/// A run that is adding a node has its own timeout. Without such a run, `--timeout` limits the time in which no node advances.
pub fn wait_for_turn(args: &AddOptions, login: &Login) -> Result<(Client, ClusterView)> {
    let mut told = BTreeSet::new();
    let mut seen = Instant::now();
    let (mut progress, mut stalled) = (Vec::new(), Duration::ZERO);
    loop {
        let (why, hint) = match find_leader(login)? {
            Some((mut client, _)) => {
                let since_last_poll = mem::replace(&mut seen, Instant::now()).elapsed();
                let locked = client.query_one(LOCK, &[])?.get(0);
                let view = read_cluster(&mut client, login)?;
                let Some(why) = blocked_by(NodeId(args.biha_node_id), &view, locked) else {
                    return Ok((client, view));
                };
                if args.node.dry_run {
                    ui::warn(&why.0, "This node would wait for its turn.");
                    return Ok((client, view));
                }
                // Another waiting run has the lock for a moment too, so a busy lock only pauses the clock.
                let now = progress_of(&view);
                if now != progress {
                    (progress, stalled) = (now, Duration::ZERO);
                } else if locked {
                    stalled += since_last_poll;
                }
                if stalled >= shared::timeout(&args.node) {
                    let (why, hint) = why;
                    return Err(refused(format!("timed out without progress: {why}")).hint(hint.to_string()));
                }
                why
            }
            None if args.no_wait || args.node.dry_run || seen.elapsed() > NO_LEADER_TIMEOUT => {
                return Err(refused("the cluster has no leader now"));
            }
            None => ("the cluster has no leader now".to_owned(), String::new()),
        };
        if args.no_wait {
            return Err(refused(why).hint(hint));
        }
        if told.insert(why.clone()) {
            ui::say(&format!("waiting: {why}"));
            if !hint.is_empty() {
                ui::say(&hint);
            }
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// The joining nodes, with what changes while they catch up.
fn progress_of(view: &ClusterView) -> Vec<(i32, Option<String>, [Option<i64>; 2])> {
    let joining = view.nodes.iter().filter(|node| node.joining);
    joining.map(|node| (node.id, node.state.clone(), [node.lag, node.replay_lag])).collect()
}

/// The reason why this node has to wait, and what to do if the wait never ends.
fn blocked_by(id: NodeId, view: &ClusterView, locked: bool) -> Option<(String, String)> {
    // Relaxed mode takes the vote of a lost node, which the new node may be meant to replace.
    let is_relaxed = view.sync_standbys_now.is_some_and(|now| now < view.sync_standbys);
    let mut joining = view.nodes.iter().filter(|node| node.joining && (node.online || !is_relaxed));
    let other = joining.find(|node| node.node_id() != id);
    if let Some(node) = other {
        let hint = format!(
            "If node {} is complete but stopped, start it; if it is no longer being added, on a member's host: {}",
            node.id,
            bihactl("remove --id").arg(node.id).elsewhere()
        );
        return Some((format!("node {} is still joining, and nodes are added one at a time", node.id), hint));
    }
    (!locked)
        .then(|| ("another bihactl add has begun".to_owned(), "Nodes are added one at a time.".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    #[test]
    fn one_node_joins_at_a_time() {
        let mut view =
            ClusterView { nodes: vec![node(1, "LEADER_RW"), node(2, "UNKNOWN")], ..ClusterView::default() };
        assert_eq!(blocked_by(NodeId(3), &view, true), None);
        assert!(blocked_by(NodeId(3), &view, false).is_some_and(|(why, _)| why.contains("another")));
        view.nodes[1].joining = true;
        assert!(
            blocked_by(NodeId(3), &view, true)
                .is_some_and(|(why, hint)| why.contains("node 2") && hint.contains("--id 2"))
        );
        assert_eq!(blocked_by(NodeId(2), &view, true), None, "its own entry, from a run that was killed");
    }
}

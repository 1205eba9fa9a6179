//! The clusters that are checked, and how much may happen to each.

use biha_core::*;

use super::happen::Turn;
use super::properties::reachable::*;
use super::scenario::{FAST, Faults, Scenario, member};
use super::state::{Item, Left};

fn left(instants: u32, faults: u8, commits: u8) -> Left {
    Left { instants, faults, commits, commands: 0 }
}

/// Three nodes, whose leader may be lost.
pub fn failover() -> Scenario {
    Scenario {
        left: left(4, 2, 0),
        reaches: &[SECOND_TERM, SERVES_AGAIN, LEASE_ENDS, REWOUND],
        ..Scenario::new("failover", 3)
    }
}

/// As [`failover`], but for longer, and only whole nodes and links fail.
pub fn outages() -> Scenario {
    Scenario {
        left: left(7, 2, 0),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, THIRD_TERM, SERVES_AGAIN, LEASE_ENDS],
        ..Scenario::new("outages", 3)
    }
}

/// A follower that does not hear its leader.
pub fn cut_off() -> Scenario {
    Scenario {
        before: |turn| {
            turn.cut(NodeId(1), NodeId(2));
            turn.run_until(|turn| turn.state.host(NodeId(2)).state() == NodeState::Candidate);
        },
        left: left(1, 2, 0),
        reaches: &[LEASE_ENDS],
        ..Scenario::new("cut off", 3)
    }
}

/// As [`cut_off`], with acknowledged commits, but without leases and without promises to the leader.
/// Even then no acknowledged commit may be lost.
pub fn cut_off_lossless() -> Scenario {
    Scenario {
        leases: false,
        left: left(1, 1, 1),
        reaches: &[COMMITTED],
        name: "cut off lossless",
        ..cut_off()
    }
}

/// Three nodes that start.
pub fn start() -> Scenario {
    Scenario { cold: true, left: left(2, 2, 0), reaches: &[SERVES], ..Scenario::new("start", 3) }
}

/// Three nodes and acknowledged commits, without leases and without promises to the leader. Even then no
/// acknowledged commit may be lost.
pub fn lossless() -> Scenario {
    Scenario {
        leases: false,
        left: left(2, 2, 1),
        reaches: &[SECOND_TERM, COMMITTED],
        ..Scenario::new("lossless", 3)
    }
}

/// As [`lossless`], with two commits, of which `max_loss` allows one to be lost.
pub fn max_loss() -> Scenario {
    let mut model = lossless();
    model.config.settings.max_loss = Some(MaxLoss::Bytes(super::wal::RECORD));
    Scenario { name: "max loss", left: left(2, 1, 2), reaches: &[SECOND_TERM, LOST], ..model }
}

/// Three nodes, and a backup server that streams from any of them, also from a leader that may not confirm commits.
pub fn consumer() -> Scenario {
    Scenario {
        consumer: true,
        left: left(2, 2, 1),
        reaches: &[SECOND_TERM, CONSUMED],
        ..Scenario::new("consumer", 3)
    }
}

/// Two nodes, a referee and a consumer. The leader no longer hears the other node.
pub fn consumer_beside_referee() -> Scenario {
    Scenario {
        name: "consumer beside referee",
        consumer: true,
        before: |turn| {
            turn.cut(NodeId(1), NodeId(2));
            turn.run_until(|turn| {
                let members = turn.state.host(NodeId(1)).node.iter().flat_map(|node| node.view().members);
                members.filter(|member| !member.online).count() == 1 && turn.state.queue.is_empty()
            });
        },
        left: left(4, 1, 1),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, CONSUMED],
        ..referee()
    }
}

/// As [`relaxing`], with a consumer.
pub fn consumer_while_relaxing() -> Scenario {
    Scenario { name: "consumer while relaxing", consumer: true, ..relaxing() }
}

/// A leader shuts down for a switchover, and is cut off before its last commit has reached the followers.
pub fn consumer_during_shutdown() -> Scenario {
    Scenario {
        name: "consumer during shutdown",
        consumer: true,
        before: |turn| {
            turn.command(NodeId(1));
            turn.run_until(|turn| {
                matches!(turn.state.host(NodeId(1)).order, Some((_, Order::SealAndRestart, _)))
            });
            turn.isolate(NodeId(1));
            turn.commit(NodeId(1));
        },
        left: left(4, 1, 0),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM],
        ..hand_over()
    }
}

/// As [`lossless`], but for longer, and only whole nodes and links fail.
pub fn lossless_outages() -> Scenario {
    Scenario {
        leases: false,
        left: left(5, 1, 2),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, COMMITTED],
        ..Scenario::new("lossless outages", 3)
    }
}

/// A switchover.
pub fn hand_over() -> Scenario {
    Scenario {
        commands: vec![Command::SetLeader(NodeId(2))],
        left: left(3, 1, 0),
        reaches: &[HAND_OVER, SECOND_TERM],
        ..Scenario::new("hand-over", 3)
    }
}

/// As [`hand_over`], but the leader seals its WAL.
pub fn sealed_hand_over() -> Scenario {
    Scenario { name: "sealed hand-over", seals: true, reaches: &[SEALED, SECOND_TERM], ..hand_over() }
}

/// Four nodes, one of which is removed.
pub fn change() -> Scenario {
    Scenario {
        commands: vec![Command::RemoveNode(NodeId(4))],
        left: left(4, 1, 0),
        reaches: &[SETTLED, SECOND_TERM],
        ..Scenario::new("change", 4)
    }
}

/// Two leaders each remove one of four nodes. The first leader is cut off, so only its own disk has its
/// change, and the others elect the second one. (The counterexample of 2015 to Raft's membership changes.)
pub fn two_changes() -> Scenario {
    let mut model = Scenario::new("two changes", 4);
    model.config.settings.sync_standbys = 0;
    Scenario {
        commands: vec![Command::RemoveNode(NodeId(4)), Command::RemoveNode(NodeId(3))],
        before: |turn| {
            turn.isolate(NodeId(1));
            turn.command(NodeId(1));
            turn.run_until(|turn| turn.state.host(NodeId(2)).disk.hard.voted_for == Some(NodeId(2)));
        },
        left: left(14, 1, 0),
        faults: Faults { split: true, ..Faults::NONE },
        reaches: &[SETTLED, SECOND_TERM, THIRD_TERM],
        ..model
    }
}

/// The configuration was changed, and one of three nodes has not heard of that.
pub fn missed_change() -> Scenario {
    Scenario {
        commands: vec![Command::Set(vec![Setting::NoWalOnFollower(30_000)])],
        before: |turn| {
            turn.isolate(NodeId(3));
            turn.command(NodeId(1));
            turn.run_until(|turn| !turn.state.seen.settled.is_empty());
            turn.run_until(|turn| turn.state.host(NodeId(3)).state() == NodeState::Candidate);
        },
        left: left(3, 2, 0),
        reaches: &[SETTLED, SECOND_TERM],
        ..Scenario::new("missed change", 3)
    }
}

/// A leader that is cut off has written commits that no other node has. The next leader's acknowledged commit
/// is on a newer timeline, whose WAL ends at the same LSN.
pub fn two_tails() -> Scenario {
    Scenario {
        leases: false,
        before: |turn| {
            turn.isolate(NodeId(1));
            turn.commit(NodeId(1));
            turn.commit(NodeId(1));
            turn.run_until(|turn| turn.state.host(NodeId(3)).server.receiver == Some(NodeId(2)));
            turn.run_until(|turn| turn.state.host(NodeId(3)).server.streaming && turn.state.queue.is_empty());
            turn.commit(NodeId(2));
            turn.run_until(|turn| !turn.state.seen.acknowledged.is_empty() && turn.state.queue.is_empty());
        },
        left: left(4, 2, 0),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, THIRD_TERM, COMMITTED],
        ..Scenario::new("two tails", 3)
    }
}

/// A switchover is announced, but the target cannot answer. It believes at once that it has received all WAL
/// of the leader.
pub fn unanswered_hand_over() -> Scenario {
    Scenario {
        impatient: true,
        rates: vec![FAST, FAST, FAST],
        commands: vec![Command::SetLeader(NodeId(2))],
        before: |turn| {
            let told =
                |turn: &Turn| matches!(turn.state.host(NodeId(2)).order, Some((_, Order::AwaitEnd, _)));
            turn.command(NodeId(1));
            turn.run_until(told);
            turn.cut(NodeId(1), NodeId(2));
            turn.state.queue.retain(|item| item.is_not_for(NodeId(1)));
        },
        left: left(1, 2, 0),
        reaches: &[SECOND_TERM],
        ..Scenario::new("unanswered hand-over", 3)
    }
}

/// Node 3 has voted for the second leader, and may then come back with an old copy of its state files. The
/// copy is so old that all nodes have already heard the incarnation with which node 3 then starts. So has the
/// first leader, which was restarted and reaches nobody.
pub fn put_back() -> Scenario {
    Scenario { before: |turn| third_elects_second(turn, 2), name: "put back", ..put_back_by_one() }
}

/// As [`put_back`], but the copy is newer: node 3 starts with the same incarnation number as when it voted.
pub fn put_back_by_one() -> Scenario {
    Scenario {
        before: |turn| third_elects_second(turn, 1),
        left: left(4, 2, 1),
        faults: Faults { split: true, put_back: Some(NodeId(3)), ..Faults::NONE },
        reaches: &[SECOND_TERM],
        ..Scenario::new("put back by one", 3)
    }
}

/// Restarts node 3 so many times, and all nodes hear of that. Then node 1 is cut off, node 3 votes for node
/// 2, and node 1 is restarted without a connection to the others.
fn third_elects_second(turn: &mut Turn, starts: u32) {
    let restart = |turn: &mut Turn, id| {
        turn.kill(id);
        turn.state.late.clear();
        turn.start(id, None);
    };
    for _ in 0..starts {
        restart(turn, NodeId(3));
        turn.run_until(|turn| turn.steady());
    }
    turn.isolate(NodeId(1));
    turn.run_until(|turn| turn.state.host(NodeId(2)).leads());
    restart(turn, NodeId(1));
    // Goes on until node 1 has given up waiting for the positions of all voters, as a starting node does.
    let patient_until = turn.state.now + 12;
    turn.run_until(|turn| turn.state.open_gates(turn.model) == 1 && turn.state.now > patient_until);
}

/// Besides the leader only node 3 has the last acknowledged commit, and node 3 may not lead.
pub fn holder_that_cannot_lead() -> Scenario {
    holder("holder that cannot lead", Member { can_be_leader: false, ..member(Mode::Regular) })
}

/// As [`holder_that_cannot_lead`], but it is a referee that receives WAL.
pub fn referee_with_wal() -> Scenario {
    holder("referee with WAL", member(Mode::RefereeWithWal))
}

fn holder(name: &'static str, holder: Member) -> Scenario {
    let mut model = Scenario::new(name, 3);
    model.config.members.insert(NodeId(3), holder);
    Scenario {
        leases: false,
        before: |turn| {
            turn.cut(NodeId(1), NodeId(2));
            turn.commit(NodeId(1));
            turn.run_until(|turn| !turn.state.seen.acknowledged.is_empty() && turn.state.queue.is_empty());
        },
        left: left(4, 1, 0),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM],
        ..model
    }
}

/// Two nodes and a referee.
pub fn referee() -> Scenario {
    let mut model = Scenario::new("referee", 3);
    model.config.members.insert(NodeId(3), member(Mode::Referee));
    Scenario { left: left(4, 2, 0), reaches: &[SECOND_TERM], ..model }
}

/// Two nodes and a referee in relaxed mode. The standby was cut off, and the leader has written that it has no vote any
/// more, so that commits need not wait for it. At this moment the leader is cut off itself, and nobody else knows that.
pub fn relaxing() -> Scenario {
    let mut model = referee();
    model.config.settings.sync_standbys_min = 0;
    Scenario {
        name: "relaxing",
        leases: false,
        before: |turn| {
            turn.cut(NodeId(1), NodeId(2));
            turn.run_until(|turn| turn.state.host(NodeId(1)).disk.config.settings.is_relaxed());
            turn.isolate(NodeId(1));
            turn.lose_messages_of(NodeId(1));
        },
        left: left(4, 1, 1),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM],
        ..model
    }
}

/// As [`relaxing`], but the referee knows it, and the leader has committed alone. The standby comes back and streams, but
/// the newest commit is still on its way.
pub fn relaxed() -> Scenario {
    Scenario {
        name: "relaxed",
        before: |turn| {
            turn.isolate(NodeId(2));
            turn.run_until(|turn| turn.state.host(NodeId(3)).disk.config.settings.is_relaxed());
            turn.run_until(|turn| turn.state.queue.is_empty());
            turn.heal();
            turn.run_until(|turn| turn.state.host(NodeId(2)).server.streaming);
            // The standby counts as back only if it makes progress.
            turn.commit(NodeId(1));
            turn.pull(NodeId(2));
            turn.commit(NodeId(1));
            turn.state.queue.retain(|item| *item != Item::Pull(NodeId(2)));
            turn.state.hold(Item::Pull(NodeId(2)));
        },
        left: left(4, 1, 0),
        reaches: &[SECOND_TERM, COMMITTED],
        ..relaxing()
    }
}

/// Relaxed mode has taken the standby's vote, and the leader has committed alone. The referee is cut off when the standby returns, and the
/// leader has just transferred its vote, which no other member knows yet.
pub fn vote_transfer() -> Scenario {
    let mut model = relaxing();
    model.config.settings.apply_default_level();
    model.config.derive_standbys();
    Scenario {
        name: "vote_transfer",
        before: |turn| {
            turn.isolate(NodeId(2));
            turn.run_until(|turn| turn.state.host(NodeId(3)).disk.config.settings.vote_transfer_in.is_some());
            turn.run_until(|turn| turn.state.queue.is_empty());
            turn.commit(NodeId(1));
            turn.heal();
            turn.isolate(NodeId(3));
            turn.run_until(|turn| turn.state.host(NodeId(1)).disk.config.members[&NodeId(3)].joining);
        },
        left: left(4, 2, 1),
        reaches: &[SECOND_TERM, COMMITTED],
        ..model
    }
}

/// As [`relaxing`], but only the referee is cut off, and the standby has returned. The leader has just withdrawn its change.
pub fn withdrawn_relaxation() -> Scenario {
    Scenario {
        name: "withdrawn_relaxation",
        before: |turn| {
            let is_relaxed = |turn: &Turn| turn.state.host(NodeId(1)).disk.config.settings.is_relaxed();
            turn.cut(NodeId(1), NodeId(2));
            turn.run_until(is_relaxed);
            turn.heal();
            turn.isolate(NodeId(3));
            let told = |item: &Item| matches!(item, Item::Deliver(_, envelope) if envelope.to == NodeId(3));
            turn.state.queue.retain(|item| !told(item));
            turn.run_until(|turn| !is_relaxed(turn));
        },
        left: left(4, 2, 1),
        ..relaxing()
    }
}

/// As [`relaxing`] at the default level, but the leader has restarted, and reaches only the standby. It has just transferred the referee's
/// vote, while the other two members still have the configuration in which they are a quorum.
pub fn unconfirmed_relaxation() -> Scenario {
    Scenario {
        name: "unconfirmed_relaxation",
        before: |turn| {
            let is_joining =
                |turn: &Turn, id| turn.state.host(NodeId(1)).disk.config.members[&NodeId(id)].joining;
            turn.cut(NodeId(1), NodeId(2));
            turn.run_until(|turn| is_joining(turn, 2));
            turn.lose_messages_of(NodeId(1));
            turn.heal();
            turn.isolate(NodeId(3));
            turn.end(NodeId(1));
            turn.server_gone(NodeId(1));
            turn.lose_messages_of(NodeId(1));
            turn.start(NodeId(1), None);
            turn.run_until(|turn| is_joining(turn, 3));
        },
        ..vote_transfer()
    }
}

/// Four nodes, of which node 4 was cut off and nodes 2 and 3 received no WAL. The leader has just taken two votes. At this moment it is cut
/// off itself, and nobody else knows that.
pub fn two_votes() -> Scenario {
    let mut model = Scenario::new("two_votes", 4);
    model.config.settings.apply_default_level();
    model.config.derive_standbys();
    Scenario {
        leases: false,
        before: |turn| {
            turn.isolate(NodeId(4));
            turn.commit(NodeId(1));
            while turn.state.host(NodeId(1)).disk.config.voters().count() > 2 {
                assert!(turn.state.left.instants > 0, "the leader keeps all votes");
                turn.state.queue.retain(|item| !matches!(item, Item::Pull(_)));
                turn.next();
            }
            turn.heal();
            turn.isolate(NodeId(1));
            turn.lose_messages_of(NodeId(1));
            turn.state.queue.retain(|item| !matches!(item, Item::Pull(_)));
        },
        left: left(4, 1, 1),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, COMMITTED],
        ..model
    }
}

/// Three nodes in relaxed mode. Node 3 is cut off, and has lost its vote while node 2 received nothing and the leader committed alone.
/// Node 2 streams again, but the newest commit is still on its way. Once it has that, node 3 gets its vote back.
pub fn returned_vote() -> Scenario {
    let mut model = Scenario::new("returned_vote", 3);
    model.config.settings.apply_default_level();
    model.config.derive_standbys();
    Scenario {
        leases: false,
        before: |turn| {
            let is_relaxed = |turn: &Turn| turn.state.host(NodeId(2)).disk.config.settings.is_relaxed();
            let withhold_wal =
                |turn: &mut Turn| turn.state.queue.retain(|item| *item != Item::Pull(NodeId(2)));
            turn.isolate(NodeId(3));
            turn.commit(NodeId(1));
            withhold_wal(turn);
            while !is_relaxed(turn) || !turn.state.queue.is_empty() {
                turn.next();
                withhold_wal(turn);
            }
            assert!(turn.state.host(NodeId(1)).disk.config.members[&NodeId(3)].joining);
            turn.commit(NodeId(1));
            turn.pull(NodeId(2));
            turn.commit(NodeId(1));
            withhold_wal(turn);
            turn.state.hold(Item::Pull(NodeId(2)));
        },
        left: left(5, 1, 0),
        faults: Faults::COARSE,
        reaches: &[SECOND_TERM, COMMITTED],
        ..model
    }
}

/// A controller may be killed and started again while its server goes on.
pub fn respawn() -> Scenario {
    Scenario {
        faults: Faults { respawn: true, late: true, ..Faults::COARSE },
        left: left(3, 2, 0),
        reaches: &[SECOND_TERM],
        ..Scenario::new("respawn", 3)
    }
}

/// As [`respawn`], with acknowledged commits, but without leases and without promises to the leader. Node 3
/// is frozen from the beginning, so that both faults can happen to the other nodes.
pub fn respawn_lossless() -> Scenario {
    Scenario {
        leases: false,
        before: |turn| turn.state.frozen = Some(NodeId(3)),
        left: left(2, 2, 1),
        reaches: &[COMMITTED],
        name: "respawn lossless",
        ..respawn()
    }
}

/// A follower does not hear its leader. Its connections may also be refused although the other host is alive,
/// as by a firewall.
pub fn refused() -> Scenario {
    Scenario {
        name: "refused",
        faults: Faults { refuse: true, late: true, ..Faults::COARSE },
        left: left(2, 2, 0),
        reaches: &[SECOND_TERM],
        ..cut_off()
    }
}

/// A follower that does not hear its leader is elected with the vote of the third node. After that, the third
/// node may hear the old leader again.
pub fn change_of_sides() -> Scenario {
    Scenario {
        name: "change of sides",
        faults: Faults { split: true, ..Faults::NONE },
        left: left(14, 2, 0),
        reaches: &[SECOND_TERM, THIRD_TERM],
        ..cut_off()
    }
}

/// Somebody has promoted a server by hand, and its WAL lacks an acknowledged commit.
pub fn by_hand() -> Scenario {
    Scenario {
        leases: false,
        before: |turn| {
            turn.cut(NodeId(1), NodeId(3));
            turn.commit(NodeId(1));
            turn.run_until(|turn| !turn.state.seen.acknowledged.is_empty() && turn.state.queue.is_empty());
            turn.promote_by_hand(NodeId(3));
        },
        faults: Faults { promote: true, ..Faults::COARSE },
        left: left(4, 2, 0),
        reaches: &[SECOND_TERM],
        ..Scenario::new("by hand", 3)
    }
}

/// Three nodes and two referees that have no WAL. A quorum can then elect a leader that lacks a commit which
/// only two nodes have.
pub fn five_with_two_referees() -> Scenario {
    let mut model = Scenario::new("five with two referees", 5);
    for id in [4, 5] {
        model.config.members.insert(NodeId(id), member(Mode::Referee));
    }
    Scenario {
        leases: false,
        before: |turn| {
            turn.cut(NodeId(1), NodeId(3));
            turn.commit(NodeId(1));
            turn.run_until(|turn| !turn.state.seen.acknowledged.is_empty() && turn.state.queue.is_empty());
        },
        left: left(4, 1, 0),
        faults: Faults { split: true, ..Faults::NONE },
        ..model
    }
}

/// Node 1 is at site "a" and has the only vote. The others are at site "b".
fn two_sites(name: &'static str, count: u32) -> Scenario {
    let mut model = Scenario::new(name, count);
    model.config.settings.sync_standbys = 0;
    for (id, member) in &mut model.config.members {
        member.can_vote = id.0 == 1;
        member.site = if member.can_vote { "a" } else { "b" }.to_owned();
    }
    model
}

/// The votes and the leadership go to the other site. A node may fail, and the line break, at each step.
pub fn swap_of_sites() -> Scenario {
    Scenario {
        commands: vec![Command::Set(vec![Setting::VotingSite("b".to_owned())])],
        before: |turn| turn.command(NodeId(1)),
        left: left(3, 1, 0),
        faults: Faults { split: true, one_way: true, ..Faults::USUAL },
        reaches: &[HAND_OVER, STANDBY_SITE],
        ..two_sites("swap of sites", 3)
    }
}

/// Site "a" is lost and given up. Its power and the line come back in any order.
pub fn site_comes_back() -> Scenario {
    Scenario {
        before: |turn| {
            turn.isolate(NodeId(1));
            turn.power_off(NodeId(1));
            let missed = turn.state.now + 3;
            turn.run_until(|turn| turn.state.now >= missed);
            turn.step(NodeId(2), Input::Command(1, Command::ForceQuorum([NodeId(2)].into(), String::new())));
        },
        left: left(4, 1, 0),
        faults: Faults { kill: true, crash: true, heal: true, ..Faults::NONE },
        reaches: &[THIRD_TERM, REWOUND, STANDBY_SITE],
        ..two_sites("site comes back", 2)
    }
}

/// Replication is asynchronous, and the leader is shut down while its last commit is in transit. WAL and messages may be late.
pub fn shutdown() -> Scenario {
    let mut model = Scenario::new("shutdown", 3);
    model.config.settings.sync_standbys = 0;
    Scenario {
        before: |turn| {
            turn.commit(NodeId(1));
            turn.shut_down(NodeId(1));
        },
        left: left(4, 2, 0),
        faults: Faults { late: true, ..Faults::NONE },
        reaches: &[SECOND_TERM, COMMITTED],
        ..model
    }
}

/// Commits wait for site "b", whose only node has no vote. The other voter with WAL is cut off from the leader, and any one node may crash.
pub fn copy_at_other_site() -> Scenario {
    let mut model = two_sites("copy at other site", 4);
    let neighbour = Member { site: "a".to_owned(), ..member(Mode::Regular) };
    model.config.members.extend([(NodeId(2), neighbour), (NodeId(3), member(Mode::Referee))]);
    (model.config.settings.sync_sites, model.config.settings.sync_sites_now) = (1, 1);
    Scenario {
        before: |turn| turn.cut(NodeId(1), NodeId(2)),
        left: left(5, 1, 1),
        faults: Faults { kill: true, ..Faults::NONE },
        reaches: &[SECOND_TERM, COMMITTED],
        ..model
    }
}

/// As [`copy_at_other_site`], but the leader is cut off from all nodes while its lease still runs.
pub fn no_copy_at_other_site() -> Scenario {
    Scenario {
        name: "no copy at other site",
        before: |turn| turn.isolate(NodeId(1)),
        left: left(5, 0, 1),
        reaches: &[SECOND_TERM],
        ..copy_at_other_site()
    }
}

//! Tries logins with proposed client rules, before the rules are stored.
//!
//! A node has the rules in force only while a transaction of this command is open there. So nothing is left to undo if this command
//! or a server ends at any point.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use super::Cluster;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, Login, NoAnswer, Refusal, SqlError, describe};
use crate::{interrupt, ui};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const BEGIN_TRIAL: &str = "SELECT biha.try_client_rules()";

/// A login that the rules must not break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Attempt {
    Member {
        from: i32,
        to: i32,
    },
    /// An index into the caller's logins.
    Caller(usize),
}

/// Why each attempt has failed; `None` if it has succeeded.
type Results = BTreeMap<Attempt, Option<String>>;

struct Trial<'a> {
    /// In the transaction that stores the rules.
    leader: (i32, &'a mut Client),
    followers: Vec<(i32, Client)>,
    callers: Vec<Login>,
}

/// Fails if the rules that the leader's session proposes refuse a login that works now: of a member, or of `caller`. They are tried
/// on one follower, then on all followers, then also on the leader, where they stay in force until that session's transaction ends.
pub fn require_unbroken(cluster: &mut Cluster, caller: Option<&Login>) -> Result<()> {
    let Cluster { login, leader, view } = cluster;
    let leader = (view.leader.context("the cluster has no leader now")?, leader);
    let nodes = || view.nodes.iter().filter(|node| node.online && !node.is_referee());
    let mut followers = Vec::new();
    for node in nodes().filter(|node| node.id != leader.0) {
        match login.at(&node.host, node.port).connect_within(LOGIN_TIMEOUT) {
            Ok(client) => followers.push((node.id, client)),
            Err(error) => ui::note(&format!("the rules are not tried on node {}: {error:#}", node.id)),
        }
    }
    let mut callers = Vec::new();
    if let Some(caller) = caller {
        let mut places: Vec<_> = nodes().map(|node| (node.host.clone(), node.port)).collect();
        places.extend(caller.hosts.iter().cloned());
        places.sort();
        places.dedup();
        callers.extend(places.iter().map(|(host, port)| caller.at(host, *port)));
    }
    let mut trial = Trial { leader, followers, callers };
    let result = trial.run();
    // A session that has ended early has taken the rules back, so that the logins may have met the old ones.
    let ended: Vec<_> = trial
        .followers
        .iter_mut()
        .map(|(id, client)| on_node(*id, client.batch_execute("ROLLBACK")))
        .collect();
    result.and(ended.into_iter().collect())
}

impl Trial<'_> {
    fn run(&mut self) -> Result<()> {
        let before = self.attempt_all()?;
        let first = self.followers.len().min(1);
        for stage in [0..first, first..self.followers.len()].into_iter().filter(|stage| !stage.is_empty()) {
            for (id, client) in &mut self.followers[stage] {
                ui::say(&format!("trying the rules on node {id}"));
                on_node(*id, client.batch_execute(&format!("BEGIN; {BEGIN_TRIAL}")))?;
            }
            compare(&before, self.attempt_all()?)?;
        }
        let (id, leader) = &mut self.leader;
        ui::say(&format!("trying the rules on node {id}, the leader"));
        on_node(*id, leader.batch_execute(BEGIN_TRIAL))?;
        compare(&before, self.attempt_all()?)
    }

    /// The members make their attempts at the same time, because each may wait for a node that is down.
    fn attempt_all(&mut self) -> Result<Results> {
        let followers = self.followers.iter_mut().map(|(id, client)| (*id, client));
        let sessions = followers.chain([(self.leader.0, &mut *self.leader.1)]);
        let mut results = Results::new();
        thread::scope(|scope| -> Result<()> {
            let asked: Vec<_> = sessions
                .map(|(id, client)| {
                    (id, scope.spawn(|| client.query("SELECT id, error FROM biha.check_logins()", &[])))
                })
                .collect();
            for (from, thread) in asked {
                let rows = on_node(from, thread.join().map_err(|_| anyhow!("internal error"))?)?;
                results.extend(rows.iter().map(|row| (Attempt::Member { from, to: row.get(0) }, row.get(1))));
            }
            Ok(())
        })?;
        for (index, login) in self.callers.iter().enumerate() {
            // PostgreSQL counts the connections after it has authenticated the client.
            let is_full = |error: &_| NoAnswer::refusals(error) == [Refusal::TooManyConnections];
            let failure = login.connect_within(LOGIN_TIMEOUT).err().filter(|error| !is_full(error));
            results.insert(Attempt::Caller(index), failure.map(|error| format!("{error:#}")));
        }
        interrupt::check()?;
        Ok(results)
    }
}

fn on_node<T>(id: i32, answer: Result<T, SqlError>) -> Result<T> {
    answer.map_err(|error| {
        refused(format!(
            "nothing was stored, because the rules could not be tried on node {id}: {}",
            describe(&error)
        ))
    })
}

fn compare(before: &Results, now: Results) -> Result<()> {
    let mut worked = now.into_iter().filter(|(attempt, _)| before.get(attempt) == Some(&None));
    let Some((attempt, error)) = worked.find_map(|(attempt, error)| Some((attempt, error?))) else {
        return Ok(());
    };
    let (what, hint) = match attempt {
        Attempt::Member { from, to } => (
            format!("node {from} could no longer log in to node {to}"),
            format!(
                "On node {to}, put all rules that the members need above the line \"# END biha\" of pg_hba.conf."
            ),
        ),
        Attempt::Caller(_) => (
            "this login would be locked out".to_owned(),
            "Add a rule for this login. To store the rules anyway, add --force.".to_owned(),
        ),
    };
    Err(refused(format!("the rules were not stored, because {what}"))
        .detail(error.to_string())
        .hint(hint.to_string()))
}

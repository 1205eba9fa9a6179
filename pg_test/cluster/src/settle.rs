//! The conditions under which a healthy cluster has settled. They are those of `bihactl status --wait`, written again
//! so that the harness does not share a mistake with the program under test.

use anyhow::{Context, Result, ensure};

use crate::node::Node;

/// The configuration as one text. Each release derives `lossless` and its explanation in its own way.
const CONFIGURATION: &str = "
    SELECT concat_ws(' ', jsonb_agg(to_jsonb(c) - 'lossless' - 'lossless_why' ORDER BY id),
        nullif(current_setting('biha.sites', true), ''), nullif(current_setting('biha.voting_site', true), ''),
        nullif(current_setting('biha.given_up_nodes', true), ''), nullif(current_setting('biha.sync_sites', true), '0'),
        nullif(current_setting('biha.sync_sites_now', true), '0'))
    FROM biha.config() c";

/// What the leader has not put into effect yet; empty if there is nothing. Older releases lack some of the settings.
const PENDING: &str = "
    SELECT concat_ws(', ',
        CASE WHEN bool_or(joining) THEN 'a node is joining' END,
        CASE WHEN current_setting('biha.looks_read_only', true) = 'on' THEN 'new sessions are read-only' END,
        CASE WHEN nullif(current_setting('biha.sync_standbys', true), '')::int < max(sync_standbys)
                AND count(*) FILTER (WHERE can_vote AND mode <> 'referee') > 1
            THEN 'commits wait for fewer standbys than configured' END,
        CASE WHEN current_setting('biha.sync_sites_now', true) <> current_setting('biha.sync_sites', true)
                AND current_setting('biha.given_up_nodes', true) = ''
            THEN 'commits wait for fewer sites than configured' END,
        CASE WHEN current_setting('biha.sync_sites_behind', true) = 'on' THEN 'another site is behind' END)
    FROM biha.config()";

/// The state of one wait.
#[derive(Debug, Default)]
pub struct Settling {
    /// A term, and the end of its leader's WAL at the first poll in that term. It is fixed so that the wait ends under load.
    goal: Option<(u32, String)>,
}

impl Settling {
    /// Fails with the first condition that is not met. The followers must be known to stream in the leader's term.
    pub fn expect_settled(&mut self, leader: &Node, followers: &[&Node]) -> Result<()> {
        let term = leader.own_status()?.term;
        let goal = match self.goal.take().filter(|(of_term, _)| *of_term == term) {
            Some(goal) => goal,
            None => (term, leader.biha_value("SELECT pg_current_wal_flush_lsn()")?),
        };
        let (_, end) = self.goal.insert(goal);
        let pending = leader.biha_value(PENDING)?;
        ensure!(pending.is_empty(), "{pending}");
        let configuration = leader.biha_value(CONFIGURATION)?;
        let slots = ready_slots(leader)?;
        for node in followers {
            let id = node.id;
            let own = node.biha_value(CONFIGURATION)?;
            ensure!(
                own == configuration,
                "node {id} has the configuration {own}, and the leader {configuration}"
            );
            let replayed = node.biha_value(&format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"))?;
            ensure!(replayed == "t", "node {id} has not replayed the WAL up to {end}");
            for slot in &slots {
                ensure!(!lacks_copy(node, slot)?, "node {id} has no ready copy of slot {slot}");
            }
        }
        Ok(())
    }
}

fn ready_slots(leader: &Node) -> Result<Vec<String>> {
    if leader.biha_value("SELECT to_regprocedure('biha.kept_slots()') IS NULL")? == "t" {
        return Ok(Vec::new());
    }
    let rows = leader.biha("SELECT name FROM biha.kept_slots() WHERE ready")?;
    rows.into_iter().map(|mut row| row.remove(0).context("a slot has no name")).collect()
}

/// Does `biha.keep_slots` select this slot of the leader, while the follower has no ready copy?
fn lacks_copy(follower: &Node, slot: &str) -> Result<bool> {
    let sql = format!(
        "SELECT NOT EXISTS (SELECT FROM biha.kept_slots() WHERE name = '{slot}' AND ready)
            AND EXISTS (SELECT FROM regexp_split_to_table(current_setting('biha.keep_slots', true), ',') pattern
                        WHERE '{slot}' ~ ('^' || replace(trim(pattern), '*', '.*') || '$'))"
    );
    Ok(follower.biha_value(&sql)? == "t")
}

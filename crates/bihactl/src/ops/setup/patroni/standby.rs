//! What only the conversion of a Patroni standby does: it gives up Patroni's slots, and completes synchronous mode and the priorities.

use std::rc::Rc;

use anyhow::{Context, Result};
use biha_core::Level;

use super::health_checks::{Role, Standby};
use super::slots::{MemberSlot, drop_on_follower, drop_slot};
use super::translation::{DEFAULT_DELAY, Synchronous, split_rules};
use super::{Patroni, rules_in};
use crate::checks::Findings;
use crate::conf::BihaConf;
use crate::hint::bihactl;
use crate::ops::setup::options::NodeOptions;
use crate::plan::Step;
use crate::sql::{Client, ClusterView, Login, parameters, require_leader, superuser_session};
use crate::steps::{Addition, Leader};
use crate::ui;

/// The value of `--accept` for a standby's own rules.
const CLIENT_RULES: &str = "client-rules";

impl Patroni {
    /// Announces the conversion of a standby, and returns its further steps.
    pub fn plan_standby(
        self: &Rc<Self>,
        node: &NodeOptions,
        leader: &Leader,
        conf: &mut BihaConf,
    ) -> Result<Vec<Addition>> {
        let shared = parameters::current(&mut leader.client.borrow_mut())?.parameters;
        let mut findings = Findings::default();
        for (file, path) in self.rule_files.iter().filter(|(file, _)| !shared.rules(file).is_empty()) {
            if split_rules(file, &rules_in(path)?).is_some_and(|(rules, _)| rules == shared.rules(file)) {
                continue;
            }
            let show = format!(
                "To see those rules, run on a member's host: {}",
                bihactl("settings show").elsewhere()
            );
            if self.config.local["postgresql"][file].is_null() {
                let text = format!(
                    "\"{}\" differs from the cluster's rules, which will precede its lines",
                    path.display()
                );
                findings.warn(text, show);
            } else {
                let text = format!(
                    "this node has its own postgresql.{file}, which the cluster's rules would override"
                );
                let advice =
                    format!("{show}. To use them, remove that key from Patroni's file, and reload Patroni.");
                self.refuse_unless_accepted(&mut findings, CLIENT_RULES, &text, &advice);
            }
        }
        let role = self.role_in(&require_leader(&leader.login)?.1, 1)?;
        let verification = self.compare_checks(&mut findings, node, conf, role)?;
        findings.report()?;
        let (mut steps, mut carried) = (Vec::new(), Vec::new());
        if !self.config.can_lead() {
            carried.push("this node never leads (can_be_leader is off)".to_owned());
            let leader = leader.clone();
            steps.push(Addition::new(Some(Step::CreateSlot), "", move |work| {
                let id = i32::try_from(work.node.id.0)?;
                leader
                    .run(|client| client.execute("SELECT biha.set_can_be_leader($1, false)", &[&id]))
                    .map(drop)
            }));
        }
        steps.extend(self.takeover(conf, shared));
        // Patroni would create them again, and biha makes its own copies of the leader's slots.
        let copies: Vec<String> =
            self.slots.iter().filter(|slot| !slot.is_active).map(|slot| slot.name.clone()).collect();
        if !copies.is_empty() {
            let login = self.login.clone();
            steps.push(Addition::new(
                Some(Step::WriteIdentity),
                format!("dropping Patroni's copies of slots on this node: {}", copies.join(", ")),
                move |_| {
                    let mut session = superuser_session(&login)?;
                    copies.iter().try_for_each(|name| drop_slot(&mut session, name))
                },
            ));
        }
        steps.extend([self.completion(leader), verification]);
        self.announce(carried, node, conf);
        Ok(steps)
    }

    /// Makes those checks of [`Patroni::plan_standby`] that need no converted primary.
    pub fn check_standby_beforehand(&self, node: &NodeOptions, conf: &mut BihaConf) -> Result<()> {
        let mut findings = Findings::default();
        for (file, path) in &self.rule_files {
            let has_both = [&self.config.local, &self.config.dynamic]
                .iter()
                .all(|keys| !keys["postgresql"][file].is_null());
            if has_both && !self.config.has_dynamic_rules(file, &rules_in(path)?) {
                let text = format!(
                    "this node has its own postgresql.{file}. If the primary uses the dynamic {file}, those rules will override it"
                );
                let advice = format!(
                    "Remove that key here, and reload Patroni. Nothing is overridden if the primary's file has its own postgresql.{file} too."
                );
                self.refuse_unless_accepted(&mut findings, CLIENT_RULES, &text, &advice);
            }
        }
        self.compare_checks(&mut findings, node, conf, self.role_among(1, false))?;
        findings.report()?;
        self.announce(Vec::new(), node, conf);
        Ok(())
    }

    /// The synchronous mode after the conversion: Patroni's own, or otherwise that of the default level.
    pub(super) fn future_mode(&self, stays_asynchronous: bool) -> Option<Synchronous> {
        let default = Synchronous { standbys: 1, minimum: 0 };
        self.config.synchronous().or((!stays_asynchronous).then_some(default))
    }

    /// This node's role once so many followers have been added to this cluster.
    pub(super) fn role_in(&self, view: &ClusterView, added: i32) -> Result<Role> {
        Ok(self.role_among(followers(view)? + added, view.sync_standbys == 0))
    }

    /// This node's role in a cluster with so many followers.
    fn role_among(&self, followers: i32, stays_asynchronous: bool) -> Role {
        match self.server.standby {
            true => Role::Standby(Standby::among(followers, self.future_mode(stays_asynchronous))),
            false => Role::Primary,
        }
    }

    /// The step that needs a running member.
    fn completion(self: &Rc<Self>, leader: &Leader) -> Addition {
        let (patroni, leader) = (self.clone(), leader.clone());
        let slot = match MemberSlot::of(&self.config, &self.name) {
            MemberSlot::Dropped(slot) => format!("dropping the slot {slot} on the other nodes"),
            MemberSlot::Kept(slot) => format!("keeping the permanent slot {slot}"),
        };
        let mode = self.config.synchronous().map(|mode| {
            format!(
                "; setting synchronous replication (standbys: {}, at least {})",
                mode.standbys, mode.minimum
            )
        });
        Addition::new(None, format!("{slot}{}", mode.unwrap_or_default()), move |_| {
            patroni.complete_standby(&leader.login)
        })
    }

    /// Completes the conversion of a standby that runs as a member. `members` is the members' login.
    pub fn complete_standby(&self, members: &Login) -> Result<()> {
        let (mut leader, view) = require_leader(members)?;
        let followers = followers(&view)?;
        let level = view.durability.as_ref().map_or(Level::Async, |durability| durability.level);
        let is_strict = level > Level::Async && view.sync_standbys_min < 0;
        let mut statements = self
            .config
            .synchronous()
            .filter(|_| followers > 0)
            .map(|mode| mode.statements(followers, level.max(Level::Node), is_strict))
            .unwrap_or_default();
        // Nodes without a priority would otherwise be preferred to all others.
        statements.push(format!(
            "SELECT biha.set_priority(id, {DEFAULT_DELAY}) FROM biha.config() WHERE priority < 0 AND can_be_leader AND EXISTS (SELECT FROM biha.config() WHERE priority >= 0)"
        ));
        for statement in statements {
            leader.batch_execute(&statement).with_context(|| {
                format!("the node is a member, but this statement has failed in biha_db: {statement}")
            })?;
        }
        match MemberSlot::of(&self.config, &self.name) {
            MemberSlot::Dropped(slot) => drop_everywhere(&slot, &mut leader, members, &view)?,
            MemberSlot::Kept(slot) => ui::warn(
                &format!(
                    "the permanent slot \"{slot}\" is kept and retains WAL, although this node no longer uses it"
                ),
                &format!(
                    "Unless it has another consumer, run on the leader: SELECT pg_drop_replication_slot('{slot}')"
                ),
            ),
        }
        if view.nodes.len() == 2 {
            ui::warn(
                "with only two nodes, writes stop when either node stops",
                "Convert the next standby, or add a referee.",
            );
        }
        Ok(())
    }
}

fn followers(view: &ClusterView) -> Result<i32> {
    let members = view.nodes.iter().filter(|node| !node.is_referee() && !node.joining).count();
    Ok(i32::try_from(members.saturating_sub(1))?)
}

fn drop_everywhere(slot: &str, leader: &mut Client, members: &Login, view: &ClusterView) -> Result<()> {
    drop_slot(leader, slot).with_context(|| format!("could not drop the slot \"{slot}\" on the leader"))?;
    // A cascading standby has its slot on another standby.
    for node in view.nodes.iter().filter(|node| !node.is_referee() && Some(node.id) != view.leader) {
        let session = members.at(&node.host, node.port).connect();
        if let Err(error) = session.and_then(|mut session| drop_on_follower(&mut session, slot)) {
            ui::warn(
                &format!("node {} may still have the slot \"{slot}\": {error:#}", node.id),
                "Drop it with pg_drop_replication_slot().",
            );
        }
    }
    Ok(())
}

impl Synchronous {
    /// Commits must not wait for more followers than have been converted. The cluster has this level, which the operator has chosen and
    /// which must not become weaker.
    fn statements(self, followers: i32, level: Level, is_strict: bool) -> Vec<String> {
        let count = self.standbys.min(followers);
        // If Patroni has a minimum, the conversion of an earlier standby may have made the level strict.
        let is_strict_by_choice = is_strict && (self.minimum == 0 || level == Level::Site);
        let waits = is_strict_by_choice || self.minimum >= count;
        if count == 1 {
            let when = if waits { "wait" } else { "continue" };
            return vec![format!("SELECT biha.set_durability('{}', '{when}')", level.name())];
        }
        vec![
            format!("SELECT biha.set_sync_standbys({count})"),
            format!("SELECT biha.set_sync_standbys_min({})", if waits { -1 } else { self.minimum }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patronis_mode_does_not_weaken_the_chosen_level() {
        for (standbys, minimum, level, is_strict, last) in [
            (1, 0, Level::Node, false, "set_durability('node', 'continue')"),
            (1, 0, Level::Node, true, "set_durability('node', 'wait')"),
            (1, 0, Level::Site, false, "set_durability('site', 'continue')"),
            (1, 1, Level::Node, false, "set_durability('node', 'wait')"),
            (2, 0, Level::Node, false, "set_sync_standbys_min(0)"),
            (2, 0, Level::Node, true, "set_sync_standbys_min(-1)"),
            (2, 1, Level::Node, true, "set_sync_standbys_min(1)"),
            (2, 1, Level::Site, true, "set_sync_standbys_min(-1)"),
        ] {
            let mode = Synchronous { standbys, minimum };
            let statements = mode.statements(2, level, is_strict);
            assert_eq!(
                statements.last(),
                Some(&format!("SELECT biha.{last}")),
                "{mode:?} {level:?} {is_strict}"
            );
        }
    }
}

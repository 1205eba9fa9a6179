//! A copy of each commit at other sites (`biha.set_sync_sites()`).
//!
//! `synchronous_standby_names` cannot say "so many voters, and a node of another site". So PostgreSQL waits for the voters as always, and
//! the commit gate waits for the sites. Members without a vote count here.
//! `election/wal_wait.rs` has how an election finds the copies.

use serde::{Deserialize, Serialize};

use crate::command::CommandError;
use crate::config::ClusterConfig;
use crate::event::EventKind;
use crate::{Level, NodeId, Position, WhenUnavailable, commits_wait_for_sites};

use crate::node::barrier::FlushBarrier;
use crate::node::{Node, Role, invalid};

/// The sites for which a commit waits now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SiteRule {
    /// So many of the sites must have flushed it; 0 if it waits for none.
    pub count: u32,
    /// The members of each site that follow this leader. One of them is enough for its site.
    pub sites: Vec<Vec<NodeId>>,
}

impl SiteRule {
    /// Have enough sites a member of which this is true?
    pub fn is_met(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.sites.iter().filter(|members| members.iter().any(|id| has(*id))).count() >= self.count as usize
    }
}

impl Node {
    /// The sites for which a commit waits now.
    pub(in crate::node) fn site_rule(&self) -> SiteRule {
        let count = self.sites_awaited();
        if count == 0 || !matches!(self.role, Role::Leader(_)) {
            return SiteRule { count, sites: Vec::new() };
        }
        let follows = |id: &NodeId| self.is_followed_by(*id);
        // A leader without a site may be at any of them, so it waits for one more.
        let has_no_site = self.config.site_of(self.hard.node).is_empty();
        let sites = self.config.wal_members_at_other_sites(self.hard.node);
        let sites = sites.into_iter().map(|members| members.into_iter().filter(follows).collect());
        SiteRule { count: count + u32::from(has_no_site), sites: sites.collect() }
    }

    /// A higher number is in force at once, and a lower one when a quorum has it. A leader that is cut off may still have its lease when
    /// it misses the other site, and that site would elect the next one without knowing.
    fn sites_awaited(&self) -> u32 {
        let change = match &self.role {
            Role::Leader(leader) => leader.change.as_ref().filter(|change| !change.is_on_quorum()),
            _ => None,
        };
        let before = change.and_then(|change| change.old.last());
        before
            .into_iter()
            .map(|old| old.settings.sync_sites_now)
            .fold(self.config.settings.sync_sites_now, u32::max)
    }

    /// Refuses a change after which commits would wait for a site that does not exist.
    pub(in crate::node) fn check_sync_sites(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        let lacking = |config: &ClusterConfig| {
            config.settings.sync_sites_now.saturating_sub(config.max_sync_sites(|_| true))
        };
        let continues = new.settings.durability.level == Level::Site
            && new.settings.when_unavailable() == WhenUnavailable::Continue;
        if continues || lacking(new) <= lacking(&self.config) {
            return Ok(());
        }
        let (wanted, sites) = (new.settings.sync_sites_now, new.wal_members_by_site().len());
        Err(invalid(
            format!("sync_sites {wanted} needs nodes at {} sites, not at {sites}", u64::from(wanted) + 1),
            "Every commit would wait for a site that does not exist. Assign the nodes to sites with biha.site, add nodes, or \
             lower the requirement with biha.set_sync_sites or biha.set_durability.",
        ))
    }

    /// In relaxed mode, lets commits wait for fewer sites while some do not stream. In any mode, lets them wait for a site again that
    /// has caught up.
    pub(in crate::node) fn adjust_sync_sites(&mut self) {
        let settings = &self.config.settings;
        let (count, full) = (settings.sync_sites_now, settings.sync_sites);
        if full == 0 || !matches!(&self.role, Role::Leader(leader) if leader.is_free_to_change()) {
            return;
        }
        let left = self.config.max_sync_sites(|id| !self.is_missing(id));
        let back = self.config.max_sync_sites(|id| id == self.hard.node || self.is_caught_up(id));
        let new = match settings.sync_standbys_min {
            0.. if left < count => left,
            _ => back.min(full).max(count),
        };
        if new != count {
            let why = if new < count { "no node of a site streams" } else { "a site has caught up" };
            let cause = format!("{}: {why}", commits_wait_for_sites(new, full));
            self.record_event(EventKind::Config, &cause, Vec::new());
            let mut config = self.config.clone();
            config.settings.sync_sites_now = new;
            self.start_change(None, config);
        }
    }

    /// Commits wait for more sites from the moment of a change on. Those that were acknowledged before it get there later.
    pub(in crate::node) fn note_raised_sync_sites(&mut self, new: &mut ClusterConfig) {
        let count = new.settings.sync_sites_now;
        new.settings.sync_sites_behind &= count > 0;
        if count > self.config.settings.sync_sites_now
            && let Role::Leader(leader) = &mut self.role
        {
            new.settings.sync_sites_behind = true;
            leader.sites_barrier = FlushBarrier::New;
        }
    }

    /// Tells all members when the sites have those earlier commits. Only then may anybody say that none is lost with a site.
    pub(in crate::node) fn settle_sync_sites(&mut self) {
        let end = self.server.position_hint;
        let Role::Leader(leader) = &mut self.role else { return };
        if !self.config.settings.sync_sites_behind || !leader.is_free_to_change() {
            return;
        }
        leader.sites_barrier.advance(end);
        let Some(lsn) = leader.sites_barrier.position() else { return };
        let needed = Some(Position { timeline: leader.term.0, lsn });
        if self.site_rule().is_met(|id| self.peers.get(&id).is_some_and(|peer| peer.position >= needed)) {
            self.record_event(EventKind::Config, "other sites have every acknowledged commit", Vec::new());
            let mut config = self.config.clone();
            config.settings.sync_sites_behind = false;
            self.start_change(None, config);
        }
    }
}

//! Finds a follower that can be copied in the leader's place, to spare the leader.

use biha_core::{ClusterConfig, Mode, NodeId, Standing, Use};
use serde::Deserialize;

use super::server::{Failure, Source};
use crate::files::state_files;
use crate::lifecycle::messages::log;
use crate::members::conninfo;
use crate::settings::guc;

/// How often to check whether a follower has replayed enough, with a tenth of a second between.
const REPLAY_POLLS: u32 = 100;

/// A follower that can be copied.
pub struct Follower {
    pub id: NodeId,
    /// Its connection string.
    pub conninfo: String,
}

/// What the leader says, once this node's slot there is ready.
#[derive(Deserialize)]
struct Streams {
    /// Where the leader's WAL ended.
    end: String,
    /// The slots through which standbys stream, the one with the most WAL first.
    slots: Vec<String>,
}

impl Streams {
    /// The other members with data that stream, those of this node's site first. Those of other sites only if the leader is at another
    /// one, too: the network between the sites costs more than the leader's work.
    fn members(&self, config: &ClusterConfig, own: NodeId) -> Vec<NodeId> {
        let has_data = |id: &NodeId| config.members.get(id).is_some_and(|m| m.mode == Mode::Regular);
        let member = |slot: &String| config.members.keys().copied().find(|id| id.server_name() == *slot);
        let site = |id: &NodeId| config.members.get(id).map(|member| &member.site);
        let is_far = |id: &NodeId| site(id) != site(&own);
        // The last leader has made this version of the configuration.
        let leader_is_far = is_far(&config.version.leader);
        let streams = self.slots.iter().filter_map(member).filter(|id| *id != own && has_data(id));
        let mut members: Vec<NodeId> = streams.filter(|id| leader_is_far || !is_far(id)).collect();
        members.sort_by_key(is_far);
        members
    }
}

/// The follower that is best to copy; `None` if none can be. This node's slot on the leader must be ready.
///
/// The copy has to have all WAL that the leader has now. The leader keeps only what comes later for this node, which may also have
/// confirmed commits before that.
pub fn find(leader: &Source<'_>) -> Result<Option<Follower>, Failure> {
    // Before its first checkpoint as leader a copy would still be of the old timeline.
    let mut rows: Vec<Streams> = leader.rows(
        "SELECT pg_current_wal_flush_lsn() AS \"end\", \
         ARRAY(SELECT slot_name FROM pg_replication_slots WHERE active AND slot_type = 'physical' \
               ORDER BY restart_lsn DESC) AS slots \
         FROM pg_control_checkpoint() \
         WHERE timeline_id = ('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int",
    )?;
    let Some(streams) = rows.pop() else { return Ok(None) };
    let config = state_files::files().load_config().map_err(|e| e.to_string())?;
    let standings = leader.standings()?;
    for id in streams.members(&config, guc::node_id()) {
        let conninfo = conninfo::for_repair_by_member(&config, id)?;
        match why_not(&Source { conninfo: &conninfo }, standings.of(id), leader, &streams.end) {
            Ok(None) => return Ok(Some(Follower { id, conninfo })),
            Ok(Some(why)) => log(&format!("node {id} cannot be copied: {why}"), None),
            Err(Failure::Failed(why)) => log(&format!("node {id} cannot be copied: {}", why.text), None),
            Err(stopped) => return Err(stopped),
        }
    }
    Ok(None)
}

/// Why this follower cannot be copied. `standing` is what the leader knows of it.
fn why_not(
    follower: &Source<'_>,
    standing: Standing,
    leader: &Source<'_>,
    end: &str,
) -> Result<Option<&'static str>, Failure> {
    follower.check_readable()?;
    match standing.max(follower.standings()?.own()) {
        standing if standing.allows(Use::SupplyCopy) => {}
        Standing::Pending => return Ok(Some("its last repair is not verified")),
        _ => return Ok(Some("its data is in doubt")),
    }
    if follower.tablespaces()? != leader.tablespaces()? {
        return Ok(Some("its tablespace locations differ from the leader's"));
    }
    if leader.has_checksums()? && !follower.has_checksums()? {
        return Ok(Some("unlike the leader, it has no data checksums"));
    }
    let has_replayed = format!("pg_last_wal_replay_lsn() >= '{end}'");
    follower.execute(&[&format!(
        "DO $$BEGIN FOR i IN 1..{REPLAY_POLLS} LOOP EXIT WHEN {has_replayed}; PERFORM pg_sleep(0.1); END LOOP; END$$"
    )])?;
    let is_fit: bool = follower.value(&format!("(pg_is_in_recovery() AND {has_replayed}) IS TRUE"))?;
    Ok((!is_fit).then_some("it has not replayed what the leader had written"))
}

#[cfg(test)]
mod tests {
    use biha_core::{ConfigVersion, Member};

    use super::*;

    #[test]
    fn no_copy_crosses_the_network_between_sites_for_nothing() {
        let member = |(id, site): (u32, &str)| {
            let member = Member::new("db", 5432, 6432, Mode::Regular);
            (NodeId(id), Member { site: site.to_owned(), ..member })
        };
        let slots = ["biha_node_4", "biha_node_3", "barman", "biha_node_2"];
        let streams = Streams { end: "0/1".to_owned(), slots: slots.map(str::to_owned).to_vec() };
        let copied = |sites: [&str; 4], leader| {
            let members = (1..).zip(sites).map(member).collect();
            let version = ConfigVersion { leader: NodeId(leader), ..ConfigVersion::default() };
            let config = ClusterConfig { version, members, ..ClusterConfig::default() };
            streams.members(&config, NodeId(2)).into_iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(copied(["", "", "", ""], 1), [4, 3]);
        assert_eq!(copied(["a", "b", "b", "a"], 1), [3, 4], "the leader is far");
        assert_eq!(copied(["b", "b", "b", "a"], 1), [3], "the leader is near");
    }
}

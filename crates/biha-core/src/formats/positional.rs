//! Versions 1 to 3 of the configuration, in which a field is known only by its position.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{ClusterConfig, ConfigVersion, Lossless, Member, Mode, NodeId, Settings, Term};

/// Version 1 of [`ConfigVersion`], which all formats have. The epoch is the upper half of the counter.
#[derive(Serialize, Deserialize)]
struct ConfigVersionV1 {
    term: Term,
    seq: u64,
    leader: NodeId,
}

impl Serialize for ConfigVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ConfigVersion { epoch, term, seq, leader } = *self;
        ConfigVersionV1 { term, seq: (u64::from(epoch) << 32) | u64::from(seq), leader }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ConfigVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ConfigVersionV1 { term, seq, leader } = ConfigVersionV1::deserialize(deserializer)?;
        Ok(ConfigVersion { epoch: (seq >> 32) as u32, term, seq: seq as u32, leader })
    }
}

/// Version 1 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV1 {
    version: ConfigVersion,
    members: BTreeMap<NodeId, MemberV1>,
    settings: SettingsV1,
    stale_quorums: bool,
}

impl From<&ClusterConfig> for ConfigV1 {
    fn from(config: &ClusterConfig) -> Self {
        // Version 3 adds the nodes that were evicted.
        let ClusterConfig { version, members, settings, stale_quorums, given_up: _ } = config;
        ConfigV1 {
            version: *version,
            members: members.iter().map(|(id, member)| (*id, member.into())).collect(),
            settings: settings.into(),
            stale_quorums: *stale_quorums,
        }
    }
}

impl From<ConfigV1> for ClusterConfig {
    fn from(config: ConfigV1) -> Self {
        let ConfigV1 { version, members, settings, stale_quorums } = config;
        ClusterConfig {
            version,
            members: members.into_iter().map(|(id, member)| (id, member.into())).collect(),
            settings: settings.into(),
            stale_quorums,
            given_up: BTreeMap::new(),
        }
    }
}

/// Version 1 of [`Member`].
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberV1 {
    host: String,
    port: u16,
    biha_port: u16,
    mode: Mode,
    can_be_leader: bool,
    can_vote: bool,
    priority: i32,
    joining: bool,
}

impl From<&Member> for MemberV1 {
    fn from(member: &Member) -> Self {
        // Version 3 adds the site.
        let Member { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining, site: _ } =
            member.clone();
        MemberV1 { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining }
    }
}

impl From<MemberV1> for Member {
    fn from(member: MemberV1) -> Self {
        let MemberV1 { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining } = member;
        let site = String::new();
        Member { host, port, biha_port, mode, can_be_leader, can_vote, priority, joining, site }
    }
}

/// Version 1 of [`Settings`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SettingsV1 {
    heartbeat_send_period: u32,
    heartbeat_max_lost: u32,
    nquorum: Option<u32>,
    minnodes: Option<u32>,
    no_wal_on_follower: u32,
    sync_standbys: u32,
    /// The minimum of relaxed mode. While a lower number of standbys is in force, this is minimum + [`LOWERED_FACTOR`] × the number
    /// that was set.
    sync_standbys_min: i32,
    lossless: Lossless,
}

/// See [`SettingsV1::sync_standbys_min`]. A cluster has far fewer members.
const LOWERED_FACTOR: i32 = 1000;

impl From<&Settings> for SettingsV1 {
    fn from(settings: &Settings) -> Self {
        let Settings {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min,
            sync_standbys_lowered_from,
            lossless,
            // Later versions add these.
            service_mode: _,
            voting_site: _,
            sync_sites: _,
            sync_sites_now: _,
            sync_sites_behind: _,
            durability: _,
            level_origin: _,
            vote_transfer_in: _,
            former_voters: _,
            schedule: _,
            switchover_from: _,
            encryption: _,
            max_loss: _,
            max_replay_lag: _,
            restore: _,
            unknown: _,
        } = *settings;
        let full = sync_standbys_lowered_from.and_then(|full| i32::try_from(full).ok()).unwrap_or(0);
        SettingsV1 {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min: sync_standbys_min.saturating_add(full.saturating_mul(LOWERED_FACTOR)),
            lossless,
        }
    }
}

impl From<SettingsV1> for Settings {
    fn from(settings: SettingsV1) -> Self {
        let SettingsV1 {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min,
            lossless,
        } = settings;
        // The minimum is -1 if relaxed mode was turned off while the number was lowered.
        let multiple = (sync_standbys_min.saturating_add(1) / LOWERED_FACTOR).max(0);
        let full = u32::try_from(multiple).ok().filter(|full| *full > 0);
        let min = sync_standbys_min - multiple * LOWERED_FACTOR;
        Settings {
            heartbeat_send_period,
            heartbeat_max_lost,
            nquorum,
            minnodes,
            no_wal_on_follower,
            sync_standbys,
            sync_standbys_min: min,
            sync_standbys_lowered_from: full,
            lossless,
            ..Settings::default()
        }
    }
}

/// What version 3 adds to the configuration.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AddedV3 {
    /// Members without a site are not listed.
    sites: BTreeMap<NodeId, String>,
    voting_site: String,
    sync_sites: u32,
    sync_sites_now: u32,
    sync_sites_behind: bool,
    /// Each with its site.
    given_up: BTreeMap<NodeId, (MemberV1, String)>,
}

impl From<&ClusterConfig> for AddedV3 {
    fn from(config: &ClusterConfig) -> Self {
        AddedV3 {
            sites: config.sites(),
            voting_site: config.settings.voting_site.clone(),
            sync_sites: config.settings.sync_sites,
            sync_sites_now: config.settings.sync_sites_now,
            sync_sites_behind: config.settings.sync_sites_behind,
            given_up: config
                .given_up
                .iter()
                .map(|(id, node)| (*id, (node.into(), node.site.clone())))
                .collect(),
        }
    }
}

impl AddedV3 {
    pub(crate) fn put_into(self, config: &mut ClusterConfig) {
        for (id, site) in self.sites {
            config.members.entry(id).and_modify(|member| member.site = site);
        }
        config.settings.voting_site = self.voting_site;
        config.settings.sync_sites = self.sync_sites;
        config.settings.sync_sites_now = self.sync_sites_now;
        config.settings.sync_sites_behind = self.sync_sites_behind;
        config.given_up = self
            .given_up
            .into_iter()
            .map(|(id, (node, site))| (id, Member { site, ..node.into() }))
            .collect();
    }
}

/// Version 3 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV3 {
    v2: ConfigV2,
    added: AddedV3,
}

impl From<&ClusterConfig> for ConfigV3 {
    fn from(config: &ClusterConfig) -> Self {
        ConfigV3 { v2: config.into(), added: config.into() }
    }
}

impl From<ConfigV3> for ClusterConfig {
    fn from(config: ConfigV3) -> Self {
        let mut made = ClusterConfig::from(config.v2);
        config.added.put_into(&mut made);
        made
    }
}

/// What version 2 adds.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AddedV2 {
    service_mode: bool,
}

impl From<&ClusterConfig> for AddedV2 {
    fn from(config: &ClusterConfig) -> Self {
        AddedV2 { service_mode: config.settings.service_mode }
    }
}

impl AddedV2 {
    pub(crate) fn put_into(self, config: &mut ClusterConfig) {
        config.settings.service_mode = self.service_mode;
    }
}

/// Version 2 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV2 {
    v1: ConfigV1,
    added: AddedV2,
}

impl From<&ClusterConfig> for ConfigV2 {
    fn from(config: &ClusterConfig) -> Self {
        ConfigV2 { v1: config.into(), added: config.into() }
    }
}

impl From<ConfigV2> for ClusterConfig {
    fn from(config: ConfigV2) -> Self {
        let mut made = ClusterConfig::from(config.v1);
        config.added.put_into(&mut made);
        made
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lowered_number_is_stored_where_version_1_has_the_minimum() {
        for (stored, min, full) in [
            (-1, -1, None),
            (0, 0, None),
            (2, 2, None),
            (1000, 0, Some(1)),
            (3002, 2, Some(3)),
            (999, -1, Some(1)),
            (1999, -1, Some(2)),
        ] {
            let settings =
                Settings { sync_standbys_min: min, sync_standbys_lowered_from: full, ..Settings::default() };
            let written = SettingsV1::from(&settings);
            assert_eq!(written.sync_standbys_min, stored);
            assert_eq!(Settings::from(written), settings);
        }
    }
}

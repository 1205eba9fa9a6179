//! The released formats of the files `biha.conf` and `biha.state` ([`crate::image`]).
//!
//! The core works with [`ClusterConfig`](crate::ClusterConfig), which may change in each release. A released format never changes, so
//! each version has its own types here, with a conversion from and to the types of the core.
//!
//! Version 2 of the configuration is version 1, followed by service mode. Version 3 adds the sites of the members, the evicted members,
//! and more settings. Version 4 adds [numbered fields](numbered), and is the only version that is written.

pub(crate) mod codec;
mod numbered;
mod positional;
pub(crate) mod state;

pub(crate) use self::numbered::{ConfigV4, Fields};
pub(crate) use self::positional::{AddedV2, AddedV3, ConfigV1, ConfigV2, ConfigV3, MemberV1};

/// For serde's attribute `with`: a configuration in a message has the format in which it is stored, so that a node passes on the settings
/// of a later release.
pub(crate) mod as_stored {
    use serde::{Deserializer, Serializer, de, ser};

    use super::ConfigV4;
    use super::codec::{pack, unpack};
    use crate::ClusterConfig;

    pub fn serialize<S: Serializer>(config: &ClusterConfig, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = ConfigV4::try_from(config).and_then(|stored| pack(&stored));
        serializer.serialize_bytes(&bytes.map_err(ser::Error::custom)?)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<ClusterConfig>, D::Error> {
        let bytes: Vec<u8> = serde_bytes::deserialize(deserializer)?;
        let config = unpack::<ConfigV4>(&bytes).and_then(ClusterConfig::try_from);
        config.map(Box::new).map_err(de::Error::custom)
    }
}

//! Version 4 of the configuration: version 3, followed by numbered fields. A new setting takes the next number, 35 or above, and needs no
//! new version. A node keeps the fields that it does not know, and passes them on.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::codec::{self, WireError};
use super::positional::ConfigV3;
use crate::{ClusterConfig, Settings};

/// Field of [`Settings::durability`].
const DURABILITY: u16 = 4;
/// Field of [`Settings::schedule`].
const SCHEDULE: u16 = 9;
/// Field of [`Settings::encryption`].
const ENCRYPTION: u16 = 11;
/// Field of [`Settings::max_loss`].
const MAX_LOSS: u16 = 15;
/// Field of [`Settings::switchover_from`].
const SWITCHOVER_FROM: u16 = 24;
/// Field of [`Settings::max_replay_lag`].
const MAX_REPLAY_LAG: u16 = 25;
/// Field of [`Settings::restore`].
const RESTORE: u16 = 30;
/// Field of [`Settings::level_origin`].
const LEVEL_ORIGIN: u16 = 31;
/// Field of [`Settings::vote_transfer_in`].
const VOTE_TRANSFER_IN: u16 = 32;
/// Field of [`Settings::former_voters`].
const FORMER_VOTERS: u16 = 33;

/// Encoded values by their numbers. A field that has its default value is left out.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Fields(BTreeMap<u16, Vec<u8>>);

impl Fields {
    pub(crate) fn with<T: Serialize + Default + PartialEq>(
        mut self,
        number: u16,
        value: &T,
    ) -> Result<Self, WireError> {
        if *value != T::default() {
            self.0.insert(number, codec::pack(value)?);
        }
        Ok(self)
    }

    pub(crate) fn take<T: DeserializeOwned + Default>(&mut self, number: u16) -> Result<T, WireError> {
        self.0.remove(&number).map_or_else(|| Ok(T::default()), |bytes| codec::unpack(&bytes))
    }

    pub(crate) fn of_settings(settings: &Settings) -> Result<Self, WireError> {
        Fields(settings.unknown.clone())
            .with(DURABILITY, &settings.durability)?
            .with(LEVEL_ORIGIN, &settings.level_origin)?
            .with(VOTE_TRANSFER_IN, &settings.vote_transfer_in)?
            .with(FORMER_VOTERS, &settings.former_voters)?
            .with(SCHEDULE, &settings.schedule)?
            .with(ENCRYPTION, &settings.encryption)?
            .with(SWITCHOVER_FROM, &settings.switchover_from)?
            .with(MAX_REPLAY_LAG, &settings.max_replay_lag)?
            .with(RESTORE, &settings.restore)?
            .with(MAX_LOSS, &settings.max_loss)
    }

    pub(crate) fn put_into_settings(mut self, settings: &mut Settings) -> Result<(), WireError> {
        settings.durability = self.take(DURABILITY)?;
        settings.level_origin = self.take(LEVEL_ORIGIN)?;
        settings.vote_transfer_in = self.take(VOTE_TRANSFER_IN)?;
        settings.former_voters = self.take(FORMER_VOTERS)?;
        settings.schedule = self.take(SCHEDULE)?;
        settings.encryption = self.take(ENCRYPTION)?;
        settings.max_loss = self.take(MAX_LOSS)?;
        settings.switchover_from = self.take(SWITCHOVER_FROM)?;
        settings.max_replay_lag = self.take(MAX_REPLAY_LAG)?;
        settings.restore = self.take(RESTORE)?;
        settings.unknown = self.0;
        Ok(())
    }
}

/// Version 4 of [`ClusterConfig`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfigV4 {
    v3: ConfigV3,
    fields: Fields,
}

impl TryFrom<&ClusterConfig> for ConfigV4 {
    type Error = WireError;

    fn try_from(config: &ClusterConfig) -> Result<Self, WireError> {
        Ok(ConfigV4 { v3: config.into(), fields: Fields::of_settings(&config.settings)? })
    }
}

impl TryFrom<ConfigV4> for ClusterConfig {
    type Error = WireError;

    fn try_from(config: ConfigV4) -> Result<Self, WireError> {
        let mut made = ClusterConfig::from(config.v3);
        config.fields.put_into_settings(&mut made.settings)?;
        Ok(made)
    }
}

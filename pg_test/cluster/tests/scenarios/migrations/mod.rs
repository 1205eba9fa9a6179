//! Upgrades, and the ways into and out of a cluster.

pub mod coming_from;
pub mod enabling_checksums;
pub mod in_place_upgrade;
pub mod major_upgrade;
pub mod moving;
pub mod patroni;
pub mod stored_data;
pub mod unconfigured;
pub mod upgrade;
pub mod way_out_and_back;
pub mod without_biha;

//! Members that are added, moved, copied and removed, referees, and sites.

pub mod adding_nodes;
pub mod addresses;
pub mod copies;
pub mod lost_site;
pub mod membership_under_load;
pub mod older_memory;
pub mod one_server_per_directory;
pub mod referee;
pub mod referee_with_wal;
pub mod sites;
pub mod snapshots;

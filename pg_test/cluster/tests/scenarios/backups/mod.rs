//! The archive, backups and restores.

pub mod aging;
pub mod archive;
pub mod archive_answers;
pub mod archives;
pub mod backup_chain;
pub mod backup_tools;
pub mod confined_servers;
pub mod forced_archive_replay;
pub mod incremental_backups;
pub mod owed_wal;
pub mod point_in_time;
pub mod rehearsal;
pub mod restore;
pub mod restore_in_place;
pub mod restore_targets;
pub mod standby_site;
pub mod stands_aside;
pub mod wal_checks;

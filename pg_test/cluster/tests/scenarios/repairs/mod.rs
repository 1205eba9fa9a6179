//! Rewinds, re-clones and repairs of pages.

pub mod autoreclone;
pub mod damaged_pages;
pub mod damaged_records;
pub mod error_details;
pub mod foreign_files;
pub mod intact_copy;
pub mod late_rewind;
pub mod lost_hints;
pub mod rebuilt_data;
pub mod repair_source;
pub mod replaced_data;
pub mod replaced_space;
pub mod rewind_interrupted;
pub mod transfers;
pub mod unreplayed_wal;
pub mod wal_trimming;

//! The pages and files of relations, the buffers, and the commit log.

pub mod block;
pub mod block_range;
pub(super) mod brin;
pub mod buffer_cache;
pub mod catalog_files;
pub mod copied_maps;
pub mod heap_page;
pub mod live_pages;
pub mod page_digest;
pub mod page_scan;
pub mod prewarm_queue;
pub mod raw_catalog;
pub mod relation;
pub mod spgist;
pub mod table_counters;
pub mod unlogged_lsn;
pub mod visibility_map;
pub mod wal_effects;
pub mod xact_log;

//! Gives standbys the maps of a database that `CREATE DATABASE … STRATEGY wal_log` has copied.
//!
//! That statement logs every page without the bytes between `pd_lower` and `pd_upper` (`RelationCopyStorageUsingBuffer` in bufmgr.c).
//! Visibility maps and the range maps of BRIN indexes have their entries there, so standbys get empty maps. Once such a standby leads, it
//! does not log the changes that the other nodes' maps would need, and queries on those nodes return wrong rows.

use std::io;

use super::block::{self, Page};
use super::live_pages::block_count;
use super::{brin, page_scan};
use crate::pg::place::{Fork, Place};

/// Logs the whole pages of these maps. To be called before the statement commits, when no other session can use the database.
pub fn log(database: u32) -> io::Result<()> {
    page_scan::for_each_file_of(database, |_, first| {
        if first.block == 0 {
            log_fork(&first);
        }
        Ok(())
    })
}

fn log_fork(first: &Place) {
    let is_unlogged = Place { fork: Fork::Init, ..*first }.path().exists();
    let is_map_page: fn(&Page) -> bool = match first.fork {
        _ if is_unlogged => return,
        Fork::Visibility => |_| true,
        Fork::Main => brin::precedes_summaries,
        // PostgreSQL corrects a wrong free space map automatically.
        Fork::FreeSpace | Fork::Init => return,
    };
    for block in 0..block_count(first).unwrap_or(0) {
        let buffer = block::read_buffer(&Place { block, ..*first });
        if !is_map_page(&buffer.page()) {
            return buffer.release();
        }
        buffer.log_whole_page();
        buffer.release();
    }
}

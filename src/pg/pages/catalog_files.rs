//! Finds and locks the system catalog that a file belongs to, without a connection to the catalog's database.
//!
//! A connection reads several catalogs of its database, so a corrupt page in one of them prevents all connections.

use std::fs;

use biha_core::{Diagnostic, failure};
use pgrx::pg_sys;

use super::block::{self, Fork, Locked, Place, Stored};
use crate::pg::place::database_directory;

/// The file that names the files of shared catalogs, and of those catalogs that are needed to read pg_class (relmapper.c).
const MAP_FILE: &str = "pg_filenode.map";
/// `RELMAPPER_FILEMAGIC`.
const MAP_MAGIC: u32 = 0x0059_2717;
/// Where the checksum follows the `MAX_MAPPINGS` entries of a `RelMapFile`.
const MAP_CHECKSUM: usize = 8 + 8 * if pg_sys::PG_MAJORVERSION_NUM < 16 { 62 } else { 64 };
/// `sizeof(RelMapFile)`, which was padded before PostgreSQL 16.
const MAP_SIZE: usize = MAP_CHECKSUM + if pg_sys::PG_MAJORVERSION_NUM < 16 { 8 } else { 4 };

/// Checks the two files without which no session starts in the database of this block, or no server if the block is shared.
pub fn check_directory(place: &Place) -> Result<(), Diagnostic> {
    let directory = database_directory(place.database, place.tablespace);
    let map = fs::read(directory.join(MAP_FILE)).unwrap_or_default();
    let has_checksum =
        |(covered, rest): (&[u8], &[u8])| rest.starts_with(&crc32c::crc32c(covered).to_ne_bytes());
    if map.len() < MAP_SIZE || !has_checksum(map.split_at(MAP_CHECKSUM)) {
        return Err(failure!("the file {MAP_FILE} is missing or corrupt"));
    }
    let version = fs::read_to_string(if place.database == 0 {
        "PG_VERSION".into()
    } else {
        directory.join("PG_VERSION")
    });
    match version.is_ok_and(|text| text.trim().parse() == Ok(pg_sys::PG_MAJORVERSION_NUM)) {
        true => Ok(()),
        false => Err("the file PG_VERSION is missing or corrupt".into()),
    }
}

/// Whether the relation map names this file. To answer that, no page is read.
pub fn is_mapped(place: &Place) -> bool {
    relation_map(place).iter().any(|(_, file)| *file == place.file)
}

/// Locks the catalog that has this file until the end of the transaction, and returns its OID. `None` if no catalog has the file.
pub fn lock(place: &Place) -> Option<u32> {
    if place.database != 0 {
        let mode = pg_sys::RowExclusiveLock as pg_sys::LOCKMODE;
        // SAFETY: a transaction is open. A new connection takes the same lock, which keeps the database from being dropped,
        // moved or copied.
        unsafe { pg_sys::LockSharedObject(pg_sys::DatabaseRelationId, place.database.into(), 0, mode) };
    }
    let catalog = find(place)?;
    let mut id = pg_sys::LockRelId { relId: catalog.into(), dbId: place.database.into() };
    // SAFETY: a transaction is open, and the function only reads the identifier.
    unsafe { pg_sys::LockRelationId(&raw mut id, pg_sys::AccessShareLock as pg_sys::LOCKMODE) };
    // VACUUM FULL or REINDEX may have given the catalog another file before the lock was granted.
    find(place).filter(|now| *now == catalog)
}

fn find(place: &Place) -> Option<u32> {
    let map = relation_map(place);
    if let Some((catalog, _)) = map.iter().find(|(_, file)| *file == place.file) {
        return Some(*catalog);
    }
    let (_, pg_class) = *map.iter().find(|(catalog, _)| *catalog == pg_sys::RelationRelationId.to_u32())?;
    for block in 0.. {
        pgrx::check_for_interrupts();
        let rows = Place { file: pg_class, fork: Fork::Main, block, ..*place };
        let buffer = match block::read_file(&rows) {
            Stored::Nothing => break,
            Stored::Sound(_) => block::read_buffer(&rows),
            Stored::Damaged { .. } => continue,
        };
        let found = find_in_page(&buffer, place.file);
        buffer.release();
        if found.is_some() {
            return found;
        }
    }
    None
}

/// The OID of the catalog with this file, if a page of pg_class has its current row.
fn find_in_page(buffer: &Locked, file: u32) -> Option<u32> {
    // SAFETY: the buffer is pinned and locked, and holds a valid page of pg_class. The data of each normal item begins with the
    // fixed-length columns of `FormData_pg_class`.
    unsafe {
        let page = pg_sys::BufferGetPage!(buffer.id()).get().cast::<std::ffi::c_void>();
        let last = pg_sys::PageGetMaxOffsetNumber!(page).get() as pg_sys::OffsetNumber;
        (1..=last).find_map(|offset| {
            let item = pg_sys::PageGetItemId!(page, offset).get();
            if (*item).lp_flags() != pg_sys::LP_NORMAL {
                return None;
            }
            let header = pg_sys::PageGetItem!(page, item).get().cast::<pg_sys::HeapTupleHeaderData>();
            let row = header.byte_add((*header).t_hoff.into()).cast::<pg_sys::FormData_pg_class>();
            let mut tuple = pg_sys::HeapTupleData {
                t_len: (*item).lp_len(),
                t_self: (*header).t_ctid,
                t_tableOid: pg_sys::RelationRelationId,
                t_data: header,
            };
            let oid = (*row).oid.to_u32();
            let snapshot = &raw mut pg_sys::SnapshotSelfData;
            let is_match = (*row).relfilenode.to_u32() == file
                && oid < pg_sys::FirstNormalObjectId
                && pg_sys::HeapTupleSatisfiesVisibility(&raw mut tuple, snapshot, buffer.id());
            is_match.then_some(oid)
        })
    }
}

/// The OID and the file of each mapped catalog in the directory of this block. Only the default tablespace of a database has
/// catalogs, and a map.
pub fn relation_map(place: &Place) -> Vec<(u32, u32)> {
    let path = database_directory(place.database, place.tablespace).join(MAP_FILE);
    fs::read(path).map(|bytes| parse_map(&bytes)).unwrap_or_default()
}

/// Reads a `RelMapFile`: the magic number, the number of entries, and the entries.
fn parse_map(bytes: &[u8]) -> Vec<(u32, u32)> {
    let words: Vec<u32> = bytes.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect();
    let [MAP_MAGIC, count, entries @ ..] = words.as_slice() else { return Vec::new() };
    entries.as_chunks().0.iter().take(*count as usize).map(|[catalog, file]| (*catalog, *file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_used_entries_of_a_relation_map_count() {
        let map =
            |words: &[u32]| parse_map(&words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>());
        assert_eq!(map(&[MAP_MAGIC, 2, 1259, 16400, 1249, 1249, 7, 7]), [(1259, 16400), (1249, 1249)]);
        assert_eq!(map(&[MAP_MAGIC, u32::MAX, 1259, 1259, 7]), [(1259, 1259)]);
        assert_eq!(map(&[0, 1, 1259, 1259]), []);
        assert_eq!(map(&[]), []);
    }
}

//! Lists databases and their relations from the pages of the catalogs, as CREATE DATABASE does. That needs neither a connection to each
//! database nor a lock, and sets no hint bit.

use std::collections::{BTreeMap, HashMap};
use std::ffi::CStr;
use std::time::Duration;

use biha_core::{Diagnostic, failure};
pub use biha_health::verification::{Database, Relation, Storage};
use pgrx::{PgSqlErrorCode, PgTryBuilder, pg_sys};

use super::block::{Fork, Page, Place};
use super::catalog_files::relation_map;
use super::heap_page;
use super::live_pages::{self, LivePages};
use super::page_digest;
use super::xact_log::XactLog;
use crate::pg::place::Locator;
use crate::pg::place::RelationBlocks;
use crate::pg::processes::wait;

/// `InheritsRelationId` (pg_inherits.h). A row begins with the OIDs of the child and of the parent.
const PG_INHERITS: u32 = 2611;
/// `SequenceRelationId` (pg_sequence.h).
const PG_SEQUENCE: u32 = 2224;
/// `DATCONNLIMIT_INVALID_DB`: DROP DATABASE has begun to remove the files.
const BEING_DROPPED: i32 = -2;
/// A catalog can be rewritten, and a page can be written, while it is read.
const ATTEMPTS: u32 = 5;

/// The blocks of the fork that is replicated.
pub trait ReplicatedBlocks {
    fn place(&self, block: u32) -> Place;
}

impl ReplicatedBlocks for Storage {
    fn place(&self, block: u32) -> Place {
        self.locator.place(if self.is_unlogged { Fork::Init } else { Fork::Main }, block)
    }
}

pub fn databases() -> Result<Vec<Database>, Diagnostic> {
    retry(|| {
        let directory = Locator([pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0, 0]);
        let catalog = mapped_files(directory).remove(&pg_sys::DatabaseRelationId.to_u32());
        let rows = scan(catalog, |row: &pg_sys::FormData_pg_database| row.oid.to_u32())?;
        let valid = rows.into_iter().filter(|(_, row)| row.datconnlimit != BEING_DROPPED);
        let database = |(oid, row): (u32, pg_sys::FormData_pg_database)| Database {
            oid,
            name: database_name(&row),
            tablespace: row.dattablespace.to_u32(),
            encoding: row.encoding,
        };
        Ok(valid.map(database).collect())
    })
}

/// The tables, indexes and sequences of a database, including the shared catalogs. A dropped database has none.
pub fn relations(database: u32) -> Result<Vec<Relation>, Diagnostic> {
    retry(|| databases()?.iter().find(|found| found.oid == database).map_or(Ok(Vec::new()), read_relations))
}

fn read_relations(database: &Database) -> Result<Vec<Relation>, Diagnostic> {
    let mut mapped = mapped_files(Locator([database.tablespace, database.oid, 0]));
    mapped.extend(mapped_files(Locator([pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0, 0])));
    let pg_class = mapped.get(&pg_sys::RelationRelationId.to_u32()).copied();
    let classes = scan(pg_class, |row: &pg_sys::FormData_pg_class| row.oid.to_u32())?;
    let locate = |oid: u32| {
        let row = classes.get(&oid)?;
        match (row.reltablespace.to_u32(), row.relfilenode.to_u32()) {
            (_, 0) => mapped.get(&oid).copied(),
            (0, file) => Some(Locator([database.tablespace, database.oid, file])),
            (tablespace, file) => Some(Locator([tablespace, database.oid, file])),
        }
    };
    let schemas =
        scan(locate(pg_sys::NamespaceRelationId.to_u32()), |row: &pg_sys::FormData_pg_namespace| {
            row.oid.to_u32()
        })?;
    let indexes = scan(locate(pg_sys::IndexRelationId.to_u32()), |row: &pg_sys::FormData_pg_index| {
        row.indexrelid.to_u32()
    })?;
    // A new increment comes with a new file. This catalog is read after pg_class, so no new file gets an old increment.
    let sequences = scan(locate(PG_SEQUENCE), |row: &Sequence| row.oid)?;
    let children = scan(locate(PG_INHERITS), |row: &[u32; 2]| *row)?.into_keys();
    let toast_tables =
        classes.iter().map(|(oid, row)| [row.reltoastrelid.to_u32(), *oid]).filter(|[toast, _]| *toast != 0);
    let mut parts: HashMap<u32, Vec<u32>> = HashMap::new();
    for [part, whole] in
        indexes.iter().map(|(oid, row)| [*oid, row.indrelid.to_u32()]).chain(children).chain(toast_tables)
    {
        parts.entry(whole).or_default().push(part);
    }
    let relation = |(&oid, row): (&u32, &pg_sys::FormData_pg_class)| {
        let [kind, persistence] = [row.relkind, row.relpersistence].map(|code| code.to_ne_bytes()[0]);
        let is_partitioned =
            [pg_sys::RELKIND_PARTITIONED_TABLE, pg_sys::RELKIND_PARTITIONED_INDEX].contains(&kind);
        let is_built =
            kind != pg_sys::RELKIND_INDEX || indexes.get(&oid).is_some_and(|index| index.indisready);
        let is_unlogged = persistence == pg_sys::RELPERSISTENCE_UNLOGGED;
        let storage = locate(oid).map(|locator| Storage {
            locator,
            method: page_digest::method_of(row.relam),
            is_unlogged,
        });
        (persistence != pg_sys::RELPERSISTENCE_TEMP && (storage.is_some() || is_partitioned)).then(|| {
            Relation {
                oid,
                schema: schemas
                    .get(&row.relnamespace.to_u32())
                    .map(|schema| text(&schema.nspname, database.encoding))
                    .unwrap_or_default(),
                name: text(&row.relname, database.encoding),
                storage: storage.filter(|_| is_built),
                parts: parts.remove(&oid).unwrap_or_default(),
                increment: sequences.get(&oid).map(|sequence| sequence.increment),
                is_index: kind == pg_sys::RELKIND_INDEX,
            }
        })
    };
    Ok(classes.iter().filter_map(relation).collect())
}

fn mapped_files(directory: Locator) -> HashMap<u32, Locator> {
    let place = directory.place(Fork::Main, 0);
    relation_map(&place).into_iter().map(|(oid, file)| (oid, Place { file, ..place }.locator())).collect()
}

fn retry<T>(read: impl Fn() -> Result<T, Diagnostic>) -> Result<T, Diagnostic> {
    (1..ATTEMPTS).fold(read(), |result, _| {
        result.or_else(|_| {
            wait::latch(Duration::from_millis(10));
            read()
        })
    })
}

/// The fixed-length columns at the beginning of a catalog's rows.
///
/// # Safety
/// The type must consist of numbers and of the catalog's boolean columns.
unsafe trait Columns: Default {
    /// The least size of the catalog. A shorter file has been truncated by a rewrite.
    const MIN_BLOCKS: u32 = 1;
}
// SAFETY: this is PostgreSQL's own declaration of the columns.
unsafe impl Columns for pg_sys::FormData_pg_class {}
// SAFETY: as above.
unsafe impl Columns for pg_sys::FormData_pg_database {}
// SAFETY: as above.
unsafe impl Columns for pg_sys::FormData_pg_index {}
// SAFETY: as above.
unsafe impl Columns for pg_sys::FormData_pg_namespace {}
// SAFETY: all bit patterns are valid.
unsafe impl Columns for [u32; 2] {
    const MIN_BLOCKS: u32 = 0;
}
// SAFETY: as above.
unsafe impl Columns for Sequence {
    const MIN_BLOCKS: u32 = 0;
}

/// The beginning of `FormData_pg_sequence`.
#[repr(C)]
#[derive(Default)]
struct Sequence {
    oid: u32,
    data_type: u32,
    start: i64,
    increment: i64,
}

/// The live rows of a catalog, and those of objects that prepared transactions have created. Without a snapshot, a concurrent update can move a row to a page that has been read already. So the
/// catalog is read twice.
fn scan<Row: Columns, Key: Ord>(
    catalog: Option<Locator>,
    key: impl Fn(&Row) -> Key,
) -> Result<BTreeMap<Key, Row>, Diagnostic> {
    let first = catalog.ok_or("the file of a catalog is unknown")?.place(Fork::Main, 0);
    let path = first.relation_path();
    let (mut pages, mut page, mut log) = (LivePages::new(), Page::empty(), XactLog::default());
    let (mut rows, mut blocks) = (BTreeMap::new(), Row::MIN_BLOCKS);
    let count = |at_least| {
        live_pages::block_count(&first)
            .filter(|count| *count >= at_least)
            .ok_or_else(|| failure!("file \"{}\" is missing or was truncated", path.display()))
    };
    for _ in 0..2 {
        blocks = count(blocks)?;
        for block in 0..blocks {
            pgrx::check_for_interrupts();
            let corrupt = |why: &dyn std::fmt::Display| {
                format!("block {block} of \"{}\" is corrupt: {why}", path.display())
            };
            pages.read(&Place { block, ..first }, &mut page).map_err(|why| corrupt(&why))?;
            for version in heap_page::rows(&page) {
                let is_live = version.is_live(&page, &mut log).map_err(|why| corrupt(&why))?;
                if !is_live && !version.is_prepared(&mut log) {
                    continue;
                }
                let (data, mut row) = (version.data(&page), Row::default());
                // SAFETY: neither object is overrun, and the bytes are those of the columns.
                unsafe { data.as_ptr().copy_to((&raw mut row).cast(), data.len().min(size_of::<Row>())) };
                if is_live || !rows.contains_key(&key(&row)) {
                    rows.insert(key(&row), row);
                }
            }
        }
    }
    count(blocks).map(|_| rows)
}

/// A shared catalog has no encoding. A name that is not UTF-8 is most likely in the encoding of its own database.
fn database_name(row: &pg_sys::FormData_pg_database) -> String {
    let name = text(&row.datname, pg_sys::pg_enc::PG_UTF8 as i32);
    if name.contains(char::REPLACEMENT_CHARACTER) { text(&row.datname, row.encoding) } else { name }
}

/// A name in UTF-8.
fn text(name: &pg_sys::NameData, encoding: i32) -> String {
    let mut bytes: Vec<u8> =
        name.data.iter().map(|byte| byte.to_ne_bytes()[0]).take_while(|byte| *byte != 0).collect();
    let lossy = String::from_utf8_lossy(&bytes).into_owned();
    if bytes.is_ascii() {
        return lossy;
    }
    bytes.push(0);
    let (source, length) = (bytes.as_mut_ptr(), bytes.len() as i32 - 1);
    // SAFETY: a transaction is open. The result is the NUL-terminated source or a new text. A failed conversion holds no resource.
    PgTryBuilder::new(|| unsafe {
        let converted =
            pg_sys::pg_do_encoding_conversion(source, length, encoding, pg_sys::pg_enc::PG_UTF8 as i32);
        Some(CStr::from_ptr(converted.cast()).to_string_lossy().into_owned())
    })
    .catch_when(PgSqlErrorCode::ERRCODE_CHARACTER_NOT_IN_REPERTOIRE, |_| None)
    .catch_when(PgSqlErrorCode::ERRCODE_UNTRANSLATABLE_CHARACTER, |_| None)
    .execute()
    .unwrap_or(lossy)
}

//! The digest of a page without the parts that replay need not reproduce, which `wal_consistency_checking` ignores too.

use biha_core::{Diagnostic, Lsn};
pub use biha_health::verification::Method;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, RmgrIds};
use twox_hash::XxHash3_64;

use super::block::{HEADER_SIZE, LOWER, Page, Place, SPECIAL};
use super::live_pages::{self, LivePages};
use super::wal_effects::resource_manager;
use super::xact_log::XactLog;
use super::{brin, heap_page, spgist, visibility_map};

/// The digest of a page that has no content, or does not exist. The extension of a relation is not logged.
const EMPTY: u64 = 0;
/// The masking functions trust line pointers, whose offset and length can reach this many pages in a corrupt page.
const PAGES_IN_REACH: usize = (1 << 16) / super::block::SIZE + 1;
/// `GISTPageOpaqueData` has the NSN, the right link, the flags and an ID (gist.h).
const GIST_OPAQUE_SIZE: usize = 16;
const GIST_FOLLOW_RIGHT: u16 = 1 << 3;

/// The method of a relation with storage, by its `relam`.
pub(in crate::pg) fn method_of(access_method: pg_sys::Oid) -> Method {
    match access_method {
        pg_sys::InvalidOid => Method::Sequence,
        pg_sys::HEAP_TABLE_AM_OID => Method::Heap,
        pg_sys::BTREE_AM_OID => Method::Btree,
        pg_sys::HASH_AM_OID => Method::Hash,
        pg_sys::GIN_AM_OID => Method::Gin,
        pg_sys::GIST_AM_OID => Method::Gist,
        pg_sys::SPGIST_AM_OID => Method::SpGist,
        pg_sys::BRIN_AM_OID => Method::Brin,
        _ => Method::Other,
    }
}

fn resource_manager_of(method: Method) -> RmgrIds::Type {
    match method {
        Method::Heap => RmgrIds::RM_HEAP_ID,
        Method::Btree => RmgrIds::RM_BTREE_ID,
        Method::Hash => RmgrIds::RM_HASH_ID,
        Method::Gin => RmgrIds::RM_GIN_ID,
        Method::Gist => RmgrIds::RM_GIST_ID,
        Method::SpGist => RmgrIds::RM_SPGIST_ID,
        Method::Brin => RmgrIds::RM_BRIN_ID,
        Method::Sequence => RmgrIds::RM_SEQ_ID,
        Method::Other => RmgrIds::RM_GENERIC_ID,
    }
}

/// Why a page is wrong, whatever the other servers have.
pub enum Defect {
    /// PostgreSQL refuses to read the page.
    Unreadable(String),
    Wrong(String),
    /// Only the page's bits in the visibility map are wrong, and the page has this digest.
    InMap(String, u64),
}

/// Computes the digests of this server's current pages. To be used in a transaction, for a short time.
pub struct PageDigests {
    pub log: XactLog,
    is_leader: bool,
    pages: LivePages,
    /// The page that is being masked, followed by spare pages.
    scratch: Vec<Page>,
    maps: LivePages,
    /// The page of a visibility map that was read last.
    map: (Option<Place>, Box<Page>),
}

impl PageDigests {
    pub fn new(is_leader: bool) -> Self {
        PageDigests {
            is_leader,
            log: XactLog::default(),
            pages: LivePages::new(),
            scratch: vec![*Page::empty(); PAGES_IN_REACH],
            maps: LivePages::new(),
            map: (None, Page::empty()),
        }
    }

    /// The LSN of a page, and its digest. `increment` is that of a sequence whose value is to be covered.
    pub fn read(
        &mut self,
        place: &Place,
        method: Method,
        increment: Option<i64>,
    ) -> (Lsn, Result<u64, Defect>) {
        let read = self.pages.read(place, &mut self.scratch[0]);
        let lsn = self.scratch[0].lsn();
        let read = read.map_err(|why| Defect::Unreadable(format!("the page is corrupt: {why}")));
        (lsn, read.and_then(|()| self.digest(place, method, increment)))
    }

    /// The bits of a heap page in the visibility map. PostgreSQL treats a corrupt page of the map as empty.
    fn map_bits(&mut self, heap: &Place) -> u8 {
        let (wanted, (cached, page)) = (visibility_map::page_of(heap), &mut self.map);
        if cached.replace(wanted) != Some(wanted) && self.maps.read(&wanted, page).is_err() {
            page.bytes_mut().fill(0);
        }
        visibility_map::bits(page, heap.block)
    }

    fn digest(&mut self, place: &Place, method: Method, increment: Option<i64>) -> Result<u64, Defect> {
        let (page, mut masked_flags, mut extension) = (&mut self.scratch[0], 0, 0);
        let mut map_defect = None;
        match method {
            _ if !page.has_content() => return Ok(EMPTY),
            _ if page.field(LOWER) < HEADER_SIZE => {
                return Err(Defect::Wrong("the page is corrupt: its header is invalid".into()));
            }
            Method::Sequence => match increment {
                Some(increment) => {
                    advance_to_logged_value(page, increment).map_err(|error| Defect::Wrong(error.into()))?
                }
                None => return Ok(page.lsn().0),
            },
            Method::Btree | Method::Hash | Method::Gist => extension = masked_index_fields(page, method),
            Method::SpGist if place.block == 0 && spgist::is_metapage(page) => {
                let highest_cached = spgist::take_cache(page);
                if highest_cached >= live_pages::block_count(place) {
                    return Err(Defect::Wrong(
                        "the metapage refers to a block beyond the end of the index".into(),
                    ));
                }
            }
            // These two methods initialize pages without WAL.
            Method::Heap | Method::SpGist if page.field(LOWER) == HEADER_SIZE => return Ok(EMPTY),
            Method::Brin => {
                brin::check_and_mask(page, place, &mut self.pages, self.is_leader)
                    .map_err(|why| Defect::Wrong(why.into()))?;
            }
            Method::Heap => {
                let bits = self.map_bits(place);
                let rows = heap_page::check_hints(&mut self.scratch[0], bits, &mut self.log)
                    .map_err(|error| Defect::Wrong(error.into()))?;
                (masked_flags, extension, map_defect) = (rows.kinds_of_xmax, rows.updaters, rows.map_defect);
            }
            _ => {}
        }
        if let Some(mask) = resource_manager(resource_manager_of(method) as u8).rm_mask {
            let page = self.scratch.as_mut_ptr();
            // SAFETY: the page's header is valid, and everything that a line pointer can reach belongs to the scratch space.
            unsafe { pg_guard_ffi_boundary(|| mask(page.cast(), place.block)) };
        }
        // The mask of an unused page erases its whole content.
        let is_extended = self.scratch[0].field(LOWER) != 0;
        let digest = XxHash3_64::oneshot(self.scratch[0].bytes())
            ^ masked_flags
            ^ if is_extended { extension } else { 0 };
        let Some(why) = map_defect else { return Ok(digest) };
        // The map may have changed since it was read.
        self.map.0 = None;
        Err(Defect::InMap(why.into(), digest))
    }
}

/// A primary hands out `log_cnt` values that it has logged in advance, so only the last of those values is the same on all servers. The
/// columns are `last_value`, `log_cnt` and `is_called`. Other servers may have `log_cnt` too, if they were copied from the primary.
fn advance_to_logged_value(page: &mut Page, increment: i64) -> Result<(), Diagnostic> {
    let place = heap_page::row(page, 0).map(|row| row.data_range(page)).unwrap_or_default();
    let columns = page.bytes_mut().get_mut(place).unwrap_or_default();
    let [last_value, log_cnt, ..] = columns.as_chunks_mut().0 else {
        return Err("the sequence has no valid row".into());
    };
    let logged =
        i64::from_ne_bytes(*last_value).wrapping_add(i64::from_ne_bytes(*log_cnt).wrapping_mul(increment));
    (*last_value, *log_cnt) = (logged.to_ne_bytes(), [0; 8]);
    Ok(())
}

/// A digest of the fields that replay reproduces, although the access method's mask clears them.
fn masked_index_fields(page: &Page, method: Method) -> u64 {
    // The lower bit tells a normal or dead item from an invalid one. The upper bit is the hint for a dead item.
    let mut fields: Vec<u8> =
        (0..heap_page::item_count(page)).map(|item| (heap_page::item_state(page, item) & 1) as u8).collect();
    let special = page.bytes().get(usize::from(page.field(SPECIAL))..).unwrap_or_default();
    if let (Method::Gist, Some(opaque)) = (method, special.first_chunk::<GIST_OPAQUE_SIZE>()) {
        // A scan follows the right link because of the NSN or this flag, and would then return rows twice.
        let flags = u16::from_ne_bytes([opaque[12], opaque[13]]);
        fields.extend(&opaque[..8]);
        fields.push((flags & GIST_FOLLOW_RIGHT != 0).into());
    }
    XxHash3_64::oneshot(&fields)
}

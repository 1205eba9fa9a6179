//! One block of a relation: its page in the file, and the copy of it in PostgreSQL's buffers.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::ptr;

use biha_core::Lsn;
use pgrx::pg_sys;

use crate::pg::compat;
pub use crate::pg::place::{Fork, Place};

/// Size of a page in bytes.
pub const SIZE: usize = pg_sys::BLCKSZ as usize;
/// Where the fields of a page's header begin (`PageHeaderData`, bufpage.h).
const CHECKSUM: usize = 8;
pub(in crate::pg) const FLAGS: usize = 10;
pub(in crate::pg) const LOWER: usize = 12;
const UPPER: usize = 14;
pub(in crate::pg) const SPECIAL: usize = 16;
/// `SizeOfPageHeaderData`.
pub(in crate::pg) const HEADER_SIZE: u16 = 24;
/// The flags that PostgreSQL knows (`PD_VALID_FLAG_BITS`).
const KNOWN_FLAGS: u16 = 7;

unsafe extern "C-unwind" {
    /// Computes a page's checksum (storage/checksum.h).
    fn pg_checksum_page(page: *mut u8, block: u32) -> u16;
    /// The setting of this name (bufpage.c).
    static mut ignore_checksum_failure: bool;
}

/// The bytes of a page, aligned as PostgreSQL needs them.
#[repr(C, align(8))]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page([u8; SIZE]);

impl Page {
    /// Takes over a page that another server has sent.
    pub fn from_bytes(bytes: &[u8]) -> Option<Box<Page>> {
        let mut page = Page::empty();
        (bytes.len() == SIZE).then(|| page.0.copy_from_slice(bytes))?;
        Some(page)
    }

    /// A page of zeros.
    pub fn empty() -> Box<Page> {
        Box::new(Page([0; SIZE]))
    }

    /// Reads a page of a file. False if the file ends before it.
    pub fn read_at(&mut self, file: &File, number: u32) -> io::Result<bool> {
        let begin = u64::from(number) * SIZE as u64;
        let mut read = 0;
        while read < SIZE {
            match file.read_at(&mut self.0[read..], begin + read as u64) {
                Ok(0) if read == 0 => return Ok(false),
                Ok(0) => return Err(io::Error::other("the file ends within it")),
                Ok(more) => read += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// An initialized page without content.
    pub fn blank() -> Box<Page> {
        let mut page = Page::empty();
        // SAFETY: the function writes a header into these bytes, which are as many as it is told.
        unsafe { pg_sys::PageInit(page.0.as_mut_ptr().cast(), SIZE, 0) };
        page
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(in crate::pg) fn bytes_mut(&mut self) -> &mut [u8; SIZE] {
        &mut self.0
    }

    /// Whether nothing was ever written into it. PostgreSQL takes such a page for a new one.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; SIZE]
    }

    /// End of the last record that has changed it.
    pub fn lsn(&self) -> Lsn {
        let half = |at: usize| {
            u64::from(u32::from_ne_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]]))
        };
        Lsn(half(0) << 32 | half(4))
    }

    /// Whether the page holds more than PostgreSQL's initialization, which is not always logged. A page that was written under
    /// `wal_level = minimal` has content but no LSN.
    pub fn has_content(&self) -> bool {
        self.lsn().0 != 0 || self.field(LOWER) > HEADER_SIZE
    }

    /// Whether this is a later version of a block than `other`.
    pub fn is_newer_than(&self, other: &Page) -> bool {
        (self.lsn(), self.has_content()) > (other.lsn(), other.has_content())
    }

    /// Whether two pages are equal except for their checksums.
    pub fn has_same_data(&self, other: &Page) -> bool {
        self.0[..CHECKSUM] == other.0[..CHECKSUM] && self.0[FLAGS..] == other.0[FLAGS..]
    }

    /// The checksum in the header. PostgreSQL never computes 0, which a page has until it is first read from a file.
    pub fn stored_checksum(&self) -> u16 {
        self.field(CHECKSUM)
    }

    pub(in crate::pg) fn field(&self, at: usize) -> u16 {
        u16::from_ne_bytes([self.0[at], self.0[at + 1]])
    }

    /// Computes the checksum that the page needs as this block.
    pub fn checksum(&mut self, block: u32) -> u16 {
        // SAFETY: the function reads the page, and changes its checksum for a moment.
        unsafe { pg_checksum_page(self.0.as_mut_ptr(), block) }
    }

    /// Gives it the checksum that it needs at this place. In a buffer it has an old one.
    pub fn seal(&mut self, block: u32) {
        if !self.is_empty() {
            let checksum = self.checksum(block);
            self.0[CHECKSUM..CHECKSUM + 2].copy_from_slice(&checksum.to_ne_bytes());
        }
    }

    /// Why PostgreSQL would refuse to read this page from a file at this place (`PageIsVerified`, bufpage.c), as a sentence
    /// without its full stop; `None` if it is sound.
    pub fn damage(&mut self, block: u32, has_checksum: bool) -> Option<String> {
        if self.is_empty() {
            return None;
        }
        if has_checksum && self.field(UPPER) != 0 {
            let (found, right) = (self.field(CHECKSUM), self.checksum(block));
            if found != right {
                return Some(format!("its checksum is {found} and not {right}"));
            }
        }
        self.has_wrong_header().then(|| "its header is invalid".to_owned())
    }

    /// Whether PostgreSQL would refuse the header, whatever the checksum is.
    pub fn has_wrong_header(&self) -> bool {
        let (lower, upper, special) = (self.field(LOWER), self.field(UPPER), self.field(SPECIAL));
        self.field(FLAGS) & !KNOWN_FLAGS != 0
            || upper == 0
            || lower > upper
            || upper > special
            || usize::from(special) > SIZE
            || special % 8 != 0
    }
}

/// What the file has of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The file ends before it, or is not there.
    Nothing,
    /// A page that can be read; it may be an empty one.
    Sound(Box<Page>),
    /// A page that cannot be used.
    Damaged {
        /// The reason, as a sentence without its full stop.
        why: String,
        /// The bytes in the file; `None` after an I/O error.
        page: Option<Box<Page>>,
    },
}

/// Reads a block from its file. A page that is being written at the moment may seem damaged.
pub fn read_file(place: &Place) -> Stored {
    let path = place.path();
    let unreadable =
        |error: io::Error| Stored::Damaged { why: format!("it cannot be read: {error}"), page: None };
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Stored::Nothing,
        Err(error) => return unreadable(error),
        Ok(file) => file,
    };
    let mut page = Page::empty();
    match page.read_at(&file, place.block % pg_sys::RELSEG_SIZE) {
        Ok(true) => {}
        Ok(false) => return Stored::Nothing,
        Err(error) => return unreadable(error),
    }
    match page.damage(place.block, has_checksums()) {
        Some(why) => Stored::Damaged { why, page: Some(page) },
        None => Stored::Sound(page),
    }
}

/// Locks a block of the relation with this OID until the end of the transaction, as `LockPage` does for an open relation. The
/// lock does not keep others from reading or changing the page.
pub fn lock(relation: u32, place: &Place) {
    let tag = pg_sys::LOCKTAG {
        locktag_field1: place.database,
        locktag_field2: relation,
        locktag_field3: place.block,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_PAGE as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    };
    // SAFETY: a transaction is open, and the function copies the tag. The wait for the lock may end in an ERROR.
    unsafe { pg_sys::LockAcquire(&raw const tag, pg_sys::ExclusiveLock as pg_sys::LOCKMODE, false, false) };
}

/// Whether this server's pages have checksums.
pub fn has_checksums() -> bool {
    // SAFETY: the function reads a copy of the control file in shared memory.
    unsafe { pg_sys::DataChecksumsEnabled() }
}

/// Whether this process loads a page into a buffer in spite of a wrong checksum.
pub fn ignores_checksum_failures() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { ignore_checksum_failure }
}

/// A buffer with a block, which this process has pinned and locked: nobody reads, changes or writes it meanwhile. An ERROR
/// releases it with the transaction, so it has no destructor. Nothing may be waited for.
#[must_use]
pub struct Locked(pg_sys::Buffer);

/// The buffer that has this block; `None` if none has it. The file must have the block.
pub fn find_buffer(place: &Place) -> Option<Locked> {
    let found = compat::find_buffer(place);
    // SAFETY: the buffer has just been pinned.
    found.inspect(|buffer| unsafe { compat::lock_buffer(*buffer, compat::BufferLock::Exclusive) }).map(Locked)
}

/// The buffer that has this block. If none has it, the page is read from the file, which raises an ERROR if it is damaged.
pub fn read_buffer(place: &Place) -> Locked {
    let buffer = compat::read_buffer(place, pg_sys::ReadBufferMode::RBM_NORMAL);
    // SAFETY: the buffer has just been pinned.
    unsafe { compat::lock_buffer(buffer, compat::BufferLock::Exclusive) };
    Locked(buffer)
}

/// The buffer that has this block. If none has it, this is one with an empty page, which everybody takes for the block's as soon
/// as the lock is released. The file is not read.
pub fn claim_buffer(place: &Place) -> Locked {
    Locked(compat::read_buffer(place, pg_sys::ReadBufferMode::RBM_ZERO_AND_LOCK))
}

impl Locked {
    pub(in crate::pg) fn id(&self) -> pg_sys::Buffer {
        self.0
    }

    /// Whether no other process has pinned the buffer. Such a process may hold pointers to rows, in spite of the lock.
    pub fn is_unshared(&self) -> bool {
        // SAFETY: the buffer is pinned and locked exclusively.
        unsafe { pg_sys::IsBufferCleanupOK(self.0) }
    }

    /// A copy of the page.
    pub fn page(&self) -> Box<Page> {
        let mut page = Page::empty();
        // SAFETY: the buffer is pinned and locked, and as large as a page.
        unsafe {
            ptr::copy_nonoverlapping(pg_sys::BufferGetPage!(self.0).get().cast(), page.0.as_mut_ptr(), SIZE)
        };
        page
    }

    /// Gives the buffer another page, without a word in the WAL.
    pub fn fill(&mut self, page: &Page) {
        // SAFETY: as in `page`. The lock is an exclusive one.
        unsafe {
            ptr::copy_nonoverlapping(page.0.as_ptr(), pg_sys::BufferGetPage!(self.0).get().cast(), SIZE)
        };
    }

    /// Writes the page to the file, if it is newer than that.
    pub fn write(&self) {
        // SAFETY: the buffer is pinned and locked.
        unsafe { pg_sys::FlushOneBuffer(self.0) };
    }

    /// Writes the whole page to the WAL, from which every standby gets it, and to the file. Releases the buffer.
    ///
    /// The image has the checksum 0, so that each node can tell its buffer from one that was read from a damaged file.
    pub fn log(self) -> Lsn {
        // SAFETY: the buffer is pinned and locked exclusively. PostgreSQL computes the checksum when it writes the page.
        unsafe { pg_sys::BufferGetPage!(self.0).get().byte_add(CHECKSUM).write_bytes(0, size_of::<u16>()) };
        let end = self.log_whole_page();
        self.write();
        self.release();
        end
    }

    /// Writes the page to the WAL without leaving out its hole, because not every kind of page has a hole.
    pub fn log_whole_page(&self) -> Lsn {
        // SAFETY: the buffer is pinned and locked, as these functions need it. Within the critical section an ERROR is a
        // PANIC: a page that is changed and not in the WAL must not remain.
        unsafe {
            pg_sys::CritSectionCount += 1;
            pg_sys::MarkBufferDirty(self.0);
            let end = pg_sys::log_newpage_buffer(self.0, false);
            pg_sys::CritSectionCount -= 1;
            Lsn(end)
        }
    }

    pub fn release(self) {
        // SAFETY: this process has pinned and locked it, and uses it no more.
        unsafe { pg_sys::UnlockReleaseBuffer(self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sound() -> Page {
        let mut page = Page([0; SIZE]);
        for (at, value) in [(LOWER, 24_u16), (UPPER, 8192), (SPECIAL, 8192)] {
            page.0[at..at + 2].copy_from_slice(&value.to_ne_bytes());
        }
        page
    }

    #[test]
    fn a_header_is_judged_as_postgresql_does() {
        assert!(!sound().has_wrong_header());
        let wrong =
            [(LOWER, 8193_u16), (UPPER, 0), (UPPER, 8193), (SPECIAL, 8200), (SPECIAL, 8191), (FLAGS, 8)];
        for (at, value) in wrong {
            let mut page = sound();
            page.0[at..at + 2].copy_from_slice(&value.to_ne_bytes());
            assert!(page.has_wrong_header(), "{value} at {at}");
        }
    }

    #[test]
    fn the_lsn_and_then_the_content_say_which_page_is_newer() {
        let mut unlogged = sound();
        unlogged.0[LOWER..LOWER + 2].copy_from_slice(&28_u16.to_ne_bytes());
        let mut logged = sound();
        logged.0[4] = 1;
        assert!(!sound().is_newer_than(&Page::empty()));
        assert!(unlogged.is_newer_than(&sound()));
        assert!(logged.is_newer_than(&unlogged));
        assert!(!logged.is_newer_than(&logged));
    }

    #[test]
    fn forks_have_postgresqls_names_and_numbers() {
        for fork in Fork::ALL {
            assert_eq!(Fork::parse(fork.name()), Some(fork));
        }
        assert_eq!(Fork::Init.number(), pg_sys::ForkNumber::INIT_FORKNUM);
        assert_eq!(Fork::parse("Main"), None);
    }
}

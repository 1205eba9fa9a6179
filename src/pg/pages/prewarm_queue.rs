//! The batches that a session passes to its workers, and their progress, in a segment of dynamic shared memory.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use pgrx::pg_sys;

/// The beginning of the segment. The batches follow, and never change.
#[derive(Default)]
pub struct Header {
    length: usize,
    /// The index of the first batch that no worker has begun.
    pub next: AtomicUsize,
    /// See [`crate::pg::pages::buffer_cache::Loaded`].
    pub read: AtomicUsize,
    pub cached: AtomicUsize,
    /// The session has left the segment, however it has ended.
    pub is_closed: AtomicBool,
}

/// A mapping of the segment. It belongs to no transaction, and lasts until it is dropped or the process exits. A batch must contain
/// no pointer.
pub struct Queue<Batch> {
    batches: PhantomData<Batch>,
    segment: *mut pg_sys::dsm_segment,
    header: *mut Header,
}

impl<Batch: Copy> Queue<Batch> {
    /// Raises an ERROR if there is not enough shared memory.
    pub fn create(batches: &[Batch]) -> Self {
        const { assert!(size_of::<Header>().is_multiple_of(align_of::<Batch>())) };
        // SAFETY: the segment is large enough and aligned to a page, and no other process knows it yet.
        unsafe {
            let segment = pg_sys::dsm_create(size_of::<Header>() + size_of_val(batches), 0);
            let header = pg_sys::dsm_segment_address(segment).cast::<Header>();
            header.write(Header { length: batches.len(), ..Header::default() });
            header.add(1).cast::<Batch>().copy_from_nonoverlapping(batches.as_ptr(), batches.len());
            pg_sys::on_dsm_detach(segment, Some(close), header.into());
            pg_sys::dsm_pin_mapping(segment);
            Queue { batches: PhantomData, segment, header }
        }
    }

    /// For a worker, outside of a transaction. `None` if the session has left.
    pub fn attach(handle: u32) -> Option<Self> {
        // SAFETY: the function returns null for an unknown handle.
        unsafe {
            let segment = pg_sys::dsm_attach(handle);
            (!segment.is_null()).then(|| Queue {
                batches: PhantomData,
                segment,
                header: pg_sys::dsm_segment_address(segment).cast(),
            })
        }
    }

    pub fn handle(&self) -> u32 {
        // SAFETY: the segment is mapped.
        unsafe { pg_sys::dsm_segment_handle(self.segment) }
    }

    pub fn header(&self) -> &Header {
        // SAFETY: the segment is mapped, and `create` has initialized it.
        unsafe { &*self.header }
    }

    /// Takes the next batch.
    pub fn pop(&self) -> Option<Batch> {
        let index = self.header().next.fetch_add(1, SeqCst);
        // SAFETY: `create` has copied `length` batches there.
        (index < self.header().length)
            .then(|| unsafe { self.header.add(1).cast::<Batch>().add(index).read() })
    }
}

impl<Batch> Drop for Queue<Batch> {
    fn drop(&mut self) {
        // SAFETY: the segment is mapped, and no reference outlives this value.
        unsafe { pg_sys::dsm_detach(self.segment) };
    }
}

unsafe extern "C-unwind" fn close(_segment: *mut pg_sys::dsm_segment, header: pg_sys::Datum) {
    // SAFETY: PostgreSQL calls this before it unmaps the segment.
    unsafe { (*header.cast_mut_ptr::<Header>()).is_closed.store(true, SeqCst) };
}

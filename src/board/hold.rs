//! Whether new transactions must wait for a switchover.
//!
//! A hold needs the controller and the agent. The controller ends it when the switchover is canceled, and it expires unless the agent
//! renews it. Each word has one writer, so a late renewal cannot bring back the hold of a canceled switchover.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use biha_core::{Lsn, Millis, OrderId};
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use super::clients;
use crate::pg::clock;

/// Every transaction reads this, so there is no lock.
#[derive(Default)]
pub struct Hold {
    /// From the controller: the order that prepares, or has prepared, the hand-over in progress; 0 if there is none.
    current_order: AtomicU64,
    /// From the agent: the last order for which it has held transactions.
    held_for: AtomicU64,
    /// From the agent: when the hold expires (CLOCK_BOOTTIME ms).
    until: AtomicU64,
    /// From the agent: where it has sealed the WAL; 0 if it has not. New transactions are refused then.
    sealed_at: AtomicU64,
}

impl Hold {
    /// How much longer new transactions wait unless the hold is renewed, in ms; 0 if they do not wait.
    #[inline]
    pub fn remaining(&self) -> Millis {
        let order = self.current_order.load(SeqCst);
        if order == 0 || self.held_for.load(SeqCst) != order {
            return 0;
        }
        self.until.load(SeqCst).saturating_sub(clock::boottime())
    }

    #[inline]
    pub fn is_on(&self) -> bool {
        self.remaining() > 0
    }

    /// Where this leader's WAL ends, once it is sealed. Another node may already accept writes then.
    #[inline]
    pub fn sealed_at(&self) -> Option<Lsn> {
        Some(Lsn(self.sealed_at.load(SeqCst))).filter(|end| *end != Lsn(0))
    }

    /// Called by the agent.
    pub fn note_seal(&self, end: Lsn) {
        self.sealed_at.store(end.0, SeqCst);
    }

    /// Whether this order belongs to the hand-over in progress.
    pub fn is_current(&self, order: OrderId) -> bool {
        self.current_order.load(SeqCst) == order
    }

    /// Says which order prepares the hand-over, if any is in progress, and releases the transactions held for another one. Called by the
    /// controller.
    pub fn set_current(&self, order: Option<OrderId>) {
        let order = order.unwrap_or(0);
        if !self.is_current(order) {
            self.current_order.store(order, SeqCst);
            clients::sessions().filter(clients::Session::is_held).for_each(|session| session.wake());
        }
    }

    /// Holds new transactions for another `time` ms. Returns false if they were not held until now, so that some may have begun. Called
    /// by the agent.
    pub fn renew(&self, order: OrderId, time: Millis) -> bool {
        let expiry = self.until.swap(clock::boottime() + time, SeqCst);
        self.held_for.swap(order, SeqCst) == order && clock::boottime() < expiry
    }
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Hold {}

// SAFETY: no other library uses this name.
static HOLD: PgAtomic<Hold> = unsafe { PgAtomic::new(c"biha hold") };

/// Whether new transactions must wait for a switchover.
pub fn hold() -> &'static Hold {
    HOLD.get()
}

pub(super) fn register() {
    pg_shmem_init!(HOLD);
}

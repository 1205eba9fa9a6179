//! The WAL senders, as other processes see and control them.

use std::collections::BTreeMap;
use std::time::Duration;

use biha_core::Lsn;
use pgrx::pg_sys;

use crate::pg::compat;
use crate::pg::processes::wait;

// pgrx's C wrappers, declared here to be called without its error boundary: they raise no ERROR, and every synchronous commit calls them.
unsafe extern "C-unwind" {
    #[link_name = "SpinLockAcquire__pgrx_cshim"]
    fn SpinLockAcquire(lock: *mut pg_sys::slock_t);
    #[link_name = "SpinLockRelease__pgrx_cshim"]
    fn SpinLockRelease(lock: *mut pg_sys::slock_t);
}

/// How long WAL senders may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A WAL sender.
#[derive(Clone, Copy, Debug)]
struct Sender {
    pid: i32,
    /// `synchronous_standby_names` lists its standby.
    is_listed: bool,
    /// The standby is listed and has caught up, so commits may wait for it.
    is_synchronous: bool,
    /// How far the standby has the WAL on disk.
    flushed: u64,
}

/// How far the client of a WAL sender has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Process ID of the WAL sender.
    pub pid: i32,
    /// The WAL sender lets the shutdown checkpoint begin.
    pub is_stopping: bool,
    /// The client has caught up, and gets the WAL as it is written.
    pub is_streaming: bool,
    /// End of the WAL that was sent or decoded.
    pub sent: u64,
    /// End of the WAL that the client has received.
    pub written: u64,
    /// End of the WAL that the client has confirmed; 0 if it confirms nothing.
    pub flushed: u64,
    /// End of the WAL that the client has replayed; 0 if it replays nothing.
    pub replayed: u64,
}

/// The progress of all WAL senders. Any thread may call this. It takes no lock, so the positions may be of different moments.
pub fn progress() -> Vec<Progress> {
    // SAFETY: WalSndCtl and max_wal_senders do not change in a process, and the array has so many entries. Other processes
    // change these words at any time, so they are read as volatile.
    unsafe {
        let senders = (&raw mut (*pg_sys::WalSndCtl).walsnds).cast::<pg_sys::WalSnd>();
        let all = (0..usize::try_from(pg_sys::max_wal_senders).unwrap_or(0)).map(|i| Progress {
            pid: (&raw const (*senders.add(i)).pid).read_volatile(),
            is_stopping: (&raw const (*senders.add(i)).state).read_volatile()
                == pg_sys::WalSndState::WALSNDSTATE_STOPPING,
            is_streaming: (&raw const (*senders.add(i)).state).read_volatile()
                == pg_sys::WalSndState::WALSNDSTATE_STREAMING,
            sent: (&raw const (*senders.add(i)).sentPtr).read_volatile(),
            written: (&raw const (*senders.add(i)).write).read_volatile(),
            flushed: (&raw const (*senders.add(i)).flush).read_volatile(),
            replayed: (&raw const (*senders.add(i)).apply).read_volatile(),
        });
        all.filter(|sender| sender.pid != 0).collect()
    }
}

/// Tells this WAL sender to end. Any thread may call this.
pub fn terminate_self() {
    // SAFETY: neither call involves memory.
    unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
}

/// `max_wal_senders`.
pub fn limit() -> u32 {
    // SAFETY: this is a plain variable, with the same value in all processes.
    unsafe { pg_sys::max_wal_senders }.unsigned_abs()
}

/// Calls `visit` for each WAL sender.
fn for_each(mut visit: impl FnMut(Sender)) {
    // SAFETY: WalSndCtl lives as long as shared memory. Its array has max_wal_senders entries.
    let senders = unsafe { (&raw mut (*pg_sys::WalSndCtl).walsnds).cast::<pg_sys::WalSnd>() };
    // SAFETY: this is a plain variable, with the same value in all processes.
    for i in 0..usize::try_from(unsafe { pg_sys::max_wal_senders }).unwrap_or(0) {
        // SAFETY: the index is one of the array, and a used entry is read under its spinlock.
        let sender = unsafe {
            let entry = senders.add(i);
            // Most entries are free. A sender that starts now could also be missed with the lock.
            if (&raw const (*entry).pid).read_volatile() == 0 {
                continue;
            }
            SpinLockAcquire(&raw mut (*entry).mutex);
            let caught_up = (*entry).state == pg_sys::WalSndState::WALSNDSTATE_STREAMING;
            let is_listed = (*entry).sync_standby_priority > 0;
            let sender = Sender {
                pid: (*entry).pid,
                is_listed,
                is_synchronous: caught_up && is_listed,
                flushed: (*entry).flush,
            };
            SpinLockRelease(&raw mut (*entry).mutex);
            sender
        };
        if sender.pid != 0 {
            visit(sender);
        }
    }
}

/// Tells every WAL sender to end. Returns how many there were.
pub fn terminate_all() -> usize {
    pids().into_iter().filter(|pid| terminate(*pid)).count()
}

/// Ends these WAL senders, and waits for that.
///
/// One that has more to send than the kernel takes would wait with its last message until TCP gives up, a quarter of an hour.
/// Only the next signal ends it then.
pub fn end(pids: &[i32]) {
    wait::until(STOP_TIMEOUT, || pids.iter().filter(|pid| terminate(**pid)).count() == 0);
}

/// Tells the WAL sender with this process ID to end. Returns whether there is one.
fn terminate(pid: i32) -> bool {
    // SAFETY: the call uses no memory of this process. A WAL sender clears its process ID before it ends, so no other process
    // gets the signal.
    pids().contains(&pid) && unsafe { libc::kill(pid, libc::SIGTERM) } == 0
}

/// Process IDs of all WAL senders.
pub fn pids() -> Vec<i32> {
    let mut pids = Vec::new();
    for_each(|sender| pids.push(sender.pid));
    pids
}

/// Process IDs of the WAL senders whose standbys are listed in `synchronous_standby_names`, as each sender has
/// read that setting last.
pub fn of_listed_standbys() -> Vec<i32> {
    let mut pids = Vec::new();
    for_each(|sender| pids.extend(sender.is_listed.then_some(sender.pid)));
    pids
}

/// How many synchronous standbys have the WAL up to `end` on disk. Allocates nothing and raises no ERROR, because it is
/// called after a commit.
#[unsafe(link_section = ".text.hot")]
pub fn synchronous_at(end: Lsn) -> u32 {
    let mut count = 0;
    for_each(|sender| count += u32::from(sender.is_synchronous && sender.flushed >= end.0));
    count
}

/// How far at least `count` synchronous standbys have the WAL on disk; 0 if there are fewer, or if commits do not wait
/// for them yet. No standby counts twice: each member streams through a slot of its own, which only one WAL sender can
/// use.
pub fn flushed_by(count: u32) -> Lsn {
    if !commits_wait() {
        return Lsn(0);
    }
    let mut flushed = Vec::new();
    for_each(|sender| flushed.extend(sender.is_synchronous.then_some(sender.flushed)));
    flushed.sort_unstable_by(|a, b| b.cmp(a));
    let enough = (count as usize).checked_sub(1).and_then(|index| flushed.get(index));
    Lsn(enough.copied().unwrap_or(0))
}

/// How far the client of each WAL sender has the WAL on disk, by the sender's process ID.
pub fn flushed() -> BTreeMap<i32, Lsn> {
    let mut flushed = BTreeMap::new();
    for_each(|sender| flushed.extend([(sender.pid, Lsn(sender.flushed))]));
    flushed
}

/// Whether commits wait for synchronous standbys.
///
/// A session relies on a flag that the checkpointer sets when it has read `synchronous_standby_names`, whatever
/// the session itself has read (syncrep.c:SyncRepWaitForLSN). During an immediate checkpoint, for which somebody
/// waits, the checkpointer reads no settings.
pub fn commits_wait() -> bool {
    // SAFETY: the flag follows the array `lsn` in all releases, under different names. Only the checkpointer writes it.
    // Without the lock this may read the former value, as it would have a moment earlier.
    let status = unsafe { (&raw const (*pg_sys::WalSndCtl).lsn).add(1).cast::<u8>().read_volatile() };
    compat::has_synchronous_standbys(status)
}

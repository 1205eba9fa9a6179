//! Checks that the disks accept writes. A leader that sends heartbeats but cannot write is worse than a dead one.
//!
//! A thread writes and flushes a few bytes again and again. If the disk hangs, the thread hangs, too. So others look at
//! the time of its last successful write.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use biha_core::Millis;
use pgrx::{log, warning};

use super::space_watch::SpaceWatch;
use crate::files::{free_bytes, lacks_inodes, paths};
use crate::pg::clock;
use crate::pg::processes::worker;
use crate::settings::guc;
use crate::{board, wal};

/// The leader's pause between two writes, in ms.
const LEADER_PERIOD: Millis = 500;
/// The longest pause of another node. Its disk decides only whether it may become the leader.
const MAX_PERIOD: Millis = 1500;
/// The current pause, which the agent tells the thread.
static PERIOD: AtomicU64 = AtomicU64::new(LEADER_PERIOD);
/// Name of the file that the thread writes.
const FILE: &str = paths::name(paths::DISK_PROBE);

/// Logs what the thread finds.
pub struct DiskProbe {
    /// The error that was logged last; 0 is none.
    logged: i32,
    space: SpaceWatch,
}

impl DiskProbe {
    /// Starts the thread. To be called once, when the agent starts.
    pub fn start() -> DiskProbe {
        let disks = board::disks();
        // If the agent was restarted, nobody has written since the former one ended. That is no fault of the disks, so
        // the time counts from now on. At the server's start it is 0: there was no write yet.
        if disks.last_write_at.load(Ordering::SeqCst) != 0 {
            disks.last_write_at.store(clock::boottime(), Ordering::SeqCst);
        }
        disks.error.store(0, Ordering::SeqCst);
        if let Err(error) = worker::spawn_without_signals("biha probe", Box::new(probe_for_ever)) {
            warning!("could not start the thread that monitors the disks: {error}");
        }
        DiskProbe { logged: 0, space: SpaceWatch::start() }
    }

    /// Adapts the pause to the node's role, and logs when a disk begins or ceases to accept writes, or is nearly full.
    pub fn maintain(&mut self, leads: bool) {
        self.space.report();
        let error = board::disks().error.load(Ordering::SeqCst);
        let longest = if leads || error != 0 { LEADER_PERIOD } else { MAX_PERIOD };
        PERIOD.store((guc::fault_timeout() / 4).clamp(LEADER_PERIOD, longest), Ordering::Relaxed);
        if error == self.logged {
            return;
        }
        self.logged = error;
        match error {
            0 => log!("the disks are writable again"),
            _ => warning!("a disk is not writable: {}", io::Error::from_raw_os_error(error)),
        }
    }
}

fn probe_for_ever() {
    let disks = board::disks();
    loop {
        match probe() {
            Ok(()) => {
                disks.last_write_at.store(clock::boottime(), Ordering::SeqCst);
                disks.error.store(0, Ordering::SeqCst);
            }
            Err(error) => {
                disks.error.store(error.raw_os_error().unwrap_or(libc::EIO), Ordering::SeqCst);
            }
        }
        sleep(Duration::from_millis(PERIOD.load(Ordering::Relaxed)));
    }
}

/// Writes to each file system without which the server cannot run: that of the data directory, and that of the WAL.
fn probe() -> io::Result<()> {
    let (data, wal) = (Path::new(paths::DIR), Path::new(wal::DIR));
    write_to(data)?;
    if fs::metadata(data)?.dev() != fs::metadata(wal)?.dev() {
        write_to(wal)?;
    }
    Ok(())
}

fn write_to(directory: &Path) -> io::Result<()> {
    if free_bytes(directory)? < biha_health::MIN_FREE_SPACE || lacks_inodes(directory)? {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    let mut file: File =
        OpenOptions::new().write(true).create(true).truncate(false).open(directory.join(FILE))?;
    file.write_all(&clock::boottime().to_le_bytes())?;
    file.sync_data()
}

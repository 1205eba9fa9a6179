//! Stores in `biha.flushed` the positions by which the next controller detects a loss of WAL. A thread writes them, because the disk may hang.

use std::io;
use std::sync::mpsc::{self, SyncSender};

use biha_core::{HardState, WalMarks};
use biha_io::StateFiles;

use crate::pg::processes::worker;

/// The controller's end of the thread.
pub(super) struct MarksWriter {
    queue: SyncSender<WalMarks>,
    queued: WalMarks,
}

impl MarksWriter {
    /// Starts the thread for the incarnation of `state`.
    pub(super) fn start(files: StateFiles, state: HardState) -> io::Result<Self> {
        let (queue, changes) = mpsc::sync_channel(1);
        let write = move || {
            for marks in changes {
                // Older marks are still true, and the watchdog reports a disk that refuses writes.
                let _ = files.write_marks(&state, &marks);
            }
        };
        worker::spawn_without_signals("biha marks", Box::new(write))?;
        Ok(MarksWriter { queue, queued: WalMarks::default() })
    }

    /// Has changed marks written. If the thread is busy, a later call does so.
    pub(super) fn store(&mut self, marks: WalMarks) {
        if marks != self.queued && self.queue.try_send(marks).is_ok() {
            self.queued = marks;
        }
    }
}

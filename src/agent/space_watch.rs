//! Warns before a disk is full. Equal disks fill at the same time, so a failover would not help.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use pgrx::warning;

use crate::board;
use crate::files::disk_usage::DiskUsage;
use crate::pg::worker;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Receives the fullest file system from a thread, which may hang with a tablespace.
pub struct SpaceWatch {
    fullest: Receiver<Option<DiskUsage>>,
    warned_at: Option<Instant>,
}

impl SpaceWatch {
    pub fn start() -> Self {
        let (sender, fullest) = mpsc::sync_channel(1);
        let watch = move || {
            let fullest = || {
                DiskUsage::of_server().into_iter().min_by(|a, b| a.free_ratio().total_cmp(&b.free_ratio()))
            };
            while sender.send(fullest()).is_ok() {
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        if let Err(error) = worker::spawn_without_signals("biha space", Box::new(watch)) {
            warning!("could not start the thread that monitors disk space: {error}");
        }
        SpaceWatch { fullest, warned_at: None }
    }

    pub fn report(&mut self) {
        let Some(disk) = self.fullest.try_iter().flatten().last() else { return };
        board::disks().used_permille.store(((1.0 - disk.free_ratio()) * 1000.0).ceil() as u32, SeqCst);
        if disk.is_low() && self.warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            warning!("disk space is low: {disk}");
        }
    }
}

//! Frees space and warns before a disk is full. Equal disks fill at the same time, so a failover would not help.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use pgrx::warning;

use super::replaced_expiry::{Expiry, Policy};
use crate::board;
use crate::files::disk_usage::DiskUsage;
use crate::pg::processes::worker;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Receives the state of the file systems from a thread, which may hang with a tablespace.
pub struct SpaceWatch {
    rounds: Receiver<Round>,
    policy: Sender<Policy>,
    warned_at: Option<Instant>,
    has_expiry_failed: bool,
}

struct Round {
    fullest: Option<DiskUsage>,
    log: Vec<String>,
    /// The bytes of the replaced data that remains.
    expiry: io::Result<u64>,
}

impl SpaceWatch {
    pub fn start() -> Self {
        let ((sender, rounds), (policy, policies)) = (mpsc::sync_channel(1), mpsc::channel());
        let watch = move || {
            let mut expiry = Expiry::default();
            let mut round = || {
                let (disks, mut log) = (DiskUsage::of_server(), Vec::new());
                let expiry = expiry.run(policies.try_iter().last().unwrap_or_default(), &disks, &mut log);
                let disks = if log.is_empty() { disks } else { DiskUsage::of_server() };
                Round {
                    fullest: disks.into_iter().min_by(|a, b| a.free_ratio().total_cmp(&b.free_ratio())),
                    log,
                    expiry,
                }
            };
            while sender.send(round()).is_ok() {
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        if let Err(error) = worker::spawn_without_signals("biha space", Box::new(watch)) {
            warning!("could not start the thread that monitors disk space: {error}");
        }
        SpaceWatch { rounds, policy, warned_at: None, has_expiry_failed: false }
    }

    pub fn report(&mut self) {
        let Ok(Round { fullest, log, expiry }) = self.rounds.try_recv() else { return };
        // The thread ends only after this receiver.
        let _ = self.policy.send(Policy::current());
        log.iter().for_each(|line| pgrx::log!("{line}"));
        if let Ok(bytes) = expiry {
            board::disks().replaced_bytes.store(bytes, SeqCst);
        }
        if let (false, Err(error)) = (std::mem::replace(&mut self.has_expiry_failed, expiry.is_err()), expiry)
        {
            pgrx::log!("could not remove replaced data: {error}");
        }
        let Some(disk) = fullest else { return };
        board::disks().used_permille.store(((1.0 - disk.free_ratio()) * 1000.0).ceil() as u32, SeqCst);
        if disk.is_low() && self.warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            warning!("disk space is low: {disk}");
        }
    }
}

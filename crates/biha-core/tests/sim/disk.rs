//! The state files of a host. They are written before any message that depends on them, and writing may be
//! slow, fail, or be cut short.

use std::vec::IntoIter;

use biha_core::*;

use super::mutation::WRITES_LATE;
use super::{Cluster, Mutation, What, say};

/// What survives everything but its own loss.
#[derive(Debug)]
pub struct Disk {
    pub hard: HardState,
    pub config: ClusterConfig,
    /// No write succeeds.
    pub full: bool,
    /// `biha.state` is torn or gone.
    pub lost: bool,
    /// How many state files this host has had, one after the other.
    pub memory: u64,
    /// The highest term and incarnation that were sent in a message with this state file.
    pub told: (Term, Incarnation),
    /// Writes that were reported as done, but reach the disk only later. Used by a mutation only.
    pub late: Vec<(Millis, HardState)>,
}

impl Disk {
    pub fn new(id: NodeId, config: ClusterConfig) -> Self {
        let hard = HardState::new(ClusterId(1), 1, id);
        Disk { hard, config, full: false, lost: false, memory: 0, told: Default::default(), late: Vec::new() }
    }

    /// Replaces the state files as for a new node. Its incarnations come after those of any earlier node with
    /// its number.
    pub fn renew(&mut self) {
        let id = self.hard.node;
        self.memory += 1;
        self.hard = HardState::new(ClusterId(1), 1, id);
        self.hard.incarnation = Incarnation::first(self.memory);
        self.lost = false;
        self.told = Default::default();
        self.late.clear();
    }
}

/// A write that takes time, and the outputs that wait for it.
#[derive(Debug)]
pub struct Writing {
    write: Output,
    rest: IntoIter<Output>,
}

impl Cluster {
    /// Carries out outputs in order.
    pub(super) fn perform(&mut self, id: NodeId, outputs: Vec<Output>) {
        self.perform_all(id, outputs.into_iter());
    }

    fn perform_all(&mut self, id: NodeId, mut outputs: IntoIter<Output>) {
        while let Some(output) = outputs.next() {
            if self.chaos.crash > 0 && self.rng.below(10_000) < self.chaos.crash {
                say!(self, id, "crashes between two outputs");
                self.kill_controller(id);
                return;
            }
            if matches!(output, Output::Persist(_) | Output::PersistConfig(_)) {
                if self.host(id).disk.full {
                    say!(self, id, "cannot write: no space is left on the device");
                    self.kill_controller(id);
                    return;
                }
                let chance = self.chaos.slow_writes;
                if self.rng.of_1000(chance) {
                    let takes = 1 + self.rng.below(self.chaos.slow_write);
                    let host = self.host_mut(id);
                    host.writing = Some(Writing { write: output, rest: outputs });
                    let life = host.life;
                    self.after(takes, What::Written(id, life));
                    return;
                }
            }
            self.act(id, output);
        }
    }

    /// A slow write is done.
    pub(super) fn written(&mut self, id: NodeId, life: u64) {
        let host = self.host_mut(id);
        if host.life != life {
            return;
        }
        if host.stalled {
            host.backlog.push(What::Written(id, life));
            return;
        }
        let Some(Writing { write, rest }) = host.writing.take() else { return };
        if host.disk.full {
            say!(self, id, "cannot write: no space is left on the device");
            self.kill_controller(id);
            return;
        }
        self.act(id, write);
        self.perform_all(id, rest);
        self.settle(id);
        if !self.host(id).hangs() {
            self.catch_up(id);
            self.poke(id);
        }
    }

    /// The process ended during a write, so the file has either the old or the new content.
    pub(super) fn write_interrupted(&mut self, id: NodeId) {
        let Some(Writing { write, .. }) = self.host_mut(id).writing.take() else { return };
        if self.rng.one_in(2) {
            self.write(id, write);
        }
    }

    pub(super) fn write(&mut self, id: NodeId, output: Output) {
        let late = self.mutated(Mutation::ToldBeforeWritten).then_some(self.now + WRITES_LATE);
        match output {
            Output::Persist(hard) => {
                self.checks.note_timelines(id, &hard);
                let disk = &mut self.host_mut(id).disk;
                match late {
                    Some(at) => {
                        disk.hard.incarnation = hard.incarnation;
                        disk.late.push((at, *hard));
                    }
                    None => disk.hard = *hard,
                }
            }
            Output::PersistConfig(config) => {
                self.check_new_config(id, &config);
                let stored = image::encode_config(&config).and_then(|bytes| image::decode_config(&bytes));
                assert_eq!(
                    stored.as_ref().ok(),
                    Some(&*config),
                    "the file does not preserve the configuration"
                );
                self.host_mut(id).disk.config = *config;
            }
            _ => {}
        }
    }
}

//! What the core must know of the local PostgreSQL server.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use biha_core::{Input, Lsn, Millis, NodeId, Position, ServerStatus};

use super::Controller;
use crate::agent::receive::receiver::synchronous_standby_names;
use crate::board;
use crate::files::referee;
use crate::lifecycle;
use crate::pg::wal::{slots, status, walsender};
use crate::pg::{clock, settings, xact};
use crate::session::gate::max_loss;
use crate::settings::guc;

impl Controller {
    /// Tells the core what has changed in the local server.
    pub(super) fn observe_server(&mut self) {
        if referee::is_referee() {
            self.tell_server(ServerStatus { disk_sick: is_disk_sick(), ..received() });
            return;
        }
        let oldest_wal = Lsn(board::agent().oldest_wal.load(Ordering::Relaxed));
        let synced = self.flushed_by_standbys();
        let sick = is_disk_sick();
        let counts_others = self.node.is_changing() && self.may_count_former_standbys();
        let read = status::read(&self.server);
        // A commit that does not wait for its flush is acknowledged beyond the flush position.
        let unflushed = Lsn(board::commits().lowered_end.load(Ordering::SeqCst));
        let server = ServerStatus {
            position_hint: read.position_hint.map(|end| Position { lsn: end.lsn.max(unflushed), ..end }),
            archived_timeline: board::agent().archived_timeline.load(Ordering::SeqCst),
            has_archived_wal: board::agent().has_archived_wal.load(Ordering::SeqCst),
            written: read.written.max(Lsn(board::agent().restored.load(Ordering::SeqCst))),
            disk_sick: sick,
            disk_full: sick && board::disks().error.load(Ordering::SeqCst) == libc::ENOSPC,
            lacks_slots: board::agent().lacks_slots.load(Ordering::Relaxed),
            has_new_slot_list: board::agent().has_new_slot_list.load(Ordering::SeqCst),
            has_consumers: read.in_production && board::agent().has_consumers.load(Ordering::Relaxed),
            oldest_wal,
            sealed_at: board::hold().sealed_at(),
            replay: lifecycle::held_replay().unwrap_or(read.replay),
            sync_flushed: synced,
            counts_former_standbys: counts_others,
            commits_await_replay: xact::commits_await_replay() || board::commits().uses_remote_apply(),
            ..read
        };
        self.tell_server(server);
    }

    /// [`Self::observe_server`] before a shutdown, which also notices a logical slot that was created or dropped after the agent's last report.
    pub(super) fn observe_stopping_server(&mut self) {
        let told = board::leader_wal::own().into_iter().flat_map(|told| told.logical.slots);
        let told: BTreeSet<String> = told.map(|slot| slot.name).collect();
        self.observe_server();
        let own =
            || slots::persistent_logical().into_iter().filter(|own| !own.slot.lost).map(|own| own.slot.name);
        if self.server.in_production && told != own().collect() {
            self.tell_server(ServerStatus { has_new_slot_list: true, ..self.server });
        }
    }

    /// Tells the core how far the verification of the last repair has come.
    pub(super) fn observe_repair_check(&mut self) {
        let check = board::verification::repair_check();
        if check != self.repair_check {
            self.repair_check = check.clone();
            self.feed(Input::RepairCheck(check));
        }
    }

    /// How far as many standbys have flushed as the commit rule asks for.
    fn flushed_by_standbys(&self) -> Lsn {
        match &self.commit_rule.max_loss {
            None => walsender::flushed_by(self.commit_rule.standbys.standbys),
            Some(rule) => {
                let replicated = max_loss::replicated(rule);
                // Before the gate opens, the rule may be one that no quorum has accepted.
                if board::gate().seems_open() {
                    board::commits().replicated_end.fetch_max(replicated.0, Ordering::SeqCst);
                }
                replicated
            }
        }
    }

    fn tell_server(&mut self, server: ServerStatus) {
        if server != self.server {
            self.server = server;
            self.step(Input::Server(server));
        }
    }

    /// Whether PostgreSQL may still count a standby as synchronous that, by the newest configuration, does not count
    /// any more.
    ///
    /// The setting reaches PostgreSQL's processes one after the other. The postmaster reads it before it has this
    /// process read it. (It is the other way round only when this process has just started, and no node leads that
    /// early.) Each WAL sender reads it for itself, so each one is checked.
    fn may_count_former_standbys(&self) -> bool {
        let rule = &self.commit_rule.standbys;
        if !rule.enforced {
            return false;
        }
        let names = synchronous_standby_names(rule);
        if settings::get(c"synchronous_standby_names").is_none_or(|read| read != names) {
            return true;
        }
        let names: Vec<String> = rule.members.iter().copied().map(NodeId::server_name).collect();
        let own = slots::list().into_iter().filter(|slot| names.contains(&slot.name));
        let own: Vec<i32> = own.filter_map(|slot| slot.user).collect();
        walsender::of_listed_standbys().iter().any(|sender| !own.contains(sender))
    }
}

/// A referee's state. Its server's own WAL must never be compared with the cluster's, so the core is told only of what
/// was received from the leader.
fn received() -> ServerStatus {
    match board::agent().received.get() {
        None => ServerStatus::default(),
        Some(end) => ServerStatus {
            consistent: true,
            streaming: board::agent().is_receiving.load(Ordering::SeqCst),
            min_recovery_point: end.lsn,
            position_hint: Some(end),
            ..ServerStatus::default()
        },
    }
}

/// Whether no write has reached the disks for longer than `biha.watchdog_timeout`.
fn is_disk_sick() -> bool {
    guc::WATCHDOG_TIMEOUT.get() > 0 && has_disk_failed(guc::fault_timeout())
}

pub(super) fn has_disk_failed(limit: Millis) -> bool {
    let disks = board::disks();
    match disks.last_write_at.load(Ordering::SeqCst) {
        // The server has just started. If its first write has failed already, there is no need to wait for the timeout.
        0 => disks.error.load(Ordering::SeqCst) != 0,
        at => clock::boottime().saturating_sub(at) > limit,
    }
}

//! The settings that biha changes while the server runs (`pg_biha/server.conf`), and the proof that the startup process
//! has read them.
//!
//! Each version of the file has a number of its own, `biha.receiver_epoch`. When the startup process reads the file,
//! that number appears in shared memory.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::standby::{Reason, SETTLING_TIME};
use biha_core::{Diagnostic, OrderId, failure};

use super::force;
use crate::agent::order::{is_superseded, superseded};
use crate::agent::timing::Steps;
use crate::board;
use crate::files::server_conf::{self, ServerConf};
use crate::files::{fallback_conf, paths};
use crate::pg::processes::wait;
use crate::pg::sessions::backends;
use crate::pg::{recovery, settings, xlog};
use crate::settings::log_level::AGENT;

/// `wal_retrieve_retry_interval` in ms. With a short one PostgreSQL would flood the log while there is no leader. Where
/// a quick attempt matters, the agent wakes the startup process instead.
const RETRY_INTERVAL: u32 = 5000;
/// How long a process may take to read changed settings.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time the agent cancels what keeps the startup process from reading them: queries, and `restore_command`.
const CANCEL_DELAY: Duration = Duration::from_millis(10);
/// How long after an error the file is written again.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before the other processes read settings that only recovery uses. A reload by the postmaster wakes every session and delays
/// new connections, which would prolong a change of leader.
const RELOAD_DELAY: Duration = Duration::from_millis(500);

/// The content of the file.
pub struct ServerSettings {
    /// What was written last.
    conf: ServerConf,
    /// This process has written `conf`, without an error. What a former agent has written is not known.
    is_certain: bool,
    /// When the file was last written; `None` once its spare files have been made again.
    written_at: Option<Instant>,
    /// When the last write failed. It is not known then what the file holds.
    failed_at: Option<Instant>,
    /// When the postmaster is to read what only the startup process was told to read.
    reload_at: Option<Instant>,
}

impl ServerSettings {
    /// Takes over what is in force now.
    pub fn in_force() -> Self {
        let text = |name| settings::get(name).unwrap_or_default();
        let conf = ServerConf {
            primary_conninfo: text(c"primary_conninfo"),
            primary_slot_name: text(c"primary_slot_name"),
            synchronous_standby_names: text(c"synchronous_standby_names"),
            synchronized_standby_slots: text(c"synchronized_standby_slots"),
            blank_restore_command: true,
            restore_command: None,
            retry_interval: Some(RETRY_INTERVAL),
            looks_read_only: false,
            epoch: text(c"biha.receiver_epoch").parse().unwrap_or(0),
        };
        ServerSettings {
            conf,
            is_certain: false,
            written_at: Some(Instant::now()),
            failed_at: None,
            reload_at: None,
        }
    }

    /// What was written last.
    pub fn conf(&self) -> &ServerConf {
        &self.conf
    }

    /// Writes the settings, and waits until the startup process has read them.
    pub fn put_in_force(
        &mut self,
        id: OrderId,
        conf: ServerConf,
        steps: &mut Steps,
    ) -> Result<(), Diagnostic> {
        if !self.is_certain || differ(&self.conf, &conf) {
            self.write(conf)?;
            steps.done("write");
        }
        self.await_startup(id, Self::is_read)?;
        steps.done("reload");
        Ok(())
    }

    /// Whether the startup process has read what was written last.
    pub fn is_read(&self) -> bool {
        self.is_certain && board::agent().receiver_epoch_seen.load(Ordering::SeqCst) == self.conf.epoch
    }

    /// Waits for an effect of a reload in the startup process.
    pub fn await_startup(&mut self, id: OrderId, is_done: impl Fn(&Self) -> bool) -> Result<(), Diagnostic> {
        let end = Instant::now() + READ_TIMEOUT;
        while !wait::until(CANCEL_DELAY, || is_done(self)) {
            if Instant::now() >= end {
                return Err("the startup process did not reload its settings".into());
            }
            if is_superseded(id) {
                return Err(superseded());
            }
            self.reload_if_due();
            force::unblock_startup(
                Reason::Order,
                "an election or a stalled stream requires a change of the source of WAL",
            );
        }
        Ok(())
    }

    /// Writes the settings if they have changed, or if it is not known what the file holds. It does not wait for the
    /// startup process.
    pub fn update(&mut self, conf: ServerConf) {
        let is_unknown = match self.failed_at {
            Some(failed_at) => failed_at.elapsed() > WRITE_RETRY_INTERVAL,
            None => !self.is_certain,
        };
        if (is_unknown || differ(&self.conf, &conf))
            && let Err(text) = self.write(conf)
        {
            pgrx::warning!("{text}");
        }
        // Making a spare file waits for the disk. So it is not done soon after a change, when another one may be
        // urgent.
        if self.written_at.is_some_and(|at| at.elapsed() > Duration::from_millis(SETTLING_TIME)) {
            match server_conf::keep_spares() {
                Ok(()) => self.written_at = None,
                Err(error) => {
                    AGENT.detail(|| {
                        format!("could not make a spare file for \"{}\": {error}", paths::SERVER_CONF)
                    });
                }
            }
        }
    }

    /// To be called after each reload. Has the server reload again if others have changed the configuration files in a way
    /// that keeps biha's settings from taking effect.
    pub fn check_files(&mut self) {
        if !self.is_certain {
            return;
        }
        let is_applied = settings::get(c"biha.receiver_epoch") == Some(self.conf.epoch.to_string())
            && settings::get(c"primary_conninfo").is_some_and(|value| value == self.conf.primary_conninfo);
        if !fs::read(paths::SERVER_CONF).is_ok_and(|text| text.starts_with(self.conf.text().as_bytes())) {
            // The next update writes the file again.
            self.is_certain = false;
        } else if fallback_conf::update(!is_applied) {
            xlog::signal_postmaster(libc::SIGHUP);
        }
    }

    /// Writes the settings under a new number, and makes the server read them.
    fn write(&mut self, conf: ServerConf) -> Result<(), Diagnostic> {
        let shared = board::agent();
        let inherited = settings::get(c"biha.receiver_epoch").and_then(|value| value.parse().ok());
        let newest = shared.receiver_epoch_written.load(Ordering::SeqCst).max(self.conf.epoch);
        let epoch = newest.max(inherited.unwrap_or(0)).checked_add(1).unwrap_or(1);
        let may_delay = self.is_certain && differ_only_for_recovery(&self.conf, &conf);
        self.conf = ServerConf { epoch, ..conf };
        self.is_certain = false;
        let replaced = self.conf.replace();
        self.failed_at = replaced.is_err().then(Instant::now);
        replaced.map_err(|e| failure!("could not write \"{}\": {e}", paths::SERVER_CONF))?;
        self.is_certain = true;
        self.written_at = Some(Instant::now());
        shared.receiver_epoch_written.store(epoch, Ordering::SeqCst);
        let has_changed_files = fallback_conf::update(true);
        let is_delayed = may_delay && !has_changed_files && reload_recovery();
        self.reload_at = Some(Instant::now() + if is_delayed { RELOAD_DELAY } else { Duration::ZERO });
        self.reload_if_due();
        Ok(())
    }

    /// Requests the delayed reload if it is due. Otherwise returns the remaining delay, if any.
    pub fn reload_if_due(&mut self) -> Option<Duration> {
        let now = Instant::now();
        if self.reload_at.take_if(|at| *at <= now).is_some() {
            xlog::signal_postmaster(libc::SIGHUP);
        }
        self.reload_at.map(|at| at - now)
    }
}

/// Makes the startup process, if there is one, read the settings. Returns false if that process is not known.
pub fn reload_recovery() -> bool {
    !recovery::in_progress() || backends::reload(board::agent().startup_pid.load(Ordering::SeqCst))
}

/// Do two versions differ only in what a change of leader tells the startup process?
fn differ_only_for_recovery(a: &ServerConf, b: &ServerConf) -> bool {
    let ServerConf { primary_conninfo, primary_slot_name, blank_restore_command, .. } = b.clone();
    !differ(&ServerConf { primary_conninfo, primary_slot_name, blank_restore_command, ..a.clone() }, b)
}

/// Do two versions differ in more than their number?
fn differ(a: &ServerConf, b: &ServerConf) -> bool {
    ServerConf { epoch: b.epoch, ..a.clone() } != *b
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_alone_makes_no_difference() {
        let one = ServerConf { epoch: 1, ..ServerConf::default() };
        let two = ServerConf { epoch: 2, ..ServerConf::default() };
        assert!(!differ(&one, &two));
        assert!(differ(&one, &ServerConf { primary_conninfo: "host=x".to_owned(), ..two }));
    }
}

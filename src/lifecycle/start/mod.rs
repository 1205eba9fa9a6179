//! What the postmaster does whenever shared memory is made, before the startup process exists: at the server's start,
//! and at each restart after a crash of a child.

mod logical_copies;
mod lowered_settings;
pub mod minimum_settings;
pub mod origin_limit;
mod passed_forks;
mod prepared_transactions;
mod referee_objects;
mod required_settings;
mod single_user;
pub mod trial;
mod truncated_segments;
mod unfinished_promotion;
mod unflushed_segments;
pub mod worker_places;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use biha_core::{ClusterConfig, ClusterId, NodeId, NodeState, Position, Standing, SyncRule};
use biha_health::incidents;
use biha_io::LoadError;
use biha_io::record::Loaded;
use pgrx::PgLogLevel;

pub use self::required_settings::recovery_target;
use super::messages::report;
use super::repair::{reclone, result};
use super::restart::reexec::{Image, has_restarted_in_place};
use crate::board::{MemberStatus, Status};
use crate::files::server_conf::ServerConf;
use crate::files::{fallback_conf, paths, referee, remove_tree, standby_signal, state_files};
use crate::pg::intercept::server_tls;
use crate::pg::{clock, compat, control, settings, xlog};
use crate::replay::unlogged;
use crate::settings::{guc, shadows};
use crate::wal;

/// With this file PostgreSQL starts as a standby.
pub const STANDBY_SIGNAL: &str = standby_signal::FILE;
/// With this file PostgreSQL starts a recovery that ends, and becomes writable then.
pub const RECOVERY_SIGNAL: &str = "recovery.signal";
/// This file says that the data directory is a copy, whose recovery has not begun. Its control file is still that of
/// the server from which it was copied.
pub const BACKUP_LABEL: &str = "backup_label";

/// Why a server cannot be started as a member of its cluster.
#[derive(Debug)]
pub struct Refusal {
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub hint: &'static str,
}

/// Corrects settings that would keep a member from starting, or from following its leader. To be called in `_PG_init`.
pub fn correct_settings(image: &Image) {
    if single_user::is_available(image) {
        if referee::is_referee() {
            referee_objects::update_if_needed(image);
        }
        lowered_settings::apply_if_possible(image);
    }
    minimum_settings::raise();
    origin_limit::raise();
    required_settings::put_in_force();
}

/// Makes the server offer TLS from its first connection on, if the cluster uses encryption. To be called in `_PG_init`.
pub fn offer_tls() {
    // The controller reports a configuration that cannot be read.
    let config = state_files::files().load_config();
    let is_wanted = config.is_ok_and(|config| config.settings.encryption.is_offered());
    let [certificate, mut key] = paths::TLS_FILES;
    // A trial start moves no secret, because the running server may be of version 0.7.0.
    if paths::former_place(paths::KEY).exists() {
        key = paths::FORMER_KEY;
    }
    if let Err(error) = server_tls::install(certificate, key, is_wanted) {
        let hint = "While the cluster requires encryption, the other nodes cannot follow this node. Correct the cause, and reload \
                    the configuration.";
        // A real start continues, so that the node can vote. A planned change must not lead to that state.
        let level = if trial::is_running() { PgLogLevel::FATAL } else { PgLogLevel::WARNING };
        report(level, format!("could not enable TLS: {error}"), Some(hint));
    }
}

/// Makes the server come up as a standby that receives WAL from nobody. `first` is false at a restart after a crash.
pub fn prepare(first: bool) -> Result<(), Refusal> {
    if first {
        minimum_settings::report_waiting();
        required_settings::report_ignored();
        origin_limit::report_raised();
        reclone::remove_leftovers();
    }
    let could_not = |what: &str, error: &io::Error| Refusal {
        text: format!("could not {what}: {error}"),
        hint: "A member of a biha cluster starts only as a standby.",
    };
    // A node that starts is finished, even if the bihactl that made it was cut short.
    remove_tree(Path::new(paths::UNFINISHED)).map_err(|e| could_not("remove bihactl's mark", &e))?;
    if let Err(error) = unlogged::before_start() {
        let text = format!("could not keep the content of unlogged tables: {error}");
        // After a crash or a demotion that content is lost anyway, and the cluster needs this node's vote.
        if first && !has_restarted_in_place() {
            let hint = "A start would empty them. Remove the cause, and start the server again.";
            return Err(Refusal { text, hint });
        }
        report(PgLogLevel::WARNING, text, None);
    }
    standby_signal::write().map_err(|e| could_not("create file \"standby.signal\"", &e))?;
    // PostgreSQL removes the request only at the first start, and would obey it after a crash without an election.
    remove_tree(Path::new(xlog::PROMOTE_FILE))
        .map_err(|e| could_not("remove a request for a promotion", &e))?;
    if !referee::is_referee() {
        note_unelected_promotion().map_err(|e| could_not("record a promotion without an election", &e))?;
    }
    if let Some(Err(error)) = control::read().map(|file| wal::history_copy::restore(file.timeline)) {
        pgrx::log!("could not restore a timeline history file: {error}");
    }
    let log_removed = |what: &str, removed: io::Result<Vec<String>>| {
        let names = removed.map_err(|e| could_not(&format!("remove {what}"), &e))?;
        if !names.is_empty() {
            pgrx::log!("removed {what}: {}", names.join(", "));
        }
        Ok(())
    };
    log_removed("history files of a promotion that did not happen", unfinished_promotion::clear())?;
    match truncated_segments::extend() {
        Ok(names) if names.is_empty() => {}
        Ok(names) => pgrx::log!("extended truncated WAL segments: {}", names.join(", ")),
        Err(error) => pgrx::log!("could not extend truncated WAL segments: {error}"),
    }
    log_removed(
        "history files of timelines from which this node has diverged",
        passed_forks::remove_histories(),
    )?;
    log_removed("WAL segments that were never flushed", remove_unflushed_segments())?;
    // The agent reports a slot that stays behind.
    wal::saved_slots::restore()
        .unwrap_or_else(|error| pgrx::log!("could not restore a replication slot: {error}"));
    log_removed("copies of logical replication slots, as wal_level is not logical", logical_copies::clear())?;
    log_removed("a replication slot that only a primary advances", logical_copies::clear_reserved())?;
    if compat::FORGETS_PREPARED_TRANSACTIONS {
        log_removed(
            "files of transactions that recovery prepares again",
            prepared_transactions::remove_files_from_the_future(),
        )?;
    }
    // The WAL archive may hold a branch that the cluster has abandoned. So until a leader is known, no WAL is
    // restored from there either.
    let conf = ServerConf { blank_restore_command: true, ..ServerConf::default() };
    conf.write().map_err(|e| could_not("write file \"pg_biha/server.conf\"", &e))?;
    if first {
        fallback_conf::save_at_start();
    } else {
        fallback_conf::update(true);
    }
    shadows::put_in_force();
    settings::reload();
    if first && settings::get(c"restore_command").is_some_and(|value| !value.is_empty()) {
        let text = "parameter \"restore_command\" is set after the line that includes postgresql.biha.conf";
        let hint = "Move it before that line, in postgresql.conf. biha cannot overrule it there, and this server may take WAL from the \
                    archive that the cluster has abandoned.";
        report(PgLogLevel::WARNING, text.into(), Some(hint));
    }
    if settings::get(c"primary_conninfo").is_some_and(|value| !value.is_empty()) {
        if first {
            return Err(Refusal {
                text: "parameter \"primary_conninfo\" is set outside of biha's files".into(),
                hint: "Remove it from postgresql.auto.conf, the command line, and whatever follows the include \
                       of postgresql.biha.conf in postgresql.conf: biha alone sets it.",
            });
        }
        // The configuration files have an error just now, so PostgreSQL has not read them, and the old value still
        // holds.
        settings::set_as_file(c"primary_conninfo", "");
    }
    Ok(())
}

/// Takes back what biha had set when this server, or the one from which it was copied, was a member. A recovery to a
/// point in time must not stream from the cluster's leader nor wait for its standbys, and it needs the operator's
/// restore_command.
pub fn undo_membership() -> io::Result<()> {
    if Path::new(RECOVERY_SIGNAL).exists() {
        // Each backup of a member has standby.signal. PostgreSQL gives it precedence, and the recovery would never end.
        standby_signal::remove()?;
    }
    biha_io::durable_write(paths::SERVER_CONF.as_ref(), b"# Emptied by biha, which stands aside.\n")?;
    settings::reload();
    Ok(())
}

/// Can this node be rewound if its WAL parts from the leader's?
pub fn can_be_rewound() -> bool {
    let hints = settings::get(c"wal_log_hints").is_some_and(|value| value == "on");
    hints || control::read().is_some_and(|file| file.checksums)
}

/// Notes in the state file if the server was out of recovery when it ended, though this node had not been elected. Its
/// controller may not have been running then, or may not have had disk space for the note. This is the last chance:
/// once recovery begins, the control file does not say it any more.
fn note_unelected_promotion() -> io::Result<()> {
    let Some(file) = control::read() else { return Ok(()) };
    if !file.state.was_primary() || Path::new(BACKUP_LABEL).try_exists()? {
        return Ok(());
    }
    // A result of a successful repair must be from before the promotion, since the repair has replaced the control
    // file.
    match result::RECORD.load() {
        Loaded::Present(Ok(_)) => result::RECORD.remove()?,
        Loaded::Unreadable(error) if !error.is_damage() => return Err(error.into()),
        // The controller reports a failure and a damaged note.
        Loaded::Present(Err(_)) | Loaded::Unreadable(_) | Loaded::Absent => {}
    }
    let mut hard = match state_files::load_state(file.system_identifier) {
        Ok(hard) => hard,
        Err(LoadError::Io { error, .. }) => return Err(error),
        // The controller will report a state file that cannot be used.
        Err(_) => return Ok(()),
    };
    let end = file.checkpoint.max(file.min_recovery);
    let Some(text) = hard.record_unelected_promotion_at_start(Position { timeline: file.timeline, lsn: end })
    else {
        return Ok(());
    };
    state_files::files().write_state(&hard)?;
    let hint = "Changes that were made only here do not belong to the cluster. A rewind discards them, unless another \
                leader's timeline has the same number.";
    report(PgLogLevel::WARNING, text, Some(hint));
    Ok(())
}

fn remove_unflushed_segments() -> io::Result<Vec<String>> {
    let Some(file) = control::read() else { return Ok(Vec::new()) };
    unflushed_segments::remove(Path::new(wal::DIR), file.timeline, xlog::segment_size())
}

/// The status that sessions see until the controller publishes one.
pub fn first_status(system_identifier: u64) -> Option<Status> {
    let node = guc::node_id();
    let hard = state_files::load_state(system_identifier).ok()?;
    let config = state_files::files().load_config().ok()?;
    let member = |id: NodeId| MemberStatus {
        id,
        state: if id == node { NodeState::PreStartup } else { NodeState::Unknown },
        last_known: NodeState::Unknown,
        online: id == node,
        since_heard: None,
        position: None,
        round_trip: None,
        connection: None,
    };
    Some(Status {
        node,
        term: hard.term,
        incarnation: hard.incarnation,
        members: config.members.keys().copied().map(member).collect(),
        sync: SyncRule::of(&config),
        standings: stored_standings(hard.cluster, &config),
        config,
        error: hard.error,
        published: clock::boottime(),
        ..Status::default()
    })
}

/// Whether applications must be refused until the controller knows the end of the WAL.
pub fn has_doubtful_rows() -> bool {
    let is_doubtful = || {
        let control = control::read()?;
        let hard = state_files::load_state(control.system_identifier).ok()?;
        let config = state_files::files().load_config().ok()?;
        Some(config.settings.restore.is_some() || hard.may_have_own_wal(&config, control.timeline))
    };
    !referee::is_referee() && is_doubtful().unwrap_or(true)
}

/// The members in doubt. Health checks need them even if no controller starts.
fn stored_standings(cluster: ClusterId, config: &ClusterConfig) -> BTreeMap<NodeId, Standing> {
    let mut standings = BTreeMap::new();
    match incidents::RECORD.load() {
        Loaded::Present(stored) if stored.node_in(cluster).is_some() => {
            for id in config.members.keys() {
                if let Some(doubt) = stored.incidents.doubts.about(*id) {
                    standings.insert(*id, doubt.standing);
                }
            }
        }
        Loaded::Unreadable(_) if config.members.len() > 1 => {
            standings.insert(guc::node_id(), Standing::Pending);
        }
        _ => {}
    }
    standings
}

/// Does this data directory have the cluster's configuration?
pub fn is_member() -> bool {
    Path::new(paths::CONF).exists()
}

/// Does this data directory have a member's state file?
pub fn has_state_file() -> bool {
    Path::new(paths::STATE).exists()
}

//! Has the leader install the copy, and follows what the servers do then.

use std::time::{Duration, Instant};

use anyhow::Result;
use biha_core::InPlaceRestore;
use biha_core::wal::history;
use biha_pgdata::paths;

use super::preflight::Leader;
use super::work::Work;
use crate::connect::{self, own_server};
use crate::hint::bihactl;
use crate::host::datadir;
use crate::outcome::{Advice, failed, incomplete, refused};
use crate::pause_point::pause_point;
use crate::sql::archiver::archive_all_wal;
use crate::sql::{
    ClusterView, Login, NodeView, ask_members, is_loss, read_view, server_error, superuser_session,
};
use crate::wal::timeline::history_file_of_primary;
use crate::{files, interrupt, report, steps, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A server that restarts in place has no postmaster.pid for a moment.
const PID_FILE_TIMEOUT: Duration = Duration::from_secs(2);

/// What has become of an order to install the copy.
pub enum Installation {
    Done,
    /// The cluster has its former data, for this reason.
    Failed(String),
}

/// After an error the leader has not accepted the order.
pub fn order(leader: &mut Leader, restore: InPlaceRestore, timeout: Duration) -> Result<()> {
    // The shutdown then has little to write and to archive. The leader's own session is within a transaction.
    let running =
        datadir::running(&leader.server.pgdata)?.ok_or_else(|| refused("the server has stopped"))?;
    let login =
        Login { dbname: "biha_db".to_owned(), ..steps::local_login(&running, Some(&leader.superuser)) };
    let mut session = superuser_session(&login)?;
    session.remove_timeouts()?;
    session.batch_execute("CHECKPOINT").map_err(|error| server_error(&error))?;
    archive_all_wal(&mut session, timeout)?;

    ui::say("restarting the leader with the restored copy; writes pause from now on");
    let timelines = [restore.discarded, restore.restored].map(i64::from);
    match leader.session.execute(
        "SELECT biha.install_restore($1::bigint::int, $2::bigint::int)",
        &[&timelines[0], &timelines[1]],
    ) {
        Err(error) if !is_loss(&error) => Err(refused(crate::outcome::diagnostic(&server_error(&error)))),
        // The restart may end the session before its answer.
        _ => Ok(()),
    }
}

/// The local server's view; `None` while that server does not answer.
fn own_view(work: &Work) -> Option<(ClusterView, Login)> {
    let login = connect::login(&own_server(&work.pgdata)).ok()?;
    let mut client = login.connect_within(QUERY_TIMEOUT).ok()?;
    client.set_timeout(QUERY_TIMEOUT).ok()?;
    Some((read_view(&mut client).ok()?.0, login))
}

/// Waits until the term that the order ends is over, unless the leader has never received that order.
pub fn await_result(work: &Work, restore: InPlaceRestore, timeout: Duration) -> Result<Installation> {
    let (began, mut running_at) = (Instant::now(), Instant::now());
    loop {
        // A finished restore leaves the configuration too, but only in a later term. So the term must be read after the configuration.
        let lacks_order = work.node_files().is_ok_and(|files| files.config.settings.restore != Some(restore));
        if let Some((view, login)) = own_view(work) {
            if view.term <= i64::from(restore.discarded) {
                pause_point(&work.pgdata, "restore_awaited");
                if lacks_order {
                    return Ok(Installation::Failed("the leader has not received the order".to_owned()));
                }
            } else if let Some(result) = ask_leader(work, &view, &login, restore)? {
                return Ok(result);
            }
        }
        if datadir::running(&work.pgdata)?.is_some() {
            running_at = Instant::now();
        }
        if running_at.elapsed() > PID_FILE_TIMEOUT {
            return Err(failed(
                "the server has stopped, so it is unknown whether the restored copy is installed",
            )
            .hint("Start the server, and repeat the command."));
        }
        if began.elapsed() > timeout {
            return Err(failed(format!("no leader was elected within {} s", timeout.as_secs())).hint(
                "The servers continue automatically. Start the nodes that are down, and repeat the command.",
            ));
        }
        interrupt::pause(POLL_INTERVAL / 4)?;
    }
}

/// The result by the history of the present leader; `None` while no leader answers. The local files may have an installed copy that the
/// cluster has given up.
fn ask_leader(
    work: &Work,
    view: &ClusterView,
    login: &Login,
    restore: InPlaceRestore,
) -> Result<Option<Installation>> {
    let Some(leader) = view.leader() else { return Ok(None) };
    let history = login.at(&leader.host, leader.port).connect_within(QUERY_TIMEOUT).and_then(|mut client| {
        client.set_timeout(QUERY_TIMEOUT)?;
        history_file_of_primary(&mut client)
    });
    let Ok((timeline, text)) = history else { return Ok(None) };
    if timeline <= restore.discarded {
        return Ok(None);
    }
    // After a failed installation, an election can use the number of the copy's timeline.
    let entries = history::parse(timeline, &text).unwrap_or_default();
    let has_timeline = entries.iter().any(|entry| entry.timeline == restore.restored);
    if has_timeline && history::last_restored(timeline, &text) >= Some(restore.restored) {
        return Ok(Some(Installation::Done));
    }
    let reason = match files::read_text(&work.pgdata.join(paths::RESTORE_FAILURE))? {
        Some(reason) => reason,
        None if work.copy().exists() => "the leader's shutdown was not clean".to_owned(),
        None => format!("node {} was elected without the restored history", leader.id),
    };
    Ok(Some(Installation::Failed(reason)))
}

/// Reports the followers' repairs until the leader has ended the restore. `timeout` limits the time without progress.
pub fn await_followers(work: &Work, restore: InPlaceRestore, timeout: Duration) -> Result<Installation> {
    let (mut progress_at, mut last_progress, mut last_states) =
        (Instant::now(), String::new(), String::new());
    let mut is_writable = false;
    loop {
        let has_ended = work.node_files()?.config.settings.restore != Some(restore);
        if let Some((mut view, login)) = own_view(work) {
            if view.writable() && !is_writable {
                is_writable = true;
                ui::say("the cluster accepts writes again");
            }
            if has_ended && let Some(result) = ask_leader(work, &view, &login, restore)? {
                return Ok(result);
            }
            ask_members(&mut view, &login, &[]);
            let states = describe_followers(&view, &login);
            if states != last_states {
                ui::say(&states);
            }
            let progress =
                format!("{states} {:?}", Vec::from_iter(view.nodes.iter().map(|node| &node.sends)));
            if progress != last_progress {
                progress_at = Instant::now();
            }
            (last_states, last_progress) = (states, progress);
        }
        if progress_at.elapsed() > timeout {
            report::set("followers", last_states.as_str());
            return Err(incomplete("the cluster is restored, but not all followers are repaired yet").hint(
                format!(
                    "They continue automatically, one at a time, so start or remove a member that is down, and resume a paused replay. To see what they wait for: {}",
                    bihactl("status").on(&work.pgdata)
                ),
            ));
        }
        interrupt::pause(POLL_INTERVAL * 3)?;
    }
}

/// biha never ends an operator's pause, which may preserve the only copy of some rows.
fn is_paused(node: &NodeView, login: &Login) -> Result<bool> {
    let mut client = login.at(&node.host, node.port).connect_within(QUERY_TIMEOUT)?;
    client.set_timeout(QUERY_TIMEOUT)?;
    Ok(client.query_one("SELECT pg_is_wal_replay_paused()", &[])?.get(0))
}

fn describe_followers(view: &ClusterView, login: &Login) -> String {
    let followers = view.nodes.iter().filter(|node| Some(node.id) != view.leader && node.receives_wal());
    let states = followers.map(|node| {
        let state = match node.online {
            true if node.follows() => "follows",
            true if node.is_in(biha_core::NodeState::NodeError) => "has an error",
            true if !node.is_referee() && is_paused(node, login).unwrap_or(false) => {
                "is paused until you run SELECT pg_wal_replay_resume() there"
            }
            true => "waits",
            false => "is being repaired, or is down",
        };
        format!("node {} {state}", node.id)
    });
    format!("repairing the followers: {}", Vec::from_iter(states).join("; "))
}

//! Removes obstacles to streaming while a member receives no WAL (`biha-core/src/node/stall.rs`): wrong history files on that member,
//! and on the leader a WAL sender that keeps the member's slot without sending, or a role that cannot log in.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::standby::{Force, Reason};
use biha_core::{Diagnostic, HistoryEntry, NodeId, Position, Timeline};
use pgrx::log;

use super::force;
use crate::board::Status;
use crate::files;
use crate::hooks::runs;
use crate::members::role;
use crate::pg::sessions::backends;
use crate::pg::wal::slots;
use crate::pg::{control, recovery};
use crate::settings::log_level::AGENT;
use crate::wal::history;

/// What the leader remembers of the stalled members.
#[derive(Default)]
pub struct StreamRepair {
    /// The WAL sender that has each one's slot, and since when.
    senders: BTreeMap<NodeId, (Option<i32>, Instant)>,
}

impl StreamRepair {
    /// To be called once a second.
    pub fn maintain(&mut self, status: &Status) {
        let leads = !recovery::in_progress();
        self.senders.retain(|id, _| leads && status.is_stalled(*id));
        if leads {
            for id in status.config.members.keys().filter(|id| status.is_stalled(**id)) {
                self.maintain_sender(*id, Duration::from_millis(status.config.settings.stall_timeout()));
            }
        } else if status.is_stalled(status.node)
            && let Err(text) = replace_wrong_history_files(status)
        {
            AGENT.detail(|| format!("could not replace wrong timeline history files: {text}"));
        }
    }

    /// A stalled member connects again within `timeout`. A WAL sender that outlasts this hangs or has lost its connection unnoticed,
    /// and keeps new connections from the slot.
    fn maintain_sender(&mut self, id: NodeId, timeout: Duration) {
        let sender =
            slots::list().into_iter().find(|slot| slot.name == id.server_name()).and_then(|slot| slot.user);
        let (known, since) = self.senders.entry(id).or_insert_with(|| {
            role::check_soon();
            (sender, Instant::now())
        });
        if *known != sender {
            (*known, *since) = (sender, Instant::now());
        } else if let Some(pid) = sender.filter(|_| since.elapsed() > timeout) {
            report(format!(
                "terminating the WAL sender of node {id} (PID {pid}), because that node receives no WAL"
            ));
            backends::terminate(pid);
            backends::resume(pid);
            *since = Instant::now();
        }
    }
}

fn report(repair: String) {
    log!("{repair}");
    runs::record_repair(repair, Duration::ZERO);
}

/// The WAL receiver fetches only history files that do not exist, so a wrong file would stay for ever. The startup process remembers
/// what it has read, so the server is restarted too.
fn replace_wrong_history_files(status: &Status) -> Result<(), Diagnostic> {
    let leader = &status.leader_history;
    // A wrong file can keep replay from beginning.
    let on_file = || {
        control::read()
            .map(|file| Position { timeline: file.timeline, lsn: file.min_recovery.max(file.checkpoint) })
    };
    let replayed = recovery::replayed().or_else(on_file).filter(|end| history::contains(leader, *end));
    let Some(replayed) = replayed.filter(|_| force::permit(Force::Restart, Reason::WrongTimeline).is_ok())
    else {
        return Ok(());
    };
    let mut wrong = history::timelines().map_err(Diagnostic::of)?;
    wrong.retain(|timeline| {
        let text = fs::read(history::path(*timeline));
        text.is_ok_and(|text| is_wrong(*timeline, &String::from_utf8_lossy(&text), replayed.timeline, leader))
    });
    if wrong.is_empty() {
        return Ok(());
    }
    for path in wrong.into_iter().map(history::path) {
        files::remove_file(Path::new(&path)).map_err(Diagnostic::of)?;
        report(format!("removed file \"{path}\", which contradicts the timeline history of the leader"));
    }
    force::restart(Reason::WrongTimeline, "recovery may have read a wrong timeline history")
}

/// Is the history file of `timeline` wrong, on a node that replays timeline `replayed`? A valid file that describes replayed WAL is
/// evidence of what that WAL is, and always stays.
fn is_wrong(timeline: Timeline, text: &str, replayed: Timeline, leader: &[HistoryEntry]) -> bool {
    let Some(own) = history::parse(timeline, text) else { return timeline >= replayed };
    timeline > replayed
        && match leader.iter().position(|entry| entry.timeline == timeline) {
            Some(index) => !own.ends_with(&leader[..=index]),
            // Files of skipped numbers must exist. One beyond the leader's timeline would lead recovery astray.
            None => leader.last().is_some_and(|newest| timeline > newest.timeline),
        }
}

#[cfg(test)]
mod tests {
    use biha_core::Lsn;

    use super::*;

    #[test]
    fn only_files_that_lead_away_from_the_leader_are_wrong() {
        let leader = [(1, 0), (2, 0x100), (5, 0x200)]
            .map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) });
        let wrong = |timeline, text| is_wrong(timeline, text, 2, &leader);
        assert!(!wrong(5, "1\t0/100\tx\n2\t0/200\tx\n"));
        assert!(wrong(5, "1\t0/100\tx\n2\t0/180\tx\n") && wrong(5, "") && wrong(5, "garbage"));
        assert!(!wrong(3, "") && !wrong(4, history::NOBODY_LED), "skipped numbers");
        assert!(wrong(6, ""), "beyond the leader's timeline");
        assert!(!wrong(2, "1\t0/80\tx\n") && wrong(2, "garbage"), "the replayed timeline");
    }
}

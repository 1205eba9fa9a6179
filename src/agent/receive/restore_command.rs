//! Limits a follower's `restore_command` to its leader's own WAL.
//!
//! An archive keeps all that former leaders have written, also WAL that the cluster has abandoned, and perhaps that of a server
//! which was restored from a backup and archives into the same place. PostgreSQL goes over to the newest timeline that it finds
//! there. It looks for a segment on that one first, and if it is missing, takes an older timeline's. So the operator's command is
//! run only for files that are a part of the leader's history.
//!
//! The command also must not harm the follower. PostgreSQL shuts down if it ends with a signal or a status above 125, as ssh does
//! without a connection (`RestoreArchivedFile` in xlogarchive.c). And the startup process reads no settings while it waits for the command.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, Lsn, Timeline};

use crate::pg::sessions::backends;
use crate::pg::wal::wal_page;
use crate::pg::{recovery, xlog};
use crate::wal::{self, history};

/// The end of a command of [`limited`]. It turns every failure into an ordinary one.
const ENDING: &str = "\n) || exit 1";

/// A shell command that runs the operator's `command` only for segments of this history (oldest timeline first), from
/// the timeline `from` on. The segment in which a timeline ends is taken from the next timeline, which repeats its
/// beginning. History files are not taken from the archive, as the leader sends them.
pub fn limited(command: &str, history: &[HistoryEntry], from: Timeline, segment_size: SegmentSize) -> String {
    let mut allowed = String::new();
    let known = history.iter().position(|entry| entry.timeline == from).unwrap_or(history.len());
    for (at, entry) in history.iter().enumerate().skip(known) {
        let test = match history.get(at + 1) {
            Some(next) => {
                // A segment's name has the timeline, then its number in 16 hexadecimal digits. The shell compares
                // those.
                let end = segment_size.number_text(segment_size.containing(next.fork));
                format!("n=%f; [ $((0x${{n#????????}})) -lt $((0x{end})) ]")
            }
            None => "true".to_owned(),
        };
        allowed += &format!("{:08X}????????????????) {test};; ", entry.timeline);
    }
    format!("case %f in {allowed}*) false;; esac && ( {command}{ENDING}")
}

/// The start of the last consecutive segment after the replay position, on the history of `timeline`. The segments up to `known` were
/// seen before. Recovery reads ahead by a number of records (`recovery_prefetch`), so it can restore many nearly empty segments while its
/// position does not move.
pub fn restored(timeline: Timeline, known: Lsn) -> Option<Lsn> {
    let (size, chain) = (xlog::segment_size(), history::read_as_postgresql(timeline).ok()?);
    let is_present = |number: &u64| {
        history::file_of(&chain, *number, size).is_some_and(|name| {
            matches!(
                wal_page::first_end_in(&Path::new(wal::DIR).join(name), size.start(*number)),
                Ok(Some(_))
            )
        })
    };
    let first = size.following(recovery::replayed()?.lsn.max(known));
    (first..).take_while(is_present).last().map(|number| size.start(number))
}

/// Kills the operator's command, if the process `startup` waits for it. The shell of [`limited`] then reports an ordinary failure.
pub fn interrupt(startup: i32) {
    let is_limited = |shell: &i32| {
        let arguments = fs::read(format!("/proc/{shell}/cmdline")).unwrap_or_default();
        arguments.ends_with(format!("{ENDING}\0").as_bytes())
    };
    let processes = processes();
    let children = |parent: i32| processes.iter().filter(move |(_, of)| *of == parent).map(|(pid, _)| *pid);
    let mut victims: Vec<i32> = children(startup).filter(is_limited).flat_map(children).collect();
    let mut killed = BTreeSet::new();
    while let Some(pid) = victims.pop() {
        // /proc is not read atomically, so a reused process ID could make a cycle.
        if killed.insert(pid) {
            victims.extend(children(pid));
            backends::kill(pid);
        }
    }
}

/// The ID of each process and of its parent.
fn processes() -> Vec<(i32, i32)> {
    let all = procfs::process::all_processes().into_iter().flatten().flatten();
    all.filter_map(|process| Some((process.pid, process.stat().ok()?.ppid))).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use super::*;

    const SEGMENT: SegmentSize = SegmentSize::DEFAULT;

    #[test]
    fn every_failure_is_an_ordinary_one() {
        for failing in ["exit 255", "/nowhere/command 2>/dev/null", "sh -c 'kill -9 $$' 2>/dev/null"] {
            let command = limited(failing, &[HistoryEntry { timeline: 1, fork: Lsn(0) }], 1, SEGMENT);
            let command = command.replace("%f", "000000010000000000000004");
            assert_eq!(
                Command::new("sh").args(["-c", &command]).status().unwrap().code(),
                Some(1),
                "{failing}"
            );
        }
    }

    #[test]
    fn only_the_files_of_the_history_are_asked_for() {
        let entry =
            |timeline, segment: u64| HistoryEntry { timeline, fork: Lsn(SEGMENT.start(segment).0 + 0x100) };
        let history = [entry(1, 0), entry(3, 5), entry(0x1A, 0x102)];
        // A comment at the end of the operator's command does no harm.
        let command = limited("echo 'got' %f # from the archive", &history, 3, SEGMENT);
        let given = |name: &str| {
            let output = Command::new("sh").args(["-c", &command.replace("%f", name)]).output().unwrap();
            assert_eq!(output.status.success(), !output.stdout.is_empty(), "{name}: {output:?}");
            output.status.success()
        };
        assert!(given("000000030000000000000005"), "it repeats what timeline 1 wrote there");
        assert!(given("000000030000000100000001"));
        assert!(given("0000001A0000000100000002"));
        assert!(given("0000001A00000001000000FF"));
        assert!(!given("000000030000000100000002"), "a former leader may have gone on in it");
        assert!(!given("000000030000000100000003"), "a dead branch");
        assert!(!given("000000040000000100000001"), "no part of the history");
        assert!(!given("000000010000000000000004"), "it has that already");
        assert!(!given("0000001B.history"));
    }
}

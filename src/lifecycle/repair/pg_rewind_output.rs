//! What pg_rewind's messages and its end say about the data directory: whether it was rewound, left unchanged, or left
//! half changed, and why.

use std::io;

use biha_core::{Position, RepairFailure};

use crate::files::secrets;
use crate::pg::libpq_errors;
use crate::pg::message_texts::{ERROR_LABELS, pg_rewind};

/// How pg_rewind ended.
#[derive(Clone, Debug)]
pub struct Ending {
    /// All that it has written, in English, with --progress.
    pub log: String,
    /// It ended with exit code 0.
    pub success: bool,
    /// Its exit status as text; empty if it was not run.
    pub status: String,
    /// A signal has ended it: from biha, from another process, or from the kernel when memory was short.
    pub killed: bool,
    /// An operator has stopped the server meanwhile.
    pub stop: bool,
    /// Why biha killed it, if it did.
    pub given_up: Option<String>,
}

/// What pg_rewind has done to the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RewindEffect {
    Rewound,
    /// It is unchanged, as no rewind is needed: this node's WAL ends where the source's history has left it.
    NotNeeded,
    /// It is unchanged, for this reason.
    Failed(RepairFailure),
    /// It is unchanged, as the operator has stopped the server. The rewind is to be tried again.
    Stopped,
    /// It may be half changed, for this reason, and no server may start on it.
    Broken(String),
}

/// Longest reason that is passed on, in bytes.
const MAX_TEXT: usize = 800;

impl Ending {
    /// pg_rewind was not run, as biha "could not `doing`". A missing file and a missing right need the operator;
    /// anything else may be transient.
    pub fn not_started(doing: &str, error: &io::Error) -> Self {
        let lasts = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied);
        Self::not_run(RepairFailure { text: format!("could not {doing}: {error}"), transient: !lasts })
    }

    /// pg_rewind was not run, for this reason.
    pub fn not_run(RepairFailure { text, transient }: RepairFailure) -> Self {
        let (log, given_up) =
            if transient { (String::new(), Some(text)) } else { (format!("error: {text}"), None) };
        Ending { log, success: false, status: String::new(), killed: false, stop: false, given_up }
    }

    /// May pg_rewind have changed anything? It writes this message right before it changes the first file (`main` in
    /// pg_rewind.c).
    pub fn changes_begun(log: &str) -> bool {
        log.contains(pg_rewind::CHANGES_BEGIN)
    }

    /// Why it was killed, or else its own error messages.
    pub fn reason(&self) -> String {
        match &self.given_up {
            Some(why) => why.clone(),
            None => error_messages(&self.log, "pg_rewind", &self.status),
        }
    }

    /// Why it has changed nothing. Trouble with the connection may be transient, but not what it says about the data.
    pub fn failure(&self) -> RepairFailure {
        let text = self.reason();
        // Without an exit status pg_rewind has not run, and the text is biha's own.
        let is_transient_error = !self.status.is_empty() && is_transient(&text);
        let transient = self.killed || self.given_up.is_some() || is_transient_error;
        RepairFailure { text, transient }
    }
}

/// During a repair no controller runs that could learn the source's new password, so the next attempt may succeed.
pub fn is_transient(error: &str) -> bool {
    libpq_errors::is_transient(error)
        || libpq_errors::is_failed_login(error) && secrets::is_password_changing()
}

/// A program's error messages, or its exit status if it has written none.
pub fn error_messages(log: &str, program: &str, status: &str) -> String {
    let is_error = |line: &str| ERROR_LABELS.iter().any(|word| line.to_ascii_lowercase().contains(word));
    let prefix = format!("{program}: ");
    let messages: Vec<&str> =
        log.lines().filter(|line| is_error(line)).map(|line| line.trim_start_matches(&prefix)).collect();
    let mut text = match messages.is_empty() {
        true => format!("{program} ended with {status}"),
        false => messages.join("; "),
    };
    let end = (0..=MAX_TEXT.min(text.len())).rev().find(|i| text.is_char_boundary(*i)).unwrap_or(0);
    text.truncate(end);
    text
}

/// Where the WAL of the two servers has diverged, on the timeline that both have there. `None` if pg_rewind has not
/// written that yet (`main` in pg_rewind.c).
pub fn fork(log: &str) -> Option<Position> {
    position_after(pg_rewind::DIVERGED_AT, log)
}

/// The last checkpoint before that, of which it says next.
pub fn common_checkpoint(log: &str) -> Option<Position> {
    position_after(pg_rewind::COMMON_CHECKPOINT_AT, log)
}

fn position_after(words: &str, log: &str) -> Option<Position> {
    let (_, rest) = log.split_once(words)?;
    // Without its end the line may lack digits.
    let (place, _) = rest.split_once('\n')?;
    let (lsn, timeline) = place.split_once(pg_rewind::ON_TIMELINE)?;
    Some(Position { timeline: timeline.trim().parse().ok()?, lsn: lsn.parse().ok()? })
}

/// Judges by pg_rewind's end what it has done.
pub fn verdict(ending: &Ending) -> RewindEffect {
    match (ending.success, Ending::changes_begun(&ending.log)) {
        (true, true) => RewindEffect::Rewound,
        // pg_rewind of PostgreSQL 15 compares no more than the timelines of the two last checkpoints.
        (true, false) if ending.log.contains(pg_rewind::SAME_TIMELINE) => RewindEffect::Failed(RepairFailure {
            text: "pg_rewind saw source and target on the same timeline: the source has made no checkpoint since its promotion, \
                 or two histories have the same number"
                .into(),
            transient: false,
        }),
        (true, false) if ending.log.contains(pg_rewind::NOT_NEEDED) => RewindEffect::NotNeeded,
        // If nothing says that the files are untouched, no server may start on them.
        (true, false) => RewindEffect::Broken("pg_rewind did not report its result".into()),
        (false, true) => RewindEffect::Broken(ending.reason()),
        (false, false) if ending.stop => RewindEffect::Stopped,
        (false, false) => RewindEffect::Failed(ending.failure()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use biha_core::Lsn;

    use super::*;

    const BEGUN: &str = "pg_rewind: connected to server\n\
        pg_rewind: servers diverged at WAL location 0/3000148 on timeline 1\n\
        pg_rewind: rewinding from last common checkpoint at 0/2000060 on timeline 1\n\
        pg_rewind: reading source file list\n\
        pg_rewind: need to copy 52 MB (total source directory size is 75 MB)\n";

    fn ending(log: &str, success: bool) -> Ending {
        let status = "exit status: 1".into();
        Ending { log: log.into(), success, status, killed: false, stop: false, given_up: None }
    }

    #[test]
    fn the_fork_is_known_once_its_line_is_whole() {
        assert_eq!(fork(BEGUN), Some(Position { timeline: 1, lsn: Lsn(0x300_0148) }));
        assert_eq!(common_checkpoint(BEGUN), Some(Position { timeline: 1, lsn: Lsn(0x200_0060) }));
        let line = "pg_rewind: servers diverged at WAL location 1/A0 on timeline 12\n";
        assert_eq!(fork(line), Some(Position { timeline: 12, lsn: Lsn(0x1_0000_00A0) }));
        for length in 0..line.len() {
            assert_eq!(fork(&line[..length]), None, "{}", &line[..length]);
        }
    }

    #[test]
    fn success() {
        assert_eq!(verdict(&ending(&format!("{BEGUN}pg_rewind: Done!\n"), true)), RewindEffect::Rewound);
    }

    #[test]
    fn not_needed_only_after_comparing_histories() {
        let log = "pg_rewind: servers diverged at WAL location 0/3000148 on timeline 1\n\
                   pg_rewind: no rewind required\n";
        assert_eq!(verdict(&ending(log, true)), RewindEffect::NotNeeded);
        let log = "pg_rewind: source and target cluster are on the same timeline\n\
                   pg_rewind: no rewind required\n";
        assert!(matches!(verdict(&ending(log, true)), RewindEffect::Failed(_)));
        assert!(matches!(
            verdict(&ending("pg_rewind: connected to server\n", true)),
            RewindEffect::Broken(_)
        ));
    }

    #[test]
    fn a_source_that_cannot_be_reached_changes_nothing() {
        let log = "pg_rewind: error: connection to server failed: Connection refused\n";
        let text = "error: connection to server failed: Connection refused".into();
        assert_eq!(
            verdict(&ending(log, false)),
            RewindEffect::Failed(RepairFailure { text, transient: true })
        );
    }

    #[test]
    fn what_it_says_of_the_data_will_not_pass() {
        let passes = |ending: &Ending| match verdict(ending) {
            RewindEffect::Failed(why) => why.transient,
            other => panic!("{other:?}"),
        };
        let log = "pg_rewind: error: could not open file \"pg_wal/00000001000000000000000A\": No such file\n";
        assert!(!passes(&ending(log, false)));
        let log = "pg_rewind: error: server closed the connection unexpectedly\n";
        assert!(passes(&ending(log, false)));
        assert!(!passes(&ending("", false)));
        assert!(passes(&Ending { killed: true, ..ending("", false) }));
        let not_started = |kind: io::ErrorKind| Ending::not_started("start pg_rewind", &kind.into());
        assert!(passes(&not_started(io::ErrorKind::OutOfMemory)));
        assert!(!passes(&not_started(io::ErrorKind::NotFound)));
        assert!(not_started(io::ErrorKind::NotFound).reason().contains("could not start pg_rewind: "));
    }

    #[test]
    fn killed_before_and_after_the_point_of_no_return() {
        let mut early = ending("pg_rewind: connected to server\n", false);
        assert!(matches!(verdict(&early), RewindEffect::Failed(_)));
        early.stop = true;
        assert_eq!(verdict(&early), RewindEffect::Stopped);
        let mut late = ending(BEGUN, false);
        assert_eq!(verdict(&late), RewindEffect::Broken("pg_rewind ended with exit status: 1".into()));
        late.stop = true;
        late.given_up = Some("why".into());
        assert_eq!(verdict(&late), RewindEffect::Broken("why".into()));
    }

    #[test]
    fn a_stop_while_it_succeeds_is_success() {
        let mut ending = ending(BEGUN, true);
        ending.stop = true;
        assert_eq!(verdict(&ending), RewindEffect::Rewound);
    }

    #[test]
    fn reasons_are_cut_at_a_character() {
        let log = format!("pg_rewind: error: {}\n", "ä".repeat(1000));
        let RewindEffect::Failed(why) = verdict(&ending(&log, false)) else { panic!("not a failure") };
        assert!(why.text.len() <= MAX_TEXT);
    }
}

//! The choice between the ways to repair a data directory. The callers collect the facts, and carry out the result.

/// What the controller has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Nothing,
    /// Give up the WAL after the fork from the leader's history.
    Rewind,
    Reclone,
    /// Install the copy of a restore in place.
    Restore,
}

/// What is known about the data files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// The server has not shut down cleanly, or the control file is unreadable or may be outdated.
    Unknown,
    /// The recovery from a crash as a primary has not ended, so the files may have any change of the WAL.
    Crashed,
    /// As [`Files::Crashed`], but it is proven that no change after the fork has reached the files.
    CrashedBeforeFork,
    /// The files are consistent, and may have changes from after the fork.
    Consistent,
    /// The files are consistent, and it is proven that replay has not passed the fork.
    ConsistentBeforeFork,
    /// pg_rewind was interrupted. `may_reclone` is `biha.autoreclone`.
    HalfRewound { may_reclone: bool },
}

/// What is done before the server starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The server starts on the files as they are. The controller repeats a request that has no result.
    Start,
    /// As [`Action::Start`], because pg_rewind needs consistent files.
    Postpone,
    /// Drop the replication slots, and discard the WAL after the fork.
    Trim,
    /// Only discard the WAL after the fork.
    Discard,
    Rewind,
    Reclone,
    Restore,
    /// The server must not start, and the files are kept for the operator.
    Refuse,
}

pub fn decide(wanted: Wanted, files: Files) -> Action {
    match (wanted, files) {
        (_, Files::HalfRewound { may_reclone: true }) => Action::Reclone,
        (_, Files::HalfRewound { may_reclone: false }) => Action::Refuse,
        (Wanted::Nothing, _) | (_, Files::Unknown) => Action::Start,
        (Wanted::Rewind, Files::Crashed) => Action::Postpone,
        (Wanted::Rewind, Files::CrashedBeforeFork) => Action::Trim,
        (Wanted::Rewind, Files::Consistent) => Action::Rewind,
        (Wanted::Rewind, Files::ConsistentBeforeFork) => Action::Discard,
        (Wanted::Reclone, _) => Action::Reclone,
        (Wanted::Restore, _) => Action::Restore,
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    #[test]
    fn every_combination_has_its_action() {
        let requests = [Wanted::Nothing, Wanted::Rewind, Wanted::Reclone, Wanted::Restore];
        for (files, actions) in [
            (Files::Unknown, [Start, Start, Start, Start]),
            (Files::Crashed, [Start, Postpone, Reclone, Restore]),
            (Files::CrashedBeforeFork, [Start, Trim, Reclone, Restore]),
            (Files::Consistent, [Start, Rewind, Reclone, Restore]),
            (Files::ConsistentBeforeFork, [Start, Discard, Reclone, Restore]),
            (Files::HalfRewound { may_reclone: true }, [Reclone, Reclone, Reclone, Reclone]),
            (Files::HalfRewound { may_reclone: false }, [Refuse, Refuse, Refuse, Refuse]),
        ] {
            assert_eq!(requests.map(|wanted| decide(wanted, files)), actions, "{files:?}");
        }
    }
}

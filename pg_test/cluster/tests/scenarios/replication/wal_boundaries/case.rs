//! The dimensions of the matrix. They describe one follower, which is called the subject.

use std::collections::BTreeSet;

/// Declares a dimension, with the word that stands for each value in the name of a case.
macro_rules! dimension {
    ($(#[$doc:meta])* $name:ident { $($(#[$value_doc:meta])* $value:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$value_doc])* $value,)* }

        impl $name {
            const ALL: &[$name] = &[$($name::$value,)*];

            fn word(self) -> &'static str {
                match self { $($name::$value => $word,)* }
            }
        }
    };
}

dimension! {
    /// Where the subject's WAL ends when it is cut off.
    End {
        MidPage = "midpage",
        Page = "page",
        Segment = "segment",
        /// After `pg_switch_wal()`.
        Switch = "switch",
        /// After a short record that crosses a segment boundary.
        AfterRecordOfTwo = "across",
        /// Before the last segment of a record that spans two.
        InRecordOfTwo = "span2",
        /// Before the last segment of a record that spans three.
        InRecordOfThree = "span3",
    }
}

dimension! {
    /// The timelines that begin while the subject is cut off.
    Missed {
        None = "none",
        One = "one",
        /// Both begin in the same segment.
        Two = "two",
        /// One, of which the subject has only the history file.
        HistoryOnly = "history",
    }
}

dimension! {
    /// The subject's replay. Unless it is current, it stands some segments before the end.
    Replay {
        Current = "current",
        /// The startup process is stopped until the subject returns.
        Behind = "behind",
        Delayed = "delayed",
        Paused = "paused",
    }
}

dimension! {
    /// Where the subject gets the WAL that it lacks.
    Source {
        Leader = "leader",
        Follower = "follower",
        Referee = "referee",
        Archive = "archive",
    }
}

dimension! {
    /// What the subject has to do when it returns.
    Step {
        Follow = "follow",
        Promote = "promote",
        /// Its WAL has diverged, and is rewound or trimmed.
        Rewind = "rewind",
    }
}

/// The sources from which biha takes WAL for each step.
const ROUTES: [(Step, &[Source]); 3] = [
    (Step::Follow, &[Source::Leader, Source::Follower, Source::Archive]),
    (Step::Promote, &[Source::Leader, Source::Follower, Source::Referee]),
    (Step::Rewind, &[Source::Leader]),
];

/// One value of each dimension.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub end: End,
    pub missed: Missed,
    pub replay: Replay,
    pub source: Source,
    pub step: Step,
}

impl Case {
    /// All possible combinations.
    pub fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for &end in End::ALL {
            for &missed in Missed::ALL {
                for &replay in Replay::ALL {
                    for &source in Source::ALL {
                        cases.extend(Step::ALL.iter().map(|&step| Case {
                            end,
                            missed,
                            replay,
                            source,
                            step,
                        }));
                    }
                }
            }
        }
        cases.retain(|case| case.is_possible());
        cases
    }

    fn is_possible(self) -> bool {
        let has_route =
            ROUTES.iter().any(|(step, sources)| *step == self.step && sources.contains(&self.source));
        // WAL cannot diverge within one timeline.
        has_route && (self.step, self.missed) != (Step::Rewind, Missed::None)
    }

    /// The case of this name. Panics if there is none.
    pub fn named(name: &str) -> Case {
        Case::all().into_iter().find(|case| case.name() == name).unwrap_or_else(|| panic!("no case {name}"))
    }

    pub fn name(self) -> String {
        self.words().join("_")
    }

    fn words(self) -> [&'static str; 5] {
        [self.end.word(), self.missed.word(), self.replay.word(), self.source.word(), self.step.word()]
    }

    /// The pairs of values that this case combines.
    pub fn pairs(self) -> BTreeSet<[&'static str; 2]> {
        self.words().into_iter().flat_map(|one| self.words().map(|other| [one, other])).collect()
    }
}

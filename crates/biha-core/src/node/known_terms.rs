//! The highest term and timeline that a node has heard of. A new term must exceed both, because its winner opens the timeline of that number.

use crate::{Term, Timeline};

/// Both numbers only grow, and the term is never below the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct KnownTerms {
    term: Term,
    timeline: Timeline,
}

impl KnownTerms {
    pub fn new(term: Term, timeline: Timeline) -> KnownTerms {
        KnownTerms { term: term.max(Term(timeline)), timeline }
    }

    /// The highest term or timeline number known from anywhere in the cluster.
    pub fn highest(&self) -> Term {
        self.term
    }

    /// Whether a timeline with this number or a higher number is in use.
    pub fn is_used_by_timeline(&self, term: Term) -> bool {
        term <= Term(self.timeline)
    }

    pub fn note_term(&mut self, term: Term) {
        self.term = self.term.max(term);
    }

    /// Notes that the timelines up to this number are in use.
    pub fn note_timeline(&mut self, timeline: Timeline) {
        self.timeline = self.timeline.max(timeline);
        self.note_term(Term(timeline));
    }
}

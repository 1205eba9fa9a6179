//! The error type for everything that a person reads.
//!
//! A [`Diagnostic`] has the parts of PostgreSQL's messages. Its `Display` is the form for the terminal and for HTTP, which is that of
//! psql, and the extension's `pg/report.rs` passes the parts to PostgreSQL. An error that callers match, or that is stored or sent to another
//! node, has its own enum instead.

use std::fmt::{self, Display, Formatter};
use std::io;

/// What the caller can conclude from an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DiagnosticKind {
    /// The work has failed.
    Failed,
    /// A condition was not met. The request can succeed once that condition holds.
    Refused,
    /// The work was abandoned because it was no longer wanted. This is routine.
    Canceled,
    /// The work has ended without a complete answer.
    Unknown,
}

/// An error or a warning.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Diagnostic {
    /// Decides bihactl's exit status, and whether the agent logs the error.
    pub kind: DiagnosticKind,
    /// What has happened, in lower case and without a final period.
    pub message: String,
    /// Further facts, in sentences.
    pub detail: Option<String>,
    /// What the reader can do, in sentences.
    pub hints: Vec<String>,
}

/// A [`Diagnostic`] of the kind `Failed`, with a message as for `format!`.
#[macro_export]
macro_rules! failure {
    ($($message:tt)*) => {
        $crate::Diagnostic::new(format!($($message)*))
    };
}

impl Diagnostic {
    /// A diagnostic of the kind [`DiagnosticKind::Failed`].
    pub fn new(message: impl Into<String>) -> Diagnostic {
        Diagnostic { kind: DiagnosticKind::Failed, message: message.into(), detail: None, hints: Vec::new() }
    }

    /// A failure with the text of another error.
    pub fn of(error: impl Display) -> Diagnostic {
        Diagnostic::new(error.to_string())
    }

    /// Replaces the kind.
    pub fn of_kind(self, kind: DiagnosticKind) -> Diagnostic {
        Diagnostic { kind, ..self }
    }

    /// Sets the detail. An empty text counts as none.
    pub fn detail(mut self, detail: impl Into<String>) -> Diagnostic {
        self.detail = Some(detail.into()).filter(|text| !text.is_empty());
        self
    }

    /// Adds a hint. An empty text counts as none.
    pub fn hint(mut self, hint: impl Into<String>) -> Diagnostic {
        let hint = hint.into();
        if !hint.is_empty() {
            self.hints.push(hint);
        }
        self
    }
}

impl Display for Diagnostic {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(detail) = &self.detail {
            write!(f, "\nDETAIL:  {detail}")?;
        }
        for hint in &self.hints {
            write!(f, "\nHINT:  {hint}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Diagnostic {}

impl From<String> for Diagnostic {
    fn from(message: String) -> Diagnostic {
        Diagnostic::new(message)
    }
}

impl From<&String> for Diagnostic {
    fn from(message: &String) -> Diagnostic {
        Diagnostic::new(message)
    }
}

impl From<&str> for Diagnostic {
    fn from(message: &str) -> Diagnostic {
        Diagnostic::new(message)
    }
}

impl From<io::Error> for Diagnostic {
    fn from(error: io::Error) -> Diagnostic {
        Diagnostic::of(error)
    }
}

impl From<&Diagnostic> for Diagnostic {
    fn from(diagnostic: &Diagnostic) -> Diagnostic {
        diagnostic.clone()
    }
}

impl From<Diagnostic> for String {
    fn from(diagnostic: Diagnostic) -> String {
        diagnostic.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_has_the_form_of_psql() {
        let full =
            failure!("node {} is down", 2).hint("Start it.").detail("It has crashed.").hint("Or remove it.");
        assert_eq!(
            full.to_string(),
            "node 2 is down\nDETAIL:  It has crashed.\nHINT:  Start it.\nHINT:  Or remove it."
        );
        assert_eq!(Diagnostic::new("no leader").detail("").hint("").to_string(), "no leader");
    }
}

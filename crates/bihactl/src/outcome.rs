//! How a command ends.

use std::fmt;
use std::process::ExitCode;

use biha_core::{Diagnostic, DiagnosticKind};

use crate::ui;

/// A condition was not met, and nothing is wrong with the command itself. The command ends with exit status 1.
pub fn refused(reason: impl Into<Diagnostic>) -> anyhow::Error {
    reason.into().of_kind(DiagnosticKind::Refused).into()
}

/// The command has failed, and ends with exit status 2.
pub fn failed(message: impl Into<String>) -> anyhow::Error {
    Diagnostic::new(message).into()
}

/// A comparison has not covered all data. The command ends with exit status 4.
pub fn incomplete(message: &str) -> anyhow::Error {
    Diagnostic::new(message).of_kind(DiagnosticKind::Unknown).into()
}

/// Adds to an error what [`Diagnostic`] has besides its message.
pub trait Advice {
    fn detail(self, detail: impl Into<String>) -> Self;
    fn hint(self, hint: impl Into<String>) -> Self;
}

impl Advice for anyhow::Error {
    fn detail(self, detail: impl Into<String>) -> Self {
        diagnostic(&self).detail(detail).into()
    }

    fn hint(self, hint: impl Into<String>) -> Self {
        diagnostic(&self).hint(hint).into()
    }
}

/// An error and its causes as one diagnostic.
pub fn diagnostic(error: &anyhow::Error) -> Diagnostic {
    let mut messages: Vec<String> = error.chain().map(ToString::to_string).collect();
    let mut result = Diagnostic::new("");
    if let Some(root) = error.root_cause().downcast_ref::<Diagnostic>() {
        result = root.clone();
        messages.pop();
        messages.push(root.message.clone());
    }
    Diagnostic { message: messages.join(": "), ..result }
}

/// Whether the cause of an error is a condition that was not met.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    diagnostic(error).kind == DiagnosticKind::Refused
}

/// The command was carried out, but acknowledged commits may have been lost. It ends with exit status 3.
#[derive(Debug)]
pub struct CommitsLost(pub String);

impl fmt::Display for CommitsLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CommitsLost {}

/// A failure of bihactl as a server's `restore_command`. It ends with exit status 255, with which PostgreSQL stops the server but does not
/// end the recovery.
#[derive(Debug)]
pub struct AbortRecovery(pub String);

impl fmt::Display for AbortRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for AbortRecovery {}

/// Exit status 1: a condition was not met. 2: failure. 3: done, but commits may be lost. 4: an incomplete comparison.
pub fn exit_status(error: &anyhow::Error) -> u8 {
    if error.is::<CommitsLost>() {
        return 3;
    }
    if error.is::<AbortRecovery>() {
        return u8::MAX;
    }
    match diagnostic(error).kind {
        DiagnosticKind::Refused => 1,
        DiagnosticKind::Failed | DiagnosticKind::Canceled => 2,
        DiagnosticKind::Unknown => 4,
    }
}

/// Reports what came of the command, and makes it the exit status.
pub fn report(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => {
            ui::conclude(None);
            ExitCode::SUCCESS
        }
        Err(error) => {
            let text = format!("{error:#}");
            ui::say(&text);
            ui::conclude(Some(&text));
            ExitCode::from(exit_status(&error))
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};

    use super::*;

    #[test]
    fn a_refusal_is_told_from_a_failure_through_its_context() {
        assert_eq!(exit_status(&anyhow!("disk full")), 2);
        assert_eq!(exit_status(&refused("no leader")), 1);
        let wrapped = Err::<(), _>(refused("no leader")).context("add").expect_err("an error");
        assert_eq!(exit_status(&wrapped), 1);
    }
}

//! How a command ends.

use std::fmt;
use std::process::ExitCode;

use crate::ui;

/// A condition was not met: nothing is wrong with the command itself.
#[derive(Debug)]
pub struct Refused(pub String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

/// An error that ends the command with exit status 1.
pub fn refused(text: impl Into<String>) -> anyhow::Error {
    Refused(text.into()).into()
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

/// A comparison has not covered all data. It ends with exit status 4.
#[derive(Debug)]
pub struct Incomplete(pub &'static str);

impl fmt::Display for Incomplete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Incomplete {}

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
    if error.is::<Incomplete>() {
        return 4;
    }
    if error.chain().any(|cause| cause.is::<Refused>()) { 1 } else { 2 }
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

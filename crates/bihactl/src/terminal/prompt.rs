//! Asks the operator for confirmation.

use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal, stderr, stdin};

use anyhow::Result;
use biha_core::Diagnostic;

use crate::outcome::{Advice, refused};
use crate::{interrupt, ui};

/// Asks whether to continue. `otherwise` is the error message if the operator declines or cannot be asked.
pub fn confirm(otherwise: impl Into<Diagnostic>) -> Result<()> {
    let otherwise = otherwise.into();
    require_terminal(otherwise.clone())?;
    if ask("continue?")? { Ok(()) } else { Err(refused(otherwise)) }
}

/// Fails with this error unless the operator can be asked.
pub fn require_terminal(otherwise: impl Into<Diagnostic>) -> Result<()> {
    if stdin().is_terminal() {
        Ok(())
    } else {
        Err(refused(otherwise).hint("For non-interactive use, add --yes."))
    }
}

/// Whether the operator answers yes.
pub fn ask(question: &str) -> Result<bool> {
    ask_at(stdin().lock(), question)
}

/// The operator's terminal, if the messages go there. Standard input may be a pipe nevertheless.
pub fn terminal() -> Option<BufReader<File>> {
    let is_watched = stdin().is_terminal() || stderr().is_terminal();
    File::open("/dev/tty").ok().filter(|_| is_watched).map(BufReader::new)
}

/// Whether the answer from this source is yes.
pub fn ask_at(mut source: impl BufRead, question: &str) -> Result<bool> {
    ui::say(&format!("{question} (yes/no)"));
    let mut answer = String::new();
    source.read_line(&mut answer)?;
    interrupt::check()?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

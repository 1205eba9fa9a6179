//! Asks the operator for confirmation.

use std::io::{IsTerminal, stdin};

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
    ui::say(&format!("{question} (yes/no)"));
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    interrupt::check()?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

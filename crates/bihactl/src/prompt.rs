//! Asks the operator for confirmation.

use std::io::{IsTerminal, stdin};

use anyhow::Result;
use biha_core::Diagnostic;

use crate::outcome::{Advice, refused};
use crate::{interrupt, ui};

/// Asks whether to continue. `otherwise` is the error message if the operator declines or cannot be asked.
pub fn confirm(otherwise: impl Into<Diagnostic>) -> Result<()> {
    if !stdin().is_terminal() {
        return Err(refused(otherwise).hint("For non-interactive use, add --yes."));
    }
    ui::say("continue? (yes/no)");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    interrupt::check()?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(refused(otherwise)),
    }
}

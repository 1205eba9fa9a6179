//! Parsers for values that several commands accept.

use biha_core::{Diagnostic, Level, WhenUnavailable, is_valid_site, not_a_site};
use clap::ValueEnum;

/// A level of durability, optionally followed by a comma and what commits do while it is unavailable.
pub fn durability(text: &str) -> Result<(Level, WhenUnavailable), Diagnostic> {
    let (level, when) = text.split_once(',').unwrap_or((text, "wait"));
    Ok((level.trim().parse()?, when.trim().parse()?))
}

/// The ID of a node, for which operators often type its host name.
pub fn node_id(text: &str) -> Result<u32, Diagnostic> {
    text.parse()
        .map_err(|_| "expected the number of a node, as in the column ID of the cluster's status".into())
}

/// The name of a site.
pub fn site(text: &str) -> Result<String, Diagnostic> {
    if !text.is_empty() && is_valid_site(text) {
        Ok(text.to_owned())
    } else {
        Err(not_a_site().to_string().into())
    }
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnOff {
    /// Begin.
    On,
    /// End.
    Off,
}

//! Where new parameters and settings come from: the command line, a file, or an editor.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use biha_core::Diagnostic;
use biha_core::parameters::MAX_COUNT;

use super::cluster_settings::{Wanted, is_cluster_setting};
use crate::conf::{NodeValue, Parameters, Role};
use crate::hint::{Placeholder, bihactl};
use crate::outcome::{Advice, refused};
use crate::terminal::prompt;
use crate::ui;

/// Twice the limit of the parameters as JSON, because a file may have comments.
const MAX_MEGABYTES: u64 = 2 * (biha_core::parameters::MAX_SIZE as u64 >> 20);

/// Parses `NAME=VALUE`.
pub fn assignment(text: &str) -> Result<(String, String), Diagnostic> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

/// Reads a file, which has all parameters and may have cluster settings; `-` is standard input.
pub fn read(file: &Path) -> Result<(Parameters, Wanted)> {
    let parse = || -> Result<(Parameters, Vec<NodeValue>)> {
        let source: Box<dyn Read> =
            if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
        let bytes = biha_io::read_at_most(source, MAX_MEGABYTES)?;
        // UTF-16 has NUL bytes, and may be valid UTF-8 with them.
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        Parameters::parse_with_nodes(&text.context("it is not encoded in UTF-8")?)
    };
    let (mut parameters, of_nodes) =
        parse().with_context(|| format!("could not read \"{}\"", file.display()))?;
    let mut settings = Wanted::of_file();
    for role in Role::EACH {
        for (name, value) in parameters.of(role).filter(|(name, _)| is_cluster_setting(name)) {
            settings.set(role, None, name, Some(value))?;
        }
    }
    for (id, name, value) in &of_nodes {
        settings.set(Role::All, Some(*id), name, Some(value))?;
    }
    parameters.retain(|name, _| !is_cluster_setting(name));
    let count: usize = Role::EACH.into_iter().map(|role| parameters.of(role).count()).sum();
    if count > MAX_COUNT {
        return Err(refused(format!(
            "there are too many cluster parameters: {count}, and the limit is {MAX_COUNT}"
        ))
        .hint("Keep the others in a file that postgresql.conf includes on each node."));
    }
    Ok((parameters, settings))
}

/// Warns of a file that removes all `present` parameters or all rules, as a mere excerpt does. An operator at a terminal must confirm
/// a file that has neither, such as the output of a failed export.
pub fn confirm_if_empty(
    wanted: &Parameters,
    present: impl FnOnce() -> Result<Parameters>,
    is_dry_run: bool,
) -> Result<()> {
    if wanted.has_values() && wanted.has_rules() {
        return Ok(());
    }
    let present = present()?;
    let removed =
        match (present.has_values() && !wanted.has_values(), present.has_rules() && !wanted.has_rules()) {
            (false, false) => return Ok(()),
            (true, false) => "cluster parameters",
            (false, true) => "client rules",
            (true, true) => "cluster parameters and client rules",
        };
    ui::warn(
        &format!("the file has no {removed}, so all of them are removed"),
        &format!("To restore them: {}", bihactl("settings rollback").arg(Placeholder::Version)),
    );
    let is_empty = *wanted == Parameters::default();
    let Some(terminal) = prompt::terminal().filter(|_| is_empty && !is_dry_run) else { return Ok(()) };
    if prompt::ask_at(terminal, "continue?")? { Ok(()) } else { Err(refused("the file was not applied")) }
}

/// Lets the operator edit a file. The variable may contain options, so a shell runs it.
pub fn run_editor(file: &Path) -> Result<()> {
    let named = ["VISUAL", "EDITOR"]
        .into_iter()
        .find_map(|name| env::var(name).ok().filter(|value| !value.is_empty()));
    let editor = named.unwrap_or_else(|| "vi".to_owned());
    let status = Command::new("sh").arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(file).status()?;
    match status.success() {
        true => Ok(()),
        false => {
            Err(refused(format!("the editor \"{editor}\" has failed ({status}), so nothing was changed"))
                .hint("Name an editor in the variable EDITOR. A change of the user, as with sudo, may drop that variable."))
        }
    }
}

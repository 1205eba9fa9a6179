//! What the operator sees while it runs: progress and warnings on standard error, results on standard output.

use std::io::{self, Write};

use biha_core::Diagnostic;
use biha_io::ScanProgress;

use crate::report::{self, Finished};

/// Prints what is being done.
pub fn say(text: &str) {
    tell(&format!("bihactl: {text}\n"));
}

/// Passes the items on, and prints the progress if the loop over them takes long.
pub fn with_progress<Items: IntoIterator>(
    activity: &str,
    unit: &'static str,
    items: Items,
) -> impl Iterator<Item = Items::Item> + use<Items> {
    let items = items.into_iter();
    let mut progress = ScanProgress::new(activity, unit);
    progress.set_total(items.size_hint().0 as u64);
    (0..).zip(items).map(move |(done, item)| {
        if let Some(line) = progress.advance_to(done) {
            say(&line);
        }
        item
    })
}

/// Prints something that changes nothing, but that the operator may not expect.
pub fn note(text: &str) {
    tell(&format!("bihactl: note: {text}\n"));
}

/// Warns, with a hint on its own line.
pub fn warn(text: &str, hint: &str) {
    warn_of(&Diagnostic::new(text).hint(hint));
}

pub fn warn_of(warning: &Diagnostic) {
    tell(&format!("bihactl: warning: {warning}\n"));
}

/// Replaces the current line of the terminal.
pub fn overwrite_line(text: &str) {
    tell(&format!("\r{text}\x1b[K"));
}

/// Errors are ignored: if the terminal is closed, everything must still be undone.
fn tell(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Prints a result. With `--json` it becomes part of the object, and also goes to standard error, since a prompt may refer to it.
pub fn result(text: &str) {
    if report::is_json() {
        report::add_message(text);
        tell(&format!("{text}\n"));
    } else {
        print(text);
    }
}

/// Prints whether the command has changed anything. Only the first call has an effect.
pub fn conclude(error: Option<&str>) {
    match report::finish(error) {
        Some(Finished::Text(word)) => say(word),
        Some(Finished::Json(object)) => print(&object.to_string()),
        None => {}
    }
}

/// A closed pipe is no error, because its reader needs no more.
fn print(text: &str) {
    let mut out = io::stdout().lock();
    if out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush()).is_err()
    {
        crate::interrupt::request();
    }
}

//! Removes what a promotion that was begun but did not happen has left behind.
//!
//! Before a promotion the agent makes empty history files for all timelines below the new one (`agent/promotion.rs`).
//! Recovery would take one of them for the newest timeline, and wait for its WAL for ever.

use std::io;
use std::path::Path;

use biha_core::PromotionIntent;

use crate::files::{remove_file, state_files, sync_directory};
use crate::pg::control;
use crate::wal::{self, history};

/// Removes the empty history files, and that of the new timeline itself, which no other node has seen. Returns their
/// names.
pub fn clear() -> io::Result<Vec<String>> {
    let Some(file) = control::read() else { return Ok(Vec::new()) };
    let wal = Path::new(wal::DIR);
    match intent(file.system_identifier) {
        Some(intent) if file.timeline < intent.timeline && !is_history(wal, intent)? => {
            remove_histories(wal, intent)
        }
        _ => Ok(Vec::new()),
    }
}

/// The promotion that this node had begun. If the state file cannot be used, the controller will report that.
fn intent(system_identifier: u64) -> Option<PromotionIntent> {
    state_files::load_state(system_identifier).ok()?.promotion
}

/// Has this node followed a newer timeline since? Then the empty files belong to the history of that timeline. The
/// control file does not tell, as PostgreSQL notes a new timeline there only when it writes a page.
fn is_history(wal: &Path, intent: PromotionIntent) -> io::Result<bool> {
    for timeline in history::timelines_in(wal)? {
        let path = wal.join(history::file_name(timeline));
        if timeline > intent.timeline && path.metadata()?.len() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn remove_histories(wal: &Path, intent: PromotionIntent) -> io::Result<Vec<String>> {
    let mut removed = Vec::new();
    for timeline in intent.first_placeholder..=intent.timeline {
        let name = history::file_name(timeline);
        let path = wal.join(&name);
        let is_placeholder = match path.metadata() {
            Ok(metadata) => metadata.len() == 0,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if !is_placeholder && timeline != intent.timeline {
            continue;
        }
        for suffix in ["ready", "done"] {
            remove_file(&wal.join(format!("archive_status/{name}.{suffix}")))?;
        }
        remove_file(&path)?;
        removed.push(name);
    }
    sync_directory(wal)?;
    Ok(removed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_what_the_promotion_made_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let wal = directory.path();
        fs::create_dir(wal.join("archive_status")).unwrap();
        let content =
            [("2", "x"), ("3", ""), ("4", "1\t0/3000000\treason\n"), ("5", ""), ("A", "own"), ("B", "")];
        for (number, text) in content {
            fs::write(wal.join(format!("{number:0>8}.history")), text).unwrap();
        }
        fs::write(wal.join("archive_status/00000005.history.ready"), "").unwrap();
        let intent = PromotionIntent { timeline: 10, first_placeholder: 3 };
        let removed = remove_histories(wal, intent).unwrap();
        assert_eq!(removed, ["00000003.history", "00000005.history", "0000000A.history"]);
        for (number, left) in
            [("2", true), ("3", false), ("4", true), ("5", false), ("A", false), ("B", true)]
        {
            assert_eq!(wal.join(format!("{number:0>8}.history")).exists(), left, "{number}");
        }
        assert!(!wal.join("archive_status/00000005.history.ready").exists());
        assert!(remove_histories(wal, intent).unwrap().is_empty());
    }

    #[test]
    fn numbers_below_a_timeline_that_was_followed_since_are_history() {
        let directory = tempfile::tempdir().unwrap();
        let wal = directory.path();
        let intent = PromotionIntent { timeline: 4, first_placeholder: 3 };
        for (number, text, expected) in [
            ("3", "", false),
            ("4", "its own", false),
            ("5", "", false),
            ("A", "1\t0/3000000\treason\n", true),
        ] {
            fs::write(wal.join(format!("{number:0>8}.history")), text).unwrap();
            assert_eq!(is_history(wal, intent).unwrap(), expected, "{number}");
        }
    }
}

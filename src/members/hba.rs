//! The lines of pg_hba.conf with which the members log in to each other.
//!
//! A configuration tool that replaces the file knows nothing of them. Those who are connected continue, and after the next failover
//! nobody could follow the new leader. So a server that has refused a member for lack of a line gets the lines back.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pgrx::warning;

use crate::pg::message_texts::server::NO_HBA_LINE;
use crate::pg::{settings, xlog};
use crate::{board, files};

/// Copy of the lines in the data directory, from `bihactl`.
const LINES: &str = files::paths::HBA_LINES;
const ROLE: &str = biha_io::passfile::MEMBER_ROLE;
/// How often the file is checked, at most.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Takes up that this server refuses a member. Called for messages that are about to be logged. A line that rejects the role is respected.
pub fn note_refusal(id: &CStr, text: &CStr) {
    if id.to_bytes().starts_with(NO_HBA_LINE) && names_role(text.to_bytes()) {
        board::agent().refused_by_hba.store(true, SeqCst);
    }
}

fn names_role(text: &[u8]) -> bool {
    text.windows(ROLE.len()).any(|part| part == ROLE.as_bytes())
}

/// Puts the lines back.
#[derive(Default)]
pub struct Keeper {
    done: Option<Instant>,
}

impl Keeper {
    /// To be called by the agent, again and again.
    pub fn maintain(&mut self) {
        let refused = &board::agent().refused_by_hba;
        if !refused.load(SeqCst) || self.done.is_some_and(|done| done.elapsed() < MIN_CHECK_INTERVAL) {
            return;
        }
        self.done = Some(Instant::now());
        refused.store(false, SeqCst);
        let Some(file) = settings::get(c"hba_file") else { return };
        match put_back(file.as_ref(), LINES.as_ref()) {
            Ok(true) => warning!(
                "restored the cluster's entries in \"{file}\" because another member could not log in. Any tool that writes \
                 this file should begin it with the lines of \"{LINES}\""
            ),
            Ok(false) => return,
            Err(error) => {
                warning!(
                    "another member cannot log in: \"{file}\" must begin with the lines of \"{LINES}\", and could not be changed: {error}"
                );
                return;
            }
        }
        xlog::signal_postmaster(libc::SIGHUP);
    }
}

/// Puts the lines first if the file does not know the members' role. Returns whether it was changed. Where somebody has narrowed the
/// lines, a stranger's attempt to log in must not open them again.
fn put_back(file: &Path, lines: &Path) -> io::Result<bool> {
    let lines = fs::read(lines)?;
    let text = fs::read(file)?;
    if names_role(&text) {
        return Ok(false);
    }
    files::rewrite(file, &[lines, text].concat())?;
    Ok(true)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn the_lines_come_first_and_once() {
        let place = tempfile::tempdir().unwrap();
        let [file, link, lines] = ["pg_hba.conf", "link", "lines"].map(|name| place.path().join(name));
        fs::write(&file, b"# f\xfcr mich\r\nlocal all all peer\r\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        symlink(&file, &link).unwrap();
        fs::write(&lines, "host replication biha_replication_user all scram-sha-256\n").unwrap();
        assert!(put_back(&link, &lines).unwrap());
        assert!(!put_back(&link, &lines).unwrap(), "they are there");
        let text = fs::read(&file).unwrap();
        assert!(
            text.starts_with(b"host replication")
                && text.ends_with(b"# f\xfcr mich\r\nlocal all all peer\r\n")
        );
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(link.is_symlink());

        let narrowed = "hostssl replication biha_replication_user 10.0.0.0/8 cert\n";
        fs::write(&file, narrowed).unwrap();
        assert!(!put_back(&file, &lines).unwrap());
        assert_eq!(fs::read_to_string(&file).unwrap(), narrowed);
    }
}

//! Takes this node's own WAL back from the archive, if checkpoints after the fork have removed WAL that a rewind must read.
//!
//! pg_rewind could do that itself, but only after the checks of [`super::preparation`], which need that WAL too.

use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io};

use biha_core::Position;
use biha_io::archive_command::{NO_SEGMENT, expand};
use biha_io::secret_text::SecretText;

use crate::files::{self, paths};
use crate::lifecycle::messages::{log, warn_could_not};
use crate::lifecycle::repair::child_process::{ChildProcess, End};
use crate::members::libpq_environment;
use crate::pg::control::ControlFile;
use crate::pg::{recovery, xlog};
use crate::wal::archive_status::{self, Note};
use crate::wal::{self, history};

/// The name under which PostgreSQL has a file restored. The next recovery removes a file that was left.
const TEMPORARY: &str = "pg_wal/RECOVERYXLOG";
/// How long `restore_command` may take for one file.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Restores the missing segments from the redo position of the last checkpoint before `fork` to this node's last checkpoint. Returns
/// whether there were any, and the archive has supplied all of them.
pub fn restore(fork: Position, control: &ControlFile) -> bool {
    let Some(command) = recovery::restore_command(paths::SERVER_CONF) else { return false };
    let timeline = control.timeline.max(fork.timeline);
    let (Ok(mut reader), Ok(own)) = (wal::own_reader(control, timeline), history::read(timeline)) else {
        return false;
    };
    let archive = Rc::new(Archive { command, restored: Cell::new(0), has_failed: Cell::new(false) });
    let of_reader = Rc::clone(&archive);
    reader.provide_files_with(move |name| of_reader.provide(name));
    let Some(common) = reader.checkpoint_before(fork.lsn) else { return false };
    let needed = history::files_between(&own, common.redo, control.checkpoint, xlog::segment_size());
    let is_restored = needed.iter().all(|name| archive.provide(name)) && archive.restored.get() > 0;
    if is_restored {
        log(
            &format!("restored {} WAL segments from the archive for the rewind", archive.restored.get()),
            None,
        );
    }
    is_restored
}

struct Archive {
    command: SecretText,
    restored: Cell<u32>,
    /// The reader asks for a file several times.
    has_failed: Cell<bool>,
}

impl Archive {
    /// Returns whether pg_wal has this segment afterwards.
    fn provide(&self, name: &str) -> bool {
        let path = Path::new(wal::DIR).join(name);
        if !path.exists() && !self.has_failed.get() {
            match self.fetch(name, &path) {
                Ok(()) => self.restored.update(|count| count + 1),
                Err(error) => {
                    warn_could_not(&format!("restore file \"{name}\" from the archive"), &error);
                    self.has_failed.set(true);
                }
            }
        }
        path.exists()
    }

    fn fetch(&self, name: &str, path: &Path) -> io::Result<()> {
        files::remove_file(TEMPORARY.as_ref())?;
        let command = expand(self.command.expose(), &[('f', name), ('p', TEMPORARY), ('r', NO_SEGMENT)]);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &command]).stdin(Stdio::null()).envs(libpq_environment::hidden());
        match ChildProcess::start_group(shell)?.wait(TIMEOUT, || ())? {
            End::Ended(status) if status.success() => {}
            End::Ended(status) => {
                return Err(io::Error::other(format!("restore_command failed with {status}")));
            }
            End::Stopped => return Err(io::Error::other("the server was stopped")),
            End::Stalled => return Err(io::Error::other("restore_command timed out")),
        }
        if fs::metadata(TEMPORARY)?.len() != xlog::segment_size().bytes() {
            return Err(io::Error::other("the file has the wrong size"));
        }
        fs::File::open(TEMPORARY)?.sync_all()?;
        archive_status::set_note(name, Some(Note::Done))?;
        fs::rename(TEMPORARY, path)
    }
}

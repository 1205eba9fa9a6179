//! Decides whether the process that a postmaster.pid names is the server of that directory.
//!
//! pg_ctl signals whichever process the file names. But a snapshot contains the file of a server that still runs, and process IDs are
//! reused after a crash. Directories are compared by device and inode, so symbolic links, bind mounts and renaming make no difference.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_pgdata::paths;
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk, geteuid, test_kill_process};

use crate::files;
use crate::outcome::{Advice, refused};

const NAME: &str = "postmaster.pid";

/// Lines of the file (pidfile.h), counted from 0.
#[derive(Clone, Copy, Debug)]
pub enum Line {
    Pid = 0,
    DataDirectory = 1,
    Port = 3,
    SocketDirectory = 4,
    ListenAddress = 5,
    SharedMemory = 6,
    Status = 7,
}

/// The process that the file names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// There is no file, or no such process.
    Nobody,
    /// The server of this directory. No other process may be signaled.
    Server,
    /// A server may run on this directory, for example in another container. Its files must be left alone.
    Unproven,
    /// The server of this other directory, from which the file was copied.
    Original(PathBuf),
    /// A process that has the same ID by chance.
    Unrelated,
}

/// The postmaster.pid of a directory. A missing file reads as an empty one.
pub struct PidFile {
    pgdata: PathBuf,
    text: String,
}

impl PidFile {
    pub fn read(pgdata: &Path) -> Result<PidFile> {
        let text = files::read_text(&pgdata.join(NAME))?.unwrap_or_default();
        Ok(PidFile { pgdata: pgdata.to_owned(), text })
    }

    /// The line is empty if the server has not written it yet.
    pub fn line(&self, line: Line) -> &str {
        self.text.lines().nth(line as usize).unwrap_or_default().trim()
    }

    /// A server in single-user mode writes its process ID with a minus sign.
    pub fn pid(&self) -> Option<u32> {
        self.line(Line::Pid).parse().ok().map(i32::unsigned_abs)
    }

    pub fn owner(&self) -> Owner {
        let Some(pid) = self.pid().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) else {
            return Owner::Nobody;
        };
        let owner = self.inspect(pid);
        // This test comes last, because the process may exit while it is inspected.
        if test_kill_process(pid) == Err(Errno::SRCH) {
            return Owner::Nobody;
        }
        match owner {
            // A server in another container usually has the ID 1, and a member holds its lock wherever it runs.
            Owner::Unrelated if pid.is_init() => Owner::Unproven,
            Owner::Unrelated | Owner::Original(_) if self.is_locked_by_member() => Owner::Unproven,
            owner => owner,
        }
    }

    /// A postmaster makes its data directory the working directory before it writes the file, and never leaves it.
    fn inspect(&self, pid: Pid) -> Owner {
        let process = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
        let directory = process.join("cwd");
        if is_same_file(&directory, &self.pgdata) {
            if runs_postgres(&process) || self.has_created_shared_memory() {
                Owner::Server
            } else {
                Owner::Unrelated
            }
        } else if !directory.exists() {
            self.inspect_protected(pid)
        } else if self.is_copied_from(&directory) {
            Owner::Original(fs::read_link(&directory).unwrap_or(directory))
        } else {
            Owner::Unrelated
        }
    }

    /// The kernel hides the working directory of a process that has another user, another group or more capabilities.
    fn inspect_protected(&self, pid: Pid) -> Owner {
        let named = Path::new(self.line(Line::DataDirectory));
        let is_here = is_same_file(named, &self.pgdata);
        let is_own_directory =
            fs::metadata(&self.pgdata).is_ok_and(|found| found.uid() == geteuid().as_raw());
        if is_here && self.has_created_shared_memory() {
            Owner::Server
        } else if !is_here && self.is_copied_from(named) {
            Owner::Original(named.to_owned())
        } else if is_own_directory && test_kill_process(pid) == Err(Errno::PERM) {
            // A server runs as the owner of its directory.
            Owner::Unrelated
        } else {
            Owner::Unproven
        }
    }

    /// The other lines change at a restart in place.
    fn is_copied_from(&self, directory: &Path) -> bool {
        let lines = [Line::Pid, Line::DataDirectory];
        PidFile::read(directory)
            .is_ok_and(|other| lines.iter().all(|line| other.line(*line) == self.line(*line)))
    }

    /// Whether the process has created the System V segment that the file names, and the segment is still in use.
    fn has_created_shared_memory(&self) -> bool {
        let Some(segment) = self.line(Line::SharedMemory).split_whitespace().nth(1) else { return false };
        // The crate procfs refuses this table if a user's ID exceeds 65535.
        fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default().lines().any(|row| {
            matches!(row.split_whitespace().collect::<Vec<_>>()[..], [_, id, _, _, creator, _, users, ..]
                if id == segment && creator == self.line(Line::Pid) && users != "0")
        })
    }

    fn is_locked_by_member(&self) -> bool {
        File::open(self.pgdata.join(paths::SERVER_LOCK))
            .is_ok_and(|file| matches!(fcntl_getlk(file, &Flock::from(FlockType::WriteLock)), Ok(Some(_))))
    }
}

/// After an upgrade of the package, the program's name ends with " (deleted)".
fn runs_postgres(process: &Path) -> bool {
    let program = fs::read_link(process.join("exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    name.contains("postgres") || name.contains("postmaster")
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    identity(one).is_some_and(|found| Some(found) == identity(other))
}

/// Fails unless a signal to the process in the file can reach only the server of this directory. This check precedes every program that
/// stops or restarts a server.
pub fn check_before_signal(pgdata: &Path) -> Result<()> {
    let file = PidFile::read(pgdata)?;
    if matches!(file.owner(), Owner::Server | Owner::Nobody) {
        return Ok(());
    }
    Err(refused(format!(
        "process {} was not signaled, because it is not known to be the server of \"{}\"",
        file.line(Line::Pid),
        pgdata.display()
    ))
    .hint(format!(
        "If a server runs on this directory, \
         for example in another container, stop it there. Otherwise remove \"{}\". Then repeat the command.",
        pgdata.join(NAME).display()
    )))
}

/// Removes the file from a copy of a data directory if it names a foreign process, because PostgreSQL would refuse to start.
pub fn remove_from_copy(pgdata: &Path) -> Result<()> {
    match PidFile::read(pgdata)?.owner() {
        Owner::Nobody | Owner::Server | Owner::Unproven => Ok(()),
        Owner::Original(_) | Owner::Unrelated => files::remove_file(&pgdata.join(NAME)),
    }
}

#[cfg(test)]
pub mod tests {
    use std::os::unix::fs::symlink;
    use std::process::{Child, Command};

    use super::*;

    /// A process that works in a directory, and that the directory's postmaster.pid names.
    pub struct Occupant(Child);

    impl Occupant {
        pub fn start(pgdata: &Path, program: &str) -> Occupant {
            fs::create_dir_all(pgdata).expect("made");
            let program = pgdata.join(program);
            // If this process wrote the program, a child of another test could inherit the descriptor, and cause ETXTBSY.
            assert!(Command::new("cp").arg("/bin/sh").arg(&program).status().expect("run").success());
            let mut command = Command::new(program);
            let child =
                command.current_dir(pgdata).stdin(std::process::Stdio::piped()).spawn().expect("started");
            fs::write(pgdata.join(NAME), format!("{}\n{}\n", child.id(), pgdata.display())).expect("written");
            Occupant(child)
        }
    }

    impl Drop for Occupant {
        fn drop(&mut self) {
            // This closes the shell's input.
            let _ = self.0.wait();
        }
    }

    fn owner(pgdata: &Path) -> Owner {
        PidFile::read(pgdata).expect("read").owner()
    }

    #[test]
    fn a_server_belongs_to_its_directory_under_any_name() {
        let dir = tempfile::tempdir().expect("directory");
        let [first, moved, link] = ["first", "moved", "link"].map(|name| dir.path().join(name));
        let server = Occupant::start(&first, "postgres");
        fs::rename(&first, &moved).expect("moved");
        symlink(&moved, &link).expect("linked");
        assert_eq!([owner(&moved), owner(&link)], [Owner::Server, Owner::Server]);

        // This copy even has the path that its file names.
        fs::create_dir(&first).expect("made");
        fs::copy(moved.join(NAME), first.join(NAME)).expect("copied");
        assert_eq!(owner(&first), Owner::Original(fs::canonicalize(&moved).expect("resolved")));
        check_before_signal(&first).expect_err("it is a copy");
        for pgdata in [&first, &link] {
            remove_from_copy(pgdata).expect("checked");
        }
        assert_eq!([owner(&first), owner(&link)], [Owner::Nobody, Owner::Server]);
        drop(server);
        assert_eq!(owner(&moved), Owner::Nobody);
    }

    #[test]
    fn a_reused_process_id_is_not_signaled() {
        let dir = tempfile::tempdir().expect("directory");
        let pgdata = dir.path().join("data");
        let shell = Occupant::start(&pgdata, "shell");
        let other_server = Occupant::start(&dir.path().join("other"), "postgres");
        for (pid, expected) in
            [(shell.0.id(), Owner::Unrelated), (other_server.0.id(), Owner::Unrelated), (1, Owner::Unproven)]
        {
            fs::write(pgdata.join(NAME), format!("{pid}\n{}\n", pgdata.display())).expect("written");
            assert_eq!(owner(&pgdata), expected, "{pid}");
            check_before_signal(&pgdata).expect_err("it is not the server");
        }
    }
}

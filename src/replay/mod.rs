//! What a follower needs besides the WAL to replay what the leader does: a directory for each tablespace, and space for the
//! copy of a database. PostgreSQL stops a follower that lacks it, and each further start ends at the same record.
//!
//! So the leader asks the others before it begins such a statement, and refuses it ([`refusal`], [`question`]). Who was
//! away at that moment, or has lost a directory since, waits in its replay until it has what is missing ([`wait`]).
//!
//! Replay also needs the file numbers of new relations to be free ([`orphaned_files`]), and space for new pages ([`growth`]). The
//! copy of a database needs its source as it was at that time ([`database_copies`]), and commits need the setting that they had
//! ([`commit_timestamps`]).

mod commit_timestamps;
pub mod confinement;
mod database_copies;
mod growth;
mod orphaned_files;
mod question;
mod refusal;
pub mod unlogged;
mod wait;

use std::fmt::{self, Display, Formatter};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

pub use self::refusal::refuse_what_others_cannot_replay;
pub use self::wait::may_lead;
use crate::board::verification::{RepairCheck, set_repair_check};
use crate::files;
use crate::pg::intercept::redo;
use crate::pg::processes::postmaster::version_directory;

/// Number of the tablespace `pg_default`, which is the directory `base`.
const DEFAULT_TABLESPACE: u32 = 1663;
/// The space for a record's pages, the maps, pg_xact and biha's state files. A larger reserve would stop a replay that could still reach
/// a DROP TABLE.
const RESERVE: u64 = 1 << 20;

/// Defines the settings of this module. Called in `_PG_init`.
pub fn register() {
    question::register();
    wait::register();
}

/// Whether this is one of bihactl's temporary servers, whose replay is [confined](confinement).
pub fn is_confined() -> bool {
    std::env::var_os(biha_core::confinement::VARIABLE).is_some()
}

/// Installs the hooks of the startup process. Called in `_PG_init` of a member.
pub fn install() {
    wait::install();
    commit_timestamps::install();
    redo::around_replay(unlogged::before_replay, redo::observe_assigned_transactions);
    database_copies::install(await_reclone);
    redo::before_new_pages(growth::await_space);
    redo::before_new_fork(|place| {
        growth::await_inode(place);
        orphaned_files::remove(place);
    });
}

/// Has the controller order a re-clone. Replay never resumes, so the node cannot become consistent and lead.
fn await_reclone(damage: &str) {
    set_repair_check(RepairCheck::Failed(damage.to_owned()));
    crate::board::latches().wake_controller();
    let hint = "This node is re-cloned if biha.autoreclone is on and the cluster has a leader. If no other node has the data, \
                use another backup, or restore this one with \"bihactl restore\".";
    wait::while_missing(hint, || Some(damage.to_owned()));
}

/// What a server needs to replay a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Need {
    /// A directory at this path, for a new tablespace.
    Directory(PathBuf),
    /// The setting `allow_in_place_tablespaces`, without which a standby with such a tablespace does not start.
    InPlace,
    /// A tablespace that is there, with this many bytes free.
    DiskSpace {
        /// Its number.
        tablespace: u32,
        bytes: u64,
    },
}

/// The form in which one member asks another.
impl Display for Need {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Need::Directory(path) => write!(f, "directory {}", path.display()),
            Need::InPlace => f.write_str("in_place"),
            Need::DiskSpace { tablespace, bytes } => write!(f, "room {tablespace} {bytes}"),
        }
    }
}

impl Need {
    /// Reads what [`Display`] has written.
    fn parse(text: &str) -> Option<Need> {
        match text.split_once(' ') {
            None => (text == "in_place").then_some(Need::InPlace),
            Some(("directory", path)) => Some(Need::Directory(path.into())),
            Some(("room", numbers)) => {
                let (tablespace, bytes) = numbers.split_once(' ')?;
                Some(Need::DiskSpace { tablespace: tablespace.parse().ok()?, bytes: bytes.parse().ok()? })
            }
            Some(_) => None,
        }
    }
}

/// Number of the user that runs this server. The data directory is the working directory, and PostgreSQL starts only if it
/// belongs to that user.
fn own_user() -> u32 {
    fs::metadata(".").map_or(u32::MAX, |metadata| metadata.uid())
}

/// Why PostgreSQL could not make a tablespace in this directory as this user, as a sentence without its full stop. It changes
/// the directory's mode, which only the owner can, and makes a directory in it.
fn unusable(directory: &Path, user: u32) -> Option<String> {
    let name = directory.display();
    let metadata = match fs::metadata(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Some(format!("directory \"{name}\" does not exist"));
        }
        Err(error) => return Some(format!("directory \"{name}\" cannot be used: {error}")),
        Ok(metadata) => metadata,
    };
    if !metadata.is_dir() {
        return Some(format!("\"{name}\" is not a directory"));
    }
    if metadata.uid() != user {
        return Some(format!("directory \"{name}\" does not belong to the user that runs the server"));
    }
    match access(directory, Access::WRITE_OK | Access::EXEC_OK) {
        Err(Errno::ROFS) => Some(format!("directory \"{name}\" is on a read-only file system")),
        // PostgreSQL gives itself the rights that the directory's mode lacks.
        Err(error) if metadata.permissions().mode() & 0o300 == 0o300 => {
            Some(format!("directory \"{name}\" cannot be written: {error}"))
        }
        _ => None,
    }
}

/// Where the files of a tablespace are, relative to the data directory `data`.
fn place(data: &Path, tablespace: u32) -> PathBuf {
    match tablespace {
        DEFAULT_TABLESPACE => data.join("base"),
        other => data.join("pg_tblspc").join(other.to_string()),
    }
}

/// Why a tablespace is not where its link points. A tablespace that is not in `data` at all is left to PostgreSQL, because it may have
/// been dropped later in the WAL. Unless `needs_files` is set, an empty directory suffices.
fn missing_volume(data: &Path, tablespace: u32, needs_files: bool) -> Option<String> {
    let place = place(data, tablespace);
    let target = fs::read_link(&place).ok()?;
    let needed =
        if needs_files && tablespace != DEFAULT_TABLESPACE { place.join(version_directory()) } else { place };
    (!needed.is_dir()).then(|| format!("the files of a tablespace are not in \"{}\"", target.display()))
}

/// Whether the replaced data may give up its disk space now.
fn may_give_up_replaced_data() -> bool {
    crate::board::status().is_some_and(|status| status.may_give_up_replaced_data())
}

/// Lets the replaced data give up the space for so many bytes of a database's copy.
fn make_room(tablespace: u32, bytes: u64) {
    let place = place(Path::new("."), tablespace);
    if place.is_dir()
        && may_give_up_replaced_data()
        && let Err(error) =
            files::space::make_room(&place, bytes, "the copy of a database", |line| pgrx::log!("{line}"))
    {
        pgrx::log!("could not remove replaced data: {error}");
    }
}

/// Why this server could not copy so many bytes into a tablespace, on whose file system `measure` finds the usable bytes. Until this
/// standby is `consistent`, a later DROP TABLESPACE may have removed the files already.
fn missing_disk_space(
    data: &Path,
    tablespace: u32,
    bytes: u64,
    consistent: bool,
    measure: fn(&Path) -> io::Result<u64>,
) -> Option<String> {
    if let Some(missing) = missing_volume(data, tablespace, consistent) {
        return Some(missing);
    }
    let place = place(data, tablespace);
    let free = measure(&place).ok()?;
    (free < bytes).then(|| {
        let shown = fs::read_link(&place).unwrap_or(place);
        let megabytes = |bytes: u64| bytes >> 20;
        format!(
            "{} MB are free in \"{}\", and the copy of a database needs {} MB",
            megabytes(free),
            shown.display(),
            megabytes(bytes) + 1
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_question_is_read_as_it_was_written() {
        let room = Need::DiskSpace { tablespace: 16400, bytes: 1 << 40 };
        for need in [Need::Directory("/a b/c".into()), Need::InPlace, room] {
            assert_eq!(Need::parse(&need.to_string()), Some(need));
        }
        for other in ["", "in_place now", "room 1", "room x 1", "king"] {
            assert_eq!(Need::parse(other), None, "{other}");
        }
    }

    #[test]
    fn a_directory_is_usable_whatever_its_mode_and_content() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("lost+found")).unwrap();
        let user = fs::metadata(root.path()).unwrap().uid();
        fs::set_permissions(root.path(), Permissions::from_mode(0o500)).unwrap();
        assert_eq!(unusable(root.path(), user), None);
        fs::set_permissions(root.path(), Permissions::from_mode(0o700)).unwrap();
        let (file, missing) = (root.path().join("file"), root.path().join("missing"));
        fs::write(&file, "").unwrap();
        assert!(unusable(&file, user).unwrap().ends_with("is not a directory"));
        assert!(unusable(&missing, user).unwrap().ends_with("does not exist"));
        assert!(unusable(root.path(), user + 1).unwrap().contains("does not belong to"));
    }

    #[test]
    fn a_copy_needs_its_tablespace_and_room() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path();
        fs::create_dir_all(data.join("base")).unwrap();
        fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        assert_eq!(missing_disk_space(data, DEFAULT_TABLESPACE, 1, true, files::free_bytes), None);
        assert!(
            missing_disk_space(data, DEFAULT_TABLESPACE, u64::MAX, true, files::free_bytes)
                .unwrap()
                .contains("MB are free")
        );
        assert_eq!(
            missing_disk_space(data, 16400, 1, true, files::free_bytes),
            None,
            "PostgreSQL knows what to do without a link"
        );
        symlink(data.join("disk"), data.join("pg_tblspc/16400")).unwrap();
        assert!(missing_disk_space(data, 16400, 1, false, files::free_bytes).unwrap().contains("disk"));
        // A disk that is not mounted.
        fs::create_dir(data.join("disk")).unwrap();
        assert!(missing_disk_space(data, 16400, 1, true, files::free_bytes).unwrap().contains("disk"));
        assert_eq!(
            missing_disk_space(data, 16400, 1, false, files::free_bytes),
            None,
            "DROP TABLESPACE may have removed its files"
        );
        fs::create_dir(data.join("disk").join(version_directory())).unwrap();
        assert_eq!(missing_disk_space(data, 16400, 1, true, files::free_bytes), None);
    }
}

//! The database's own files in a data directory, moved out of their places for a repair and back.
//!
//! pg_rewind and pg_basebackup treat all that is in a data directory as the database's. So they work on a directory of
//! their own inside the data directory, and the database's files are moved there and back by renames. Everything else
//! stays where it is, and nobody reads it: configuration, certificates, logs, links, sockets, a lost+found, whoever
//! owns it. Nothing is needed beside the data directory, which may be a mount point.
//!
//! Meanwhile the data directory is a stub: it has PG_VERSION and the control file, with which a postmaster loads biha.
//! The name of the directory with the files says how far the repair has come ([`Stage`]), and changes durably. So each
//! step may be cut short: the next start finishes it, undoes it, or copies the leader ([`super::repair::resume`]).
//! Without biha, PostgreSQL does not start on a stub, as it lacks [`NEEDED_TO_START`].

pub mod version_0_1;
pub mod wal_and_tablespaces;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use biha_io::replaced::Kind;
use biha_pgdata::{Action, Procedure, directories, mounts, tablespaces};

use super::messages::warn_could_not;
use crate::files::pause_point;
use crate::files::{
    create_private_directory, entries, entry_exists, move_over, paths, remove_contents, remove_tree,
    replaced, standby_signal, sync_directory, with_path,
};
use crate::pg::processes::exec;

/// PostgreSQL reads this directory when it makes shared memory, and does not start without it. It is the first to be
/// moved out and the last to be moved back.
const NEEDED_TO_START: &str = "pg_notify";
const GLOBAL: &str = "global";
const CONTROL_FILE: &str = "pg_control";
const VERSION: &str = "PG_VERSION";
/// An empty directory of this name stays: without it the systemd unit of PostgreSQL's packages for RHEL starts no
/// server.
const BASE: &str = "base";

/// The other entries of the database, each of which is moved with one rename. They are the same for a re-clone.
fn moved_as_a_whole() -> impl Iterator<Item = &'static str> {
    Procedure::Rewind.entries(Action::Replace)
}

/// The note of a repair's result, as long as it is among the files that were moved out.
const RESULT: &str = "biha.result";

/// How far a repair has come. Each stage has a directory with those of the database's files that are not in their
/// places.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// All files that are here belong in the data directory, and are on their way out or back.
    Moved,
    /// pg_rewind may have changed some of them.
    Rewinding,
    /// A copy of the leader that is not complete.
    Copying,
    /// A complete copy of the leader, or a restored copy, which replaces what is in the data directory.
    Copied,
    /// Files that are not needed any more.
    Removed,
}

impl Stage {
    /// Name of the directory, relative to the data directory.
    pub fn directory(self) -> &'static str {
        match self {
            Stage::Moved => paths::DATA_MOVED,
            Stage::Rewinding => paths::DATA_REWINDING,
            Stage::Copying => paths::DATA_COPYING,
            Stage::Copied => paths::DATA_COPIED,
            Stage::Removed => paths::DATA_REMOVED,
        }
    }
}

#[derive(Clone, Debug)]
pub struct DataDirectory {
    path: PathBuf,
}

impl DataDirectory {
    /// This process's working directory.
    pub fn current() -> io::Result<Self> {
        fs::canonicalize(".").map(|path| DataDirectory { path })
    }

    /// Its path, without symbolic links.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of a stage.
    pub fn at(&self, stage: Stage) -> PathBuf {
        self.path.join(stage.directory())
    }

    /// Does the directory of this stage exist?
    pub fn has(&self, stage: Stage) -> bool {
        entry_exists(&self.at(stage))
    }

    /// Fails if the database's files cannot be moved or replaced, as one is a link or a mount point. PostgreSQL's own
    /// programs allow that only for the WAL and for tablespaces, too.
    pub fn check_movable(&self) -> io::Result<()> {
        let names = [NEEDED_TO_START, GLOBAL, tablespaces::DIR].into_iter().chain(moved_as_a_whole());
        for name in names {
            if self.path.join(name).is_symlink() {
                return Err(io::Error::other(format!(
                    "\"{name}\" is a symbolic link, which only pg_wal and tablespaces may be"
                )));
            }
        }
        let is_moved = |path: &Path| {
            [NEEDED_TO_START, GLOBAL]
                .into_iter()
                .chain(moved_as_a_whole())
                .any(|moved| path.starts_with(moved))
        };
        match mounts::below(&self.path)?.into_iter().find(|point| is_moved(point)) {
            Some(point) => Err(io::Error::other(format!(
                "a file system is mounted at \"{}\", but only pg_wal and tablespaces may be mount points",
                point.display()
            ))),
            None => Ok(()),
        }
    }

    /// Moves the database's files out, for pg_rewind, except the WAL files that `stay`. After an error [`Self::undo_rewind`] is to be
    /// called.
    pub fn move_out(&self, stay: impl Fn(&str) -> bool) -> io::Result<()> {
        let work = self.at(Stage::Moved);
        create_private_directory(&work)?;
        // pg_rewind gives the mode of this directory to all that it makes. A group may have the right to read the data
        // directory.
        fs::set_permissions(&work, fs::metadata(&self.path)?.permissions())?;
        // From now on a start notices that files are missing.
        sync_directory(&self.path.join(paths::DIR))?;
        move_over(&self.path.join(NEEDED_TO_START), &work.join(NEEDED_TO_START))?;
        fs::copy(self.path.join(VERSION), work.join(VERSION))?;
        for name in moved_as_a_whole().filter(|name| entry_exists(&self.path.join(name))) {
            move_over(&self.path.join(name), &work.join(name))?;
        }
        create_private_directory(&self.path.join(BASE))?;
        create_private_directory(&work.join(GLOBAL))?;
        move_files(&self.path.join(GLOBAL), &work.join(GLOBAL))?;
        wal_and_tablespaces::move_out(&self.path, &work, stay)?;
        self.sync()?;
        self.change_stage(Stage::Moved, Stage::Rewinding)?;
        fs::copy(self.control_file(), control_file_in(&self.at(Stage::Rewinding))).map(drop)
    }

    /// Moves the files back that pg_rewind has not changed.
    pub fn undo_rewind(&self) -> io::Result<()> {
        if self.has(Stage::Rewinding) {
            // This is a copy, which may have been edited for pg_rewind. The true control file has never left its place.
            remove_tree(&control_file_in(&self.at(Stage::Rewinding)))?;
            self.change_stage(Stage::Rewinding, Stage::Moved)?;
        }
        self.move_back()
    }

    /// Moves the files back that pg_rewind has made the same as the leader's, with a note of the result.
    pub fn finish_rewind(&self, note: &str) -> io::Result<()> {
        let work = self.at(Stage::Rewinding);
        wal_and_tablespaces::remove_dropped(&self.path, &work)?;
        self.make_ready_to_start(&work, note)?;
        self.change_stage(Stage::Rewinding, Stage::Moved)?;
        self.move_back()
    }

    /// Makes [`Self::replace_by_copy`] keep the old database, if there is one. Returns the kind of that set.
    pub fn plan_to_keep_old_database(&self) -> io::Result<Option<Kind>> {
        let (old, kind) = self.old_database();
        if entries(&old.join(BASE))?.is_empty() {
            return Ok(None);
        }
        // What needs disk space is created now, while a failure still leaves the database unchanged.
        let set = replaced::begin(&self.path)?;
        for name in directories::top_level() {
            replaced::create_directories(&set.join(name))?;
        }
        fs::copy(self.path.join(VERSION), set.join(VERSION))?;
        wal_and_tablespaces::record_locations(&self.path, &set)?;
        fs::copy(self.control_file(), control_file_in(&set)).map(|_| Some(kind))
    }

    fn old_database(&self) -> (PathBuf, Kind) {
        match self.has(Stage::Rewinding) {
            true => (self.at(Stage::Rewinding), Kind::InterruptedRewind),
            false => (self.path.clone(), Kind::Reclone),
        }
    }

    /// Moves the old database into its set. Can be repeated from any point.
    fn keep_old_database(&self, set: &Path) -> io::Result<()> {
        let (old, kind) = self.old_database();
        move_files(&old.join(BASE), &set.join(BASE))?;
        pause_point::reach("reclone-keep-old-data");
        for name in moved_as_a_whole().filter(|name| *name != BASE && entry_exists(&old.join(name))) {
            move_over(&old.join(name), &set.join(name))?;
        }
        move_files(&old.join(GLOBAL), &set.join(GLOBAL))?;
        wal_and_tablespaces::move_into_set(&old, set)?;
        self.sync()?;
        replaced::finish(&self.path, kind).map(drop)
    }

    /// Replaces the database by the complete copy of the leader in [`Stage::Copying`], with a note of the result. After
    /// an error nothing has changed if that stage still exists. Otherwise the next start continues.
    pub fn replace_by_copy(&self, note: &str) -> io::Result<()> {
        self.make_ready_to_start(&self.at(Stage::Copying), note)?;
        self.change_stage(Stage::Copying, Stage::Copied)?;
        self.finish_move()
    }

    /// Replaces the database by the copy of a restore in place, which bihactl has made durable. After an error nothing has changed if
    /// that copy is still in its place. Otherwise the next start continues.
    pub fn replace_by_restored_copy(&self) -> io::Result<()> {
        let copy = self.path.join(paths::RESTORE_COPY);
        fs::rename(&copy, self.at(Stage::Copied)).map_err(|error| with_path(&copy, &error))?;
        sync_directory(&self.path.join(paths::DIR))?;
        sync_directory(&self.path.join(paths::RESTORE_WORK))?;
        self.finish_move()
    }

    /// Finishes a move into the data directory that was begun.
    pub fn finish_move(&self) -> io::Result<()> {
        if self.has(Stage::Copied) {
            self.remove_old_database()?;
            self.sync()?;
            self.change_stage(Stage::Copied, Stage::Moved)?;
        }
        self.move_back()
    }

    /// Makes the files in `work` durable, and sees to it that they start as a standby, also without biha.
    fn make_ready_to_start(&self, work: &Path, note: &str) -> io::Result<()> {
        biha_io::durable_write(&work.join(RESULT), note.as_bytes())?;
        let signal = self.path.join(standby_signal::FILE);
        if !entry_exists(&signal) {
            biha_io::durable_write(&signal, b"")?;
        }
        wal_and_tablespaces::directories(work)?.iter().try_for_each(|place| exec::sync_file_system(place))?;
        self.sync()
    }

    fn remove_old_database(&self) -> io::Result<()> {
        remove_tree(&self.path.join(NEEDED_TO_START))?;
        pause_point::reach("reclone-remove-old-data");
        let set = replaced::unfinished(&self.path);
        if entry_exists(&set) {
            self.keep_old_database(&set)?;
        }
        remove_contents(&self.path.join(BASE))?;
        for name in Procedure::Reclone.entries(Action::Replace).filter(|name| *name != BASE) {
            remove_tree(&self.path.join(name))?;
        }
        let global = self.path.join(GLOBAL);
        for name in entries(&global)?.into_iter().filter(|name| name != CONTROL_FILE) {
            remove_tree(&global.join(name))?;
        }
        wal_and_tablespaces::remove_old(&self.path)?;
        wal_and_tablespaces::remove_dropped(&self.path, &self.at(Stage::Copied))?;
        self.discard(Stage::Rewinding)?;
        let is_restored = entry_exists(&self.at(Stage::Copied).join(paths::RESTORE_READY_NAME));
        let procedure = if is_restored { Procedure::RestoreInPlace } else { Procedure::Reclone };
        procedure.entries(Action::Remove).try_for_each(|name| remove_tree(&self.path.join(name)))
    }

    /// Moves all that is in [`Stage::Moved`] into its place. Can be repeated from any point.
    fn move_back(&self) -> io::Result<()> {
        let work = self.at(Stage::Moved);
        if !entry_exists(&work) {
            return Ok(());
        }
        wal_and_tablespaces::move_back(&self.path, &work)?;
        for name in moved_as_a_whole().filter(|name| entry_exists(&work.join(name))) {
            move_over(&work.join(name), &self.path.join(name))?;
        }
        move_files(&work.join(GLOBAL), &self.path.join(GLOBAL))?;
        for (from, to) in [
            (control_file_in(&work), self.control_file()),
            (work.join(RESULT), self.path.join(paths::REWIND_RESULT)),
        ] {
            if entry_exists(&from) {
                move_over(&from, &to)?;
            }
        }
        self.sync()?;
        if entry_exists(&work.join(NEEDED_TO_START)) {
            move_over(&work.join(NEEDED_TO_START), &self.path.join(NEEDED_TO_START))?;
        }
        sync_directory(&self.path)?;
        self.discard(Stage::Moved)
    }

    fn control_file(&self) -> PathBuf {
        control_file_in(&self.path)
    }

    /// Removes the files of a stage. They are renamed first, durably, so they do not count any more even if some cannot
    /// be removed now.
    pub fn discard(&self, stage: Stage) -> io::Result<()> {
        if self.has(stage) {
            remove_tree(&self.at(Stage::Removed))?;
            self.change_stage(stage, Stage::Removed)?;
        }
        remove_tree(&self.at(Stage::Removed))
            .unwrap_or_else(|error| warn_could_not("remove files that are not needed any more", &error));
        Ok(())
    }

    /// Renames the directory of a stage, durably.
    fn change_stage(&self, from: Stage, to: Stage) -> io::Result<()> {
        fs::rename(self.at(from), self.at(to)).map_err(|error| with_path(&self.at(from), &error))?;
        sync_directory(&self.path.join(paths::DIR))
    }

    /// Makes all changes durable on every file system on which the database lies.
    fn sync(&self) -> io::Result<()> {
        exec::sync_file_system(&self.path)?;
        wal_and_tablespaces::directories(&self.path)?
            .iter()
            .try_for_each(|place| exec::sync_file_system(place))
    }
}

/// Was the database moved out of this data directory, and then removed by somebody? That is the case if both the
/// databases and [`NEEDED_TO_START`] are missing. If only the databases are missing, their disk may just not be
/// mounted.
pub fn is_emptied(data: &Path) -> bool {
    !entry_exists(&data.join(NEEDED_TO_START))
        && entries(&data.join(BASE)).is_ok_and(|databases| databases.is_empty())
}

fn control_file_in(data: &Path) -> PathBuf {
    data.join(GLOBAL).join(CONTROL_FILE)
}

/// Moves all that is in a directory, except the control file.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = entries(from)?;
    names.retain(|name| name != CONTROL_FILE);
    names.iter().try_for_each(|name| move_over(&from.join(name), &to.join(name)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::OsString;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::pg::processes::postmaster::version_directory as version;

    /// A data directory whose WAL and one tablespace are elsewhere.
    struct Node(tempfile::TempDir);

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// What is the database's, with this text in each file.
    fn fill(data: &Path, wal: &Path, space: &Path, text: &str) {
        for name in
            ["PG_VERSION", "base/1/2", "global/1262", "pg_notify/0000", "pg_xact/0000", "global/pg_control"]
        {
            write(&data.join(name), text);
        }
        write(&wal.join("000000010000000000000001"), text);
        write(&wal.join("archive_status/00000002.history.done"), text);
        write(&space.join(version()).join("1/3"), text);
    }

    impl Node {
        fn new() -> Self {
            let node = Node(tempfile::tempdir().unwrap());
            let (data, wal, space) = (node.path("data"), node.path("wal"), node.path("space"));
            fill(&data, &wal, &space, "own");
            symlink("../wal", data.join("pg_wal")).unwrap();
            fs::create_dir(data.join("pg_tblspc")).unwrap();
            symlink(&space, data.join("pg_tblspc/7")).unwrap();
            for name in ["postgresql.conf", "pg_biha/biha.state", "pg_subtrans/0000", "log/a.log"] {
                write(&data.join(name), "stays");
            }
            for name in ["wal/lost+found/x", "space/PG_9.6_201608131/x"] {
                write(&node.path(name), "stays");
            }
            symlink("/nowhere", data.join("server.crt")).unwrap();
            node
        }

        fn path(&self, name: &str) -> PathBuf {
            fs::canonicalize(self.0.path()).unwrap().join(name)
        }

        fn data(&self) -> DataDirectory {
            DataDirectory { path: self.path("data") }
        }

        /// Every file below, with its text, and every link, with what it leads to.
        fn all(&self) -> BTreeMap<PathBuf, String> {
            let (mut found, mut open) = (BTreeMap::new(), vec![self.path("")]);
            while let Some(directory) = open.pop() {
                for name in entries(&directory).unwrap() {
                    let path = directory.join(name);
                    if path.is_symlink() {
                        found.insert(path.clone(), fs::read_link(path).unwrap().display().to_string());
                    } else if path.is_dir() {
                        open.push(path);
                    } else {
                        found.insert(path.clone(), fs::read_to_string(path).unwrap());
                    }
                }
            }
            found
        }

        /// [`Self::all`] as it is to be when the database's files have another text.
        fn expected(&self, text: &str) -> BTreeMap<PathBuf, String> {
            let mut all = Node::new().all_under(&self.path(""));
            all.values_mut().filter(|found| *found == "own").for_each(|found| *found = text.into());
            all.insert(self.path("data/PG_VERSION"), "own".into());
            all.insert(self.path("data/standby.signal"), String::new());
            all.insert(self.path("data/pg_biha/rewind.result"), "done".into());
            all
        }

        /// [`Self::all`] of the same node in another place.
        fn all_under(&self, root: &Path) -> BTreeMap<PathBuf, String> {
            let own = self.path("");
            let there = |path: &Path| root.join(path.strip_prefix(&own).unwrap_or(path));
            let text = |text: String| text.replace(own.to_str().unwrap(), root.to_str().unwrap());
            self.all().into_iter().map(|(path, found)| (there(&path), text(found))).collect()
        }
    }

    #[test]
    fn what_pg_rewind_sees_is_the_databases_and_comes_home() {
        let node = Node::new();
        let before = node.all();
        let data = node.data();
        data.check_movable().unwrap();
        data.move_out(|_| false).unwrap();
        let work = data.at(Stage::Rewinding);
        let mut names = entries(&work).unwrap();
        names.sort();
        assert_eq!(
            names,
            ["PG_VERSION", "base", "global", "pg_notify", "pg_tblspc", "pg_wal", "pg_xact"]
                .map(OsString::from)
        );
        assert_eq!(entries(&work.join("pg_tblspc/7")).unwrap(), [OsString::from(version())]);
        assert!(!work.join("pg_wal/lost+found").exists() && work.join("pg_wal/archive_status").exists());
        assert_eq!(fs::read_to_string(node.path("data/global/pg_control")).unwrap(), "own");
        assert!(!node.path("data/pg_notify").exists(), "PostgreSQL alone would start");
        assert_eq!(entries(&node.path("data/base")).unwrap(), [""; 0].map(OsString::from));
        assert!(node.path("data/base").is_dir(), "RHEL's unit would not start it");
        data.undo_rewind().unwrap();
        assert_eq!(node.all(), before);
    }

    /// The move back is cut short after each part in turn.
    #[test]
    fn a_way_home_that_is_cut_short_is_finished() {
        let parts = ["base", "pg_xact", "global/1262", "pg_notify", "pg_wal/archive_status", "pg_tblspc/7"];
        for count in 0..=parts.len() {
            let node = Node::new();
            let before = node.all();
            let data = node.data();
            data.move_out(|_| false).unwrap();
            fs::remove_file(data.at(Stage::Rewinding).join("global/pg_control")).unwrap();
            data.change_stage(Stage::Rewinding, Stage::Moved).unwrap();
            for part in &parts[..count] {
                let there = data.at(Stage::Moved).join(part);
                if part.starts_with("pg_tblspc") {
                    let inner = fs::read_link(&there).unwrap();
                    fs::rename(inner.join(version()), node.path("space").join(version())).unwrap();
                } else {
                    fs::rename(there, node.path("data").join(part)).unwrap();
                }
            }
            data.finish_move().unwrap();
            assert_eq!(node.all(), before, "after {count}");
        }
    }

    #[test]
    fn what_was_rewound_comes_home_with_what_came_of_it() {
        let node = Node::new();
        let data = node.data();
        let older = node.path("wal/000000010000000000000000");
        write(&older, "stays");
        data.move_out(|name| name < "000000010000000000000001").unwrap();
        assert!(older.exists(), "pg_rewind would remove it");
        let work = data.at(Stage::Rewinding);
        // This does what pg_rewind does if its source has files of its own.
        fill(&work, &work.join("pg_wal"), &work.join("pg_tblspc/7"), "theirs");
        for name in
            ["postgresql.conf", "pg_biha/biha.state", "log/b.log", "pg_wal/lost+found/y", "pg_subtrans/0001"]
        {
            write(&work.join(name), "theirs");
        }
        data.finish_rewind("done").unwrap();
        assert_eq!(fs::read_to_string(&older).unwrap(), "stays");
        fs::remove_file(older).unwrap();
        assert_eq!(node.all(), node.expected("theirs"));
    }

    /// Covers a database that was whole and one whose rewind was cut short, and a replacement that the next start
    /// finishes.
    #[test]
    fn a_copy_takes_the_place_of_the_database() {
        for (half_rewound, cut) in
            [(false, None), (true, None), (false, Some(Stage::Copied)), (true, Some(Stage::Copied))]
        {
            let node = Node::new();
            let data = node.data();
            if half_rewound {
                data.move_out(|_| false).unwrap();
            } else {
                write(&node.path("data/pg_twophase/gone"), "own");
                write(&node.path("wal/000000010000000000000009"), "own");
            }
            let copy = data.at(Stage::Copying);
            let wal = wal_and_tablespaces::wal_of_copy(data.path()).unwrap();
            let space = wal_and_tablespaces::tablespace_of_copy(data.path(), "7", "/at/the/leader".as_ref());
            fill(&copy, &wal, &space, "theirs");
            symlink(&wal, copy.join("pg_wal")).unwrap();
            fs::create_dir(copy.join("pg_tblspc")).unwrap();
            symlink(&space, copy.join("pg_tblspc/7")).unwrap();
            write(&copy.join("postgresql.conf"), "theirs");
            if let Some(stage) = cut {
                data.make_ready_to_start(&copy, "done").unwrap();
                data.change_stage(Stage::Copying, stage).unwrap();
                data.remove_old_database().unwrap();
                data.finish_move().unwrap();
            } else {
                data.replace_by_copy("done").unwrap();
            }
            assert_eq!(node.all(), node.expected("theirs"), "half rewound: {half_rewound}, cut: {cut:?}");
        }
    }

    #[test]
    fn what_is_not_mounted_is_not_taken_for_empty() {
        let node = Node::new();
        let data = node.data();
        data.move_out(|_| false).unwrap();
        fs::rename(node.path("wal"), node.path("away")).unwrap();
        fs::create_dir(node.path("wal")).unwrap();
        assert!(data.undo_rewind().unwrap_err().to_string().contains("pg_wal"));
        fs::remove_dir(node.path("wal")).unwrap();
        fs::rename(node.path("away"), node.path("wal")).unwrap();
        data.finish_move().unwrap();
        assert!(node.path("wal/000000010000000000000001").exists());
    }

    #[test]
    fn a_stub_without_its_data_is_told_from_databases_that_are_not_mounted() {
        let node = Node::new();
        let data = node.data();
        fs::rename(node.path("data/base/1"), node.path("unmounted")).unwrap();
        assert!(!is_emptied(data.path()), "all else is there");
        fs::rename(node.path("unmounted"), node.path("data/base/1")).unwrap();
        data.move_out(|_| false).unwrap();
        remove_tree(&data.at(Stage::Rewinding)).unwrap();
        assert!(is_emptied(data.path()));
    }

    #[test]
    fn a_link_that_no_program_of_postgresqls_follows_is_refused_before() {
        let node = Node::new();
        fs::rename(node.path("data/base"), node.path("base")).unwrap();
        symlink(node.path("base"), node.path("data/base")).unwrap();
        assert!(node.data().check_movable().unwrap_err().to_string().contains("\"base\" is a symbolic link"));
    }
}

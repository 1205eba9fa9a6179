//! The data directory and what lies beside it.
//!
//! A new node is marked as unfinished until it is complete ([`staging`]). So whatever interrupts its creation, the next run starts over,
//! and never removes anything that is not its own.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use biha_pgdata::{mounts, paths, tablespaces};
use rustix::process::geteuid;

use super::discovery::find_cluster;
use super::environment::Environment;
use super::layout;
use crate::conf::{BIHA_CONF_FILE, BihaConf};
use crate::hint::{self, Placeholder, bihactl};
use crate::host::datadir::{Content, DataDir};
use crate::host::pid_file::{Line, Owner, PidFile};
use crate::host::tools::Tools;
use crate::local_server::LocalServer;
use crate::local_server::control;
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, failed};
use crate::steps::{self, staging};
use crate::{files, ui};

/// How long a server at the volume's recorded address has to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The usual name of a data directory within a volume.
const SUBDIRECTORY: &str = "pgdata";

/// What the data directory has in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A node of a cluster.
    Node,
    /// Nothing, or an unfinished node.
    Nothing,
}

/// Inspects the data directory. Fails if it contains anything that this command must not touch.
pub fn inspect(environment: &Environment) -> Result<Found> {
    let dir = DataDir::probe(&environment.pgdata)?;
    if staging::is_unfinished(&dir.path) {
        return Ok(Found::Nothing);
    }
    // While a node is rewound or re-cloned, its directory has little more than these files.
    if [paths::STATE, BIHA_CONF_FILE].iter().any(|name| dir.file(name).exists()) {
        return Ok(Found::Node);
    }
    let shown = dir.path.display();
    if let Content::Cluster(_) = dir.content {
        return Err(failed(format!("\"{shown}\" has a PostgreSQL server without biha")).hint(format!(
            "To make it the first node of a cluster, run this once, here or in \
             another container with the same volume: {}. HOST is its name in BIHA_NODES: {}.",
            conversion(environment),
            environment.own().host
        )));
    }
    layout::check(&dir.path)?;
    match dir.content {
        Content::Missing | Content::Empty => Ok(Found::Nothing),
        _ => Err(failed(format!("\"{shown}\" is neither empty nor a data directory")).hint(format!(
            "Set PGDATA to a directory of \
             its own, such as {}",
            dir.path.join(SUBDIRECTORY).display()
        ))),
    }
}

/// The command with which a server becomes the node that the environment describes.
fn conversion(environment: &Environment) -> hint::CommandLine {
    bihactl("init --convert")
        .on(&environment.pgdata)
        .optional("-I", Some(environment.id).filter(|id| *id != 1))
        .option("--port", environment.own().port)
        .option("--username", &environment.user)
        .option("--http-listen", environment.http_listen.to_string())
        .optional("--site", environment.site.as_ref())
        .optional("--durability", environment.durability.as_ref())
        .args((!environment.encryption).then_some("--no-encryption"))
        .option("--host", Placeholder::Host)
}

/// While this value exists, no other `bihactl run` changes the data directory.
pub struct Lock {
    _directory: File,
}

/// Creates the data directory if it is missing, and locks it.
pub fn claim(environment: &Environment) -> Result<Lock> {
    let pgdata = &environment.pgdata;
    if pgdata.join("PG_VERSION").exists() {
        correct_mode(pgdata);
    }
    if inspect(environment)? == Found::Nothing {
        create(pgdata)?;
    }
    let directory = File::open(pgdata).with_context(|| format!("could not open \"{}\"", pgdata.display()))?;
    // Some network file systems cannot lock a directory. The server has a lock of its own.
    if let Err(TryLockError::WouldBlock) = directory.try_lock() {
        return Err(failed(format!("\"{}\" is in use by another \"bihactl run\"", pgdata.display())).hint(
            "Two servers would destroy the data. Stop the other one first, or \
             give this one a volume of its own.",
        ));
    }
    Ok(Lock { _directory: directory })
}

/// PostgreSQL does not start if the group may write to the data directory, and Kubernetes' `fsGroup` allows that at each mount.
fn correct_mode(pgdata: &Path) {
    if fs::metadata(pgdata).is_ok_and(|found| ![0o700, 0o750].contains(&(found.mode() & 0o777))) {
        // If this fails, the server reports the wrong owner or mode.
        let _ = fs::set_permissions(pgdata, Permissions::from_mode(0o700));
    }
}

/// Makes sure that the directory exists and belongs to this user, as PostgreSQL demands.
fn create(pgdata: &Path) -> Result<()> {
    let uid = geteuid().as_raw();
    // Only an empty directory that is no mount point can be removed.
    if fs::metadata(pgdata).is_ok_and(|found| found.uid() != uid) && fs::remove_dir(pgdata).is_err() {
        return Err(failed(format!(
            "\"{}\" does not belong to user {uid}, who runs the server",
            pgdata.display()
        ))
        .hint(format!(
            "Change its owner, or set PGDATA to a directory in \
             it, such as {}",
            pgdata.join(SUBDIRECTORY).display()
        )));
    }
    let missing: Vec<_> = pgdata.ancestors().take_while(|path| !path.exists()).collect();
    if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(pgdata) {
        return Err(failed(format!("could not create \"{}\": {error}", pgdata.display())).hint(format!(
            "The volume must be writable by user {uid}, who runs the server. On Kubernetes \
             set fsGroup."
        )));
    }
    Ok(missing.iter().filter_map(|path| path.parent()).try_for_each(files::sync_directory)?)
}

/// Whether a server runs in this directory. Process IDs start over in each container, so postmaster.pid alone does not tell.
pub fn has_server(pgdata: &Path) -> Result<bool> {
    Ok(PidFile::read(pgdata)?.owner() == Owner::Server)
}

/// A name beside the data directory.
fn beside(pgdata: &Path, ending: &str) -> PathBuf {
    let mut name = pgdata.components().as_path().as_os_str().to_owned();
    name.push(ending);
    name.into()
}

/// Where the directory of a removed member is kept.
fn removed(pgdata: &Path) -> PathBuf {
    beside(pgdata, ".removed")
}

/// Was this node a member that was removed? Then there was a cluster, and this node must not make another one.
pub fn was_removed(pgdata: &Path) -> bool {
    removed(pgdata).exists()
}

/// Makes sure that a node can be made, and removes what an interrupted run has left of one.
pub fn prepare(environment: &Environment, tools: &Tools) -> Result<()> {
    let pgdata = &environment.pgdata;
    // Version 0.3.0 made a node beside the data directory.
    let former = beside(pgdata, ".unfinished");
    if former.exists() {
        stop_server(&former, tools)?;
        files::empty(&former, true)?;
    }
    if staging::is_unfinished(pgdata) {
        ui::say(&format!("removing the unfinished node from \"{}\"", pgdata.display()));
        stop_server(pgdata, tools)?;
        remove_tablespaces(pgdata, tools)?;
        steps::wipe(pgdata, false)?;
    }
    if let Some(directory) =
        environment.wal_directory.as_ref().filter(|directory| !files::is_empty(directory))
    {
        return Err(failed(format!("POSTGRES_INITDB_WALDIR is \"{}\", which is not an empty directory", directory.display())).hint("If it has the WAL of a data directory that \
             was lost or replaced, move those files away. If it is the root of a volume, use a directory in it."));
    }
    Ok(())
}

fn stop_server(pgdata: &Path, tools: &Tools) -> Result<()> {
    if has_server(pgdata)? {
        let config_file = pgdata.join("postgresql.conf");
        control::stop(
            &LocalServer { tools: tools.clone(), config_file, pgdata: pgdata.to_owned() },
            "immediate",
        )?;
    }
    files::remove_file(&pgdata.join("postmaster.pid"))
}

/// A script may have created a tablespace in a directory that has other files, too. Those stay.
fn remove_tablespaces(pgdata: &Path, tools: &Tools) -> Result<()> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let prefix = format!("PG_{}_", tools.version);
    for link in tablespaces::readable(pgdata).filter(|path| path.is_symlink()) {
        for own in entries(&link).filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)) {
            files::empty(&own.path(), true)?;
        }
        files::remove_file(&link)?;
    }
    Ok(())
}

/// Fails if the volume is evidently that of a node on another host: two volumes were swapped, or this is a copy of a node that is
/// running. Any other difference between the volume and the environment may be a node that has moved.
pub fn check_owner(environment: &Environment) -> Result<()> {
    let pgdata = &environment.pgdata;
    let Some(node) = NodeFiles::read(pgdata) else { return Ok(()) };
    let Some(member) = node.config.members.get(&node.id) else { return Ok(()) };
    let conf = BihaConf::parse(&files::read_text(&pgdata.join(BIHA_CONF_FILE))?.unwrap_or_default());
    let (id, shown, here) = (node.id, pgdata.display(), environment.own());
    if member.host == here.host || conf.get("biha.host") == Some(&here.host) {
        return Ok(());
    }
    let mut members = node.config.members.iter();
    if let Some((other, _)) = members.find(|(_, other)| (&other.host, other.port) == (&here.host, here.port))
    {
        return Err(failed(format!(
            "\"{shown}\" is the data directory of node {id} at {}, but {} is the host of node {other}",
            member.host, here.host
        ))
        .hint(
            "Give each container \
             its own volume, or correct BIHA_NODES and BIHA_NODE_ID.",
        ));
    }
    let is_base_backup = node.password().is_err() && !paths::find_secret(pgdata, paths::KEY).exists();
    if is_base_backup || is_running(&node, (member.host.clone(), member.port)) {
        let place = if is_base_backup { "belongs" } else { "is running" };
        return Err(failed(format!(
            "\"{shown}\" is a copy of node {id}, which {place} at {}:{}",
            member.host, member.port
        ))
        .hint(format!(
            "To use the copy as a separate cluster, run this \
             once: {}",
            bihactl("clone").on(&environment.pgdata).option("--host", &here.host).option("--port", here.port)
        )));
    }
    Ok(())
}

/// Whether this member's server answers at the address. The address may lead to another member, as a service name does.
fn is_running(node: &NodeFiles, address: (String, u16)) -> bool {
    let Ok(mut server) = node.login(vec![address]).connect_within(QUERY_TIMEOUT) else { return false };
    let id = server.query_one("SELECT current_setting('biha.id')", &[]);
    id.is_ok_and(|row| row.get::<_, String>(0) == node.id.to_string())
}

/// Moves the directory of a member that was removed from its cluster aside, if the environment asks for that. Returns the lock on
/// the directory that is then in its place.
pub fn rejoin(environment: &mut Environment, lock: Lock) -> Result<Lock> {
    let pgdata = &environment.pgdata.clone();
    let Some(node) = NodeFiles::read(pgdata) else { return Ok(lock) };
    if !is_removed(&node, environment.rejoin) {
        return Ok(lock);
    }
    if !environment.rejoin {
        ui::warn(
            &format!(
                "node {} was removed from its cluster: its server will start, but will not follow a \
                 leader",
                node.id
            ),
            &format!(
                "With BIHA_REJOIN=on it is re-cloned, and its old data is saved next to the new directory. To \
                 rejoin with its data, run in its container: {}",
                bihactl("rejoin").on(pgdata)
            ),
        );
        return Ok(lock);
    }
    let aside = if mounts::is_mount_point(pgdata) {
        environment.pgdata = pgdata.join(SUBDIRECTORY);
        let aside = removed(&environment.pgdata);
        move_entries(pgdata, &aside)
            .with_context(|| format!("could not move the old data into \"{}\"", aside.display()))?;
        aside
    } else {
        let aside = files::free_name(&removed(pgdata));
        fs::rename(pgdata, &aside).with_context(|| format!("could not rename \"{}\"", pgdata.display()))?;
        files::sync_parent(pgdata)?;
        aside
    };
    ui::say(&format!(
        "node {} was removed from its cluster, and joins again. Its old data is in \"{}\": delete it \
         when you no longer need it",
        node.id,
        aside.display()
    ));
    claim(environment)
}

/// The root of a volume cannot be renamed. The files that identify the node are moved last, so that the next start can continue.
fn move_entries(volume: &Path, aside: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(aside)?;
    let mut entries = fs::read_dir(volume)?.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|entry| entry.path() != aside && entry.file_name() != "lost+found");
    entries.sort_by_key(|entry| entry.file_name() == paths::DIR || entry.file_name() == BIHA_CONF_FILE);
    for entry in entries {
        let target = aside.join(entry.file_name());
        if target.exists() {
            return Err(std::io::ErrorKind::AlreadyExists.into());
        }
        fs::rename(entry.path(), target)?;
    }
    files::sync_directory(aside).and_then(|()| files::sync_directory(volume))
}

/// The data directory for this value of PGDATA. After [`rejoin`] in the root of a volume, it is a subdirectory.
pub fn data_directory(pgdata: &Path) -> PathBuf {
    let inner = pgdata.join(SUBDIRECTORY);
    let has_server = ["PG_VERSION", paths::DIR, BIHA_CONF_FILE].iter().any(|name| pgdata.join(name).exists());
    if !has_server && was_removed(&inner) { inner } else { pgdata.to_owned() }
}

/// Has the cluster no member with this node's number? A node that was away does not know it, so with `ask` a leader is asked.
fn is_removed(node: &NodeFiles, ask: bool) -> bool {
    if !node.config.members.contains_key(&node.id) {
        return true;
    }
    let others = node.others().filter(|_| ask);
    others.and_then(|login| find_cluster(&login).ok()).is_some_and(|(_, view)| view.member(node.id).is_none())
}

/// Lets the server start although its former lock files name what is a thread of this process now. Process IDs
/// start over in each container, and PostgreSQL would take that for another server. It ignores its parent, and still
/// checks shared memory.
pub fn correct_lock_files(pgdata: &Path) -> Result<()> {
    let former = PidFile::read(pgdata)?;
    let sockets = former.line(Line::SocketDirectory);
    // An abstract socket has no lock file.
    if !sockets.is_empty() && !sockets.starts_with('@') {
        let name = format!(".s.PGSQL.{}.lock", former.line(Line::Port));
        // The server may no longer use that directory. Otherwise it reports an unusable lock file itself.
        let _ = correct_lock_file(&pgdata.join(sockets).join(name));
    }
    correct_lock_file(&pgdata.join("postmaster.pid"))
}

fn correct_lock_file(file: &Path) -> Result<()> {
    let Some(text) = files::read_text(file)? else { return Ok(()) };
    let (pid, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let is_own =
        pid.trim().parse::<u32>().is_ok_and(|pid| Path::new(&format!("/proc/self/task/{pid}")).exists());
    if is_own {
        files::replace(file, format!("{}\n{rest}", std::process::id()).as_bytes(), 0o600)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_empty_is_filled() {
        let dir = tempfile::tempdir().expect("directory");
        let pgdata = dir.path().join("d");
        let inspect = |pgdata: &Path| {
            let variable = |name: &str| (name == "PGDATA").then(|| pgdata.display().to_string());
            inspect(&Environment::from(variable, "db1")?)
        };
        let error = || format!("{:#}", inspect(&pgdata).expect_err("left alone"));
        assert_eq!(inspect(&pgdata).expect("looked"), Found::Nothing);
        fs::create_dir(&pgdata).expect("made");
        assert_eq!(inspect(&pgdata).expect("looked"), Found::Nothing);
        fs::create_dir(pgdata.join("lost+found")).expect("made");
        assert!(error().contains("d/pgdata"), "{}", error());
        fs::create_dir(pgdata.join("global")).expect("made");
        fs::write(pgdata.join("global/pg_control"), "").expect("written");
        fs::write(pgdata.join("PG_VERSION"), "15\n").expect("written");
        assert!(error().contains("--http-listen '*:8008' --host"), "{}", error());
        let inside = inspect(&pgdata.join("pgdata")).expect_err("the volume has a server");
        assert!(format!("{inside:#}").contains("keep using that server"));
        fs::create_dir(pgdata.join("pg_biha")).expect("made");
        fs::write(pgdata.join("pg_biha/biha.state"), "").expect("written");
        assert_eq!(inspect(&pgdata).expect("looked"), Found::Node);
    }

    #[test]
    fn an_unfinished_node_is_removed_without_its_neighbors() {
        let dir = tempfile::tempdir().expect("directory");
        let (pgdata, space) = (dir.path().join("d"), dir.path().join("space"));
        let variable = |name: &str| (name == "PGDATA").then(|| pgdata.display().to_string());
        let environment = Environment::from(variable, "db1").expect("read");
        for directory in
            [pgdata.join("pg_tblspc"), pgdata.join("pg_biha"), space.join("PG_15_1"), space.join("PG_14_1")]
        {
            fs::create_dir_all(directory).expect("made");
        }
        std::os::unix::fs::symlink(&space, pgdata.join("pg_tblspc/1")).expect("linked");
        fs::write(pgdata.join(BIHA_CONF_FILE), "").expect("written");
        // In a new container, the former server's process ID may be that of this program.
        fs::write(pgdata.join("postmaster.pid"), format!("{}\n", std::process::id())).expect("written");
        let tools = Tools { bindir: "/nonexistent".into(), version: 15 };
        prepare(&environment, &tools).expect("nothing is to be done");
        assert_eq!(inspect(&environment).expect("looked"), Found::Node);
        fs::write(pgdata.join(crate::host::datadir::UNFINISHED), "bihactl run\n").expect("written");
        assert_eq!(inspect(&environment).expect("looked"), Found::Nothing);
        prepare(&environment, &tools).expect("removed");
        assert!(
            files::is_empty(&pgdata) && !space.join("PG_15_1").exists() && space.join("PG_14_1").exists()
        );
    }

    #[test]
    fn a_removed_node_leaves_the_root_of_its_volume() {
        let dir = tempfile::tempdir().expect("directory");
        let (volume, aside) = (dir.path(), dir.path().join("pgdata.removed"));
        // An earlier attempt was interrupted.
        for directory in [aside.join("base"), volume.join("global"), volume.join("pg_biha")] {
            fs::create_dir_all(directory).expect("made");
        }
        assert_eq!(data_directory(volume), volume);
        move_entries(volume, &aside).expect("moved");
        assert_eq!(fs::read_dir(&aside).expect("read").count(), 3);
        assert_eq!(data_directory(volume), volume.join("pgdata"));
    }

    #[test]
    fn an_old_number_that_is_a_thread_now_is_no_server() {
        let dir = tempfile::tempdir().expect("directory");
        let files = ["postmaster.pid", ".s.PGSQL.5432.lock"].map(|name| dir.path().join(name));
        let content = |pid: i64| format!("{pid}\n/d\n1\n5432\n{}\n", dir.path().display());
        let thread = i64::from(rustix::thread::gettid().as_raw_nonzero().get());
        // Process 1 is another process, so its lock files stay.
        for (before, after) in [(thread, i64::from(std::process::id())), (1, 1)] {
            for file in &files {
                fs::write(file, content(before)).expect("written");
            }
            correct_lock_files(dir.path()).expect("looked");
            for file in &files {
                assert_eq!(fs::read_to_string(file).expect("read"), content(after), "{}", file.display());
            }
        }
    }
}

//! The operating system user of the server. A container may be started as root, or with an ID that has no name.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Gid, Uid, getegid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::environment::Environment;
use super::volume;
use crate::sql::os_user;
use crate::{files, interrupt, ui};

/// The user who runs the server if this command is started as root.
const SERVER_USER: &str = "postgres";
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";
const NSS_WRAPPER: &str = "libnss_wrapper.so";

/// The entries of /etc/passwd or /etc/group, which have this many fields.
fn entries(file: &str, length: usize) -> Vec<Vec<String>> {
    let text = files::read_text(file.as_ref()).ok().flatten().unwrap_or_default();
    let lines = text.lines().map(|line| line.split(':').map(str::to_owned).collect::<Vec<_>>());
    lines.filter(|fields| fields.len() == length && fields[2].parse::<u32>().is_ok()).collect()
}

/// Executes this command again if it must run as another user, or with other variables. No other thread may exist yet.
pub fn assume(environment: &Environment) -> Result<()> {
    let mut again = Command::new(std::env::current_exe()?);
    let mut words = std::env::args_os();
    again.arg0(words.next().unwrap_or_default()).args(words);
    let is_needed = match geteuid().is_root() {
        true => leave_root(environment, &mut again)?,
        false => provide_name(&mut again)?,
    };
    if !is_needed {
        return Ok(());
    }
    interrupt::check()?;
    Err(again.exec()).context("could not execute bihactl again")
}

/// Gives the server's directories to its user, and becomes that user. Returns false if there is no such user, or if a server runs.
fn leave_root(environment: &Environment, again: &mut Command) -> Result<bool> {
    let users = entries("/etc/passwd", 7);
    let Some(user) = users.iter().find(|user| user[0] == SERVER_USER && user[2] != "0") else {
        return Ok(false);
    };
    let (uid, gid): (u32, u32) = (user[2].parse()?, user[3].parse()?);
    // A directory with anything but a node keeps its owner.
    volume::inspect(environment)?;
    if volume::has_server(&environment.pgdata)? {
        return Ok(false);
    }
    let is_wal = |directory: &&PathBuf| {
        let linked = fs::canonicalize(environment.pgdata.join("pg_wal")).ok();
        files::is_empty(directory) || fs::canonicalize(directory).ok() == linked
    };
    for directory in [&environment.pgdata].into_iter().chain(environment.wal_directory.iter().filter(is_wal))
    {
        let missing: Vec<_> = directory.ancestors().take_while(|path| !path.exists()).collect();
        let given = fs::create_dir_all(directory)
            .and_then(|()| give(&fs::canonicalize(missing.last().copied().unwrap_or(directory))?, uid, gid));
        given.with_context(|| format!("could not give \"{}\" to user {SERVER_USER}", directory.display()))?;
    }
    // Without this directory the server's socket is created elsewhere.
    let _ = fs::create_dir_all(SOCKET_DIRECTORY).and_then(|()| lchown(SOCKET_DIRECTORY, Some(uid), None));
    let groups = entries("/etc/group", 4);
    let groups = groups.iter().filter(|group| group[3].split(',').any(|member| member == SERVER_USER));
    let groups: Vec<Gid> =
        groups.filter_map(|group| group[2].parse().ok()).chain([gid]).map(Gid::from_raw).collect();
    set_thread_groups(&groups)
        .and_then(|()| set_thread_gid(Gid::from_raw(gid)))
        .and_then(|()| set_thread_uid(Uid::from_raw(uid)))
        .with_context(|| format!("could not become user {SERVER_USER}"))?;
    again.env("HOME", &user[5]);
    for (name, value) in environment.file_variables() {
        // A secret may be readable by root alone.
        let file = format!("{name}_FILE");
        if std::env::var_os(&file).is_some_and(|path| !path.is_empty() && File::open(path).is_err()) {
            again.env_remove(file).env(name, value);
        }
    }
    Ok(true)
}

/// Changes the owner of a tree, without following links.
fn give(path: &Path, uid: u32, gid: u32) -> std::io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if metadata.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| give(&entry?.path(), uid, gid))?;
    }
    if metadata.uid() == uid { Ok(()) } else { lchown(path, Some(uid), Some(gid)) }
}

/// initdb, psql and peer authentication need the user's name. If the system knows none, this makes nss_wrapper supply one to the
/// command and its children. Returns whether it has changed the command.
pub fn provide_name(command: &mut Command) -> Result<bool> {
    let (uid, gid) = (geteuid().as_raw().to_string(), getegid().as_raw().to_string());
    let mut users = entries("/etc/passwd", 7);
    let is_unknown = || {
        let lookup = Command::new("getent").args(["passwd", &uid]).stdout(Stdio::null()).status();
        !lookup.is_ok_and(|status| status.success())
    };
    if users.iter().any(|user| user[2] == uid)
        || std::env::var_os("NSS_WRAPPER_PASSWD").is_some()
        || !is_unknown()
    {
        return Ok(false);
    }
    let Some(library) = find_nss_wrapper() else {
        ui::warn(
            &format!("user {uid} has no name, which initdb and peer authentication need"),
            &format!("Install {NSS_WRAPPER}, or add the user to /etc/passwd."),
        );
        return Ok(false);
    };
    let (name, home) = (os_user(), std::env::var("HOME").unwrap_or_else(|_| "/".to_owned()));
    users.retain(|user| user[0] != name);
    users.push([name.as_str(), "x", &uid, &gid, "", &home, "/bin/false"].map(str::to_owned).into());
    let mut groups = entries("/etc/group", 4);
    if !groups.iter().any(|group| group[2] == gid) {
        groups.retain(|group| group[0] != name);
        groups.push([name.as_str(), "x", &gid, ""].map(str::to_owned).into());
    }
    for (variable, entries) in [("NSS_WRAPPER_PASSWD", users), ("NSS_WRAPPER_GROUP", groups)] {
        let file = tempfile::NamedTempFile::with_prefix("nss_wrapper-");
        // The file is needed for as long as the container lives.
        let (mut file, path) =
            file.context("could not create a temporary file: mount a writable /tmp")?.keep()?;
        entries.iter().try_for_each(|fields| writeln!(file, "{}", fields.join(":")))?;
        command.env(variable, path);
    }
    let mut preloaded = OsString::from(library);
    preloaded.extend(std::env::var_os("LD_PRELOAD").into_iter().flat_map(|others| [":".into(), others]));
    command.env("LD_PRELOAD", preloaded);
    Ok(true)
}

fn find_nss_wrapper() -> Option<PathBuf> {
    let of_architectures = fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
    let usual =
        [format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH), "/usr/lib64".into(), "/usr/lib".into()];
    let directories = usual.into_iter().map(PathBuf::from).chain(of_architectures);
    directories.map(|directory| directory.join(NSS_WRAPPER)).find(|library| library.is_file())
}

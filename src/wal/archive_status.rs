//! Which files of pg_wal are archived, as PostgreSQL's archiver notes it in `pg_wal/archive_status`: `NAME.ready` waits for
//! the archive, and `NAME.done` is there. biha adds `NAME.refused`: the archive has refused the file, and it is kept from
//! the archiver until that has archived another one.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use biha_core::{HistoryEntry, Timeline};

use super::{DIR, history};
use crate::board::{self, leader_wal};
use crate::files::sync_directory;
use crate::pg::{archiver, settings, wal_segment, xact, xlog};

/// Does the leader archive, and nobody else? With `archive_mode = always` each node archives what it has.
pub fn leader_archives() -> bool {
    let is_set = |name| settings::get(name).is_some_and(|value| !value.is_empty());
    settings::get(c"archive_mode").as_deref() == Some("on")
        && (is_set(c"archive_command") || is_set(c"archive_library"))
}

fn directory() -> PathBuf {
    Path::new(DIR).join("archive_status")
}

fn note(file: &str, state: &str) -> PathBuf {
    directory().join(format!("{file}.{state}"))
}

/// The files with a note of this state.
fn noted(state: &str) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory())? {
        let name = entry?.file_name();
        let file = name.to_str().and_then(|name| name.strip_suffix(state)?.strip_suffix('.'));
        files.extend(file.map(str::to_owned));
    }
    Ok(files)
}

/// The names of the segments that are not archived, ascending.
pub fn waiting() -> io::Result<Vec<String>> {
    let mut waiting = noted("ready")?;
    waiting.extend(noted("refused")?);
    waiting.retain(|name| wal_segment::number(name, xlog::segment_size()).is_some());
    waiting.sort_unstable();
    Ok(waiting)
}

/// The files that wait for the archive, and of which another leader may have archived one of the same name: the history files
/// before that of this leader's own timeline, and the beginning of a segment that was never finished.
pub fn others_may_have(own: Timeline) -> io::Result<Vec<String>> {
    let own = history::file_name(own);
    let mut files = noted("ready")?;
    files.retain(|name| name.ends_with(".partial") || name.ends_with(".history") && *name != own);
    Ok(files)
}

/// The file up to which the archive has all WAL of this history (oldest timeline first), as timeline and number of the
/// segment. Files up to the number `known` do not count as missing. To be called in production.
pub fn archived_up_to(history: &[HistoryEntry], known: u64) -> io::Result<Option<(Timeline, u64)>> {
    let size = xlog::segment_size();
    // PostgreSQL marks a segment for the archiver before it says that the whole of it is flushed. So this is read first.
    let written = xact::flushed().0 / size;
    let first = waiting()?
        .iter()
        .filter_map(|name| wal_segment::number(name, size))
        .filter(|number| *number > known)
        .min();
    let last = first.unwrap_or(written).min(written).checked_sub(1);
    Ok(last.and_then(|last| Some((wal_segment::timeline_in_history(history, last, size)?, last))))
}

/// Size in bytes of the whole WAL files that the leader has not archived; `None` if it archives nothing, or has not said.
pub fn behind() -> Option<u64> {
    let status = board::status()?;
    let leader = status.leader?;
    let wal = if leader == status.node {
        leader_wal::own()
    } else {
        leader_wal::told().filter(|told| told.leader == leader).map(|told| told.wal)
    };
    let (_, archived) = wal?.archived?;
    let end = status.members.iter().find(|member| member.id == leader)?.position?;
    let size = xlog::segment_size();
    Some((end.lsn.0 / size).saturating_sub(archived + 1) * size)
}

/// Gives files to the archiver that this node has received. PostgreSQL takes them for archived by the leader before. Files
/// that wait already stay as they are. Returns the names of those that are given, and of those that this node lacks.
pub fn give(names: impl Iterator<Item = String>) -> io::Result<(Vec<String>, Vec<String>)> {
    let (mut given, mut missing) = (Vec::new(), Vec::new());
    for name in names {
        if !Path::new(DIR).join(&name).exists() {
            missing.push(name);
        } else if !note(&name, "ready").exists() {
            // In one step, so that a checkpoint never finds the file without a note, or noted as archived.
            match fs::rename(note(&name, "done"), note(&name, "ready")) {
                Err(error) if error.kind() == ErrorKind::NotFound => xlog::archive(&name),
                other => other?,
            }
            given.push(name);
        }
    }
    if !given.is_empty() {
        sync_directory(&directory())?;
        archiver::wake();
    }
    Ok((given, missing))
}

/// Keeps a file from the archiver for a while.
pub fn set_aside(name: &str) -> io::Result<()> {
    fs::rename(note(name, "ready"), note(name, "refused"))?;
    archiver::wake();
    Ok(())
}

/// Gives the archiver a file once more that was set aside.
pub fn give_again(name: &str) -> io::Result<()> {
    fs::rename(note(name, "refused"), note(name, "ready"))?;
    archiver::wake();
    Ok(())
}

/// Gives the archiver all files that a former life of this server has set aside.
pub fn give_all_again() -> io::Result<()> {
    noted("refused")?.iter().try_for_each(|name| give_again(name))
}

/// Notes that a file is archived.
pub fn note_archived(name: &str) -> io::Result<()> {
    let from = if note(name, "refused").exists() { "refused" } else { "ready" };
    match fs::rename(note(name, from), note(name, "done")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Does this file still wait, or is it set aside?
pub fn is_waiting(name: &str) -> bool {
    note(name, "ready").exists() || note(name, "refused").exists()
}

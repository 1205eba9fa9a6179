//! Which files of pg_wal are archived, as PostgreSQL's archiver notes it in `pg_wal/archive_status`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use biha_core::Timeline;
use biha_core::wal::timeline_of_file;

use super::{DIR, history};
use crate::board::{self, leader_wal};
use crate::files::{self, sync_directory};
use crate::pg::wal::archiver;
use crate::pg::{settings, xlog};

/// The directory of the notes, in pg_wal.
const NOTES: &str = "archive_status";

/// The state of a file, which is the suffix of its note in archive_status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// The file waits for the archiver.
    Ready,
    /// The file is archived.
    Done,
    /// The file is not known to be archived, and biha keeps it from the archiver for now. PostgreSQL ignores this note.
    SetAside,
}

impl Note {
    fn suffix(self) -> &'static str {
        match self {
            Note::Ready => ".ready",
            Note::Done => ".done",
            Note::SetAside => ".refused",
        }
    }
}

/// Does the leader archive, and nobody else? With `archive_mode = always` each node archives what it has.
pub fn leader_archives() -> bool {
    settings::get(c"archive_mode").as_deref() == Some("on") && has_archive_method()
}

/// Is `archive_command` or `archive_library` set?
pub fn has_archive_method() -> bool {
    let is_set = |name| settings::get(name).is_some_and(|value| !value.is_empty());
    is_set(c"archive_command") || is_set(c"archive_library")
}

fn directory() -> PathBuf {
    Path::new(DIR).join(NOTES)
}

fn path(file: &str, note: Note) -> PathBuf {
    directory().join(format!("{file}{}", note.suffix()))
}

pub fn has_note(file: &str, note: Note) -> bool {
    path(file, note).exists()
}

/// Gives a file that is about to be put into pg_wal this note, or none. A note from an earlier file of that name is no evidence.
pub fn set_note(file: &str, note: Option<Note>) -> io::Result<()> {
    files::remove_file(&path(file, Note::Done))?;
    if let Some(note) = note {
        fs::write(path(file, note), "")?;
    }
    sync_directory(&directory())
}

/// Changes a note in one step, so that a checkpoint never finds the file without a note. Returns false if the file
/// does not have the note `from`.
fn change(file: &str, from: Note, to: Note) -> io::Result<bool> {
    match fs::rename(path(file, from), path(file, to)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        other => other.map(|()| true),
    }
}

/// Removes the notes by which a file of the directory `wal` waits to be archived.
pub fn withdraw_in(wal: &Path, file: &str) -> io::Result<()> {
    let note = |note: Note| wal.join(NOTES).join(format!("{file}{}", note.suffix()));
    [Note::Ready, Note::SetAside].map(note).iter().try_for_each(|path| files::remove_file(path))
}

/// The files with this note.
pub fn noted(note: Note) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory())? {
        let name = entry?.file_name();
        files.extend(name.to_str().and_then(|name| name.strip_suffix(note.suffix())).map(str::to_owned));
    }
    Ok(files)
}

/// The files of all kinds that are not archived.
fn unarchived() -> io::Result<Vec<String>> {
    Ok([noted(Note::Ready)?, noted(Note::SetAside)?].concat())
}

/// The names of the segments that are not archived, ascending.
pub fn waiting() -> io::Result<Vec<String>> {
    let mut waiting = unarchived()?;
    waiting.retain(|name| xlog::segment_size().number_of(name).is_some());
    waiting.sort_unstable();
    Ok(waiting)
}

/// The timeline up to which the archive has all history files, and the number up to which it has all segments. Segments
/// up to the number `known` do not count as missing. To be called on the leader of timeline `own`.
pub fn archived_up_to(own: Timeline, known: u64) -> io::Result<Option<(Timeline, u64)>> {
    let size = xlog::segment_size();
    // PostgreSQL marks a segment for the archiver before it says that the whole of it is flushed. So this is read first.
    let written = size.containing(xlog::flushed());
    let files = unarchived()?;
    let segments = files.iter().filter_map(|name| size.number_of(name));
    let first = segments.filter(|number| *number > known).fold(written, u64::min);
    let histories = files.iter().filter(|name| name.ends_with(".history"));
    let history =
        histories.filter_map(|name| timeline_of_file(name)?.checked_sub(1)).fold(own, Timeline::min);
    Ok(first.checked_sub(1).map(|last| (history, last)))
}

/// Size in bytes of the whole WAL files that the leader has not archived; `None` if it archives nothing, or has not said.
/// Unarchived history files count as one WAL file, because a restore cannot reach the leader's timeline without them.
pub fn behind() -> Option<u64> {
    let status = board::status()?;
    let leader = status.leader?;
    let wal = if leader == status.node {
        leader_wal::own()
    } else {
        leader_wal::told().filter(|told| told.leader == leader).map(|told| told.wal)
    };
    let (history, archived) = wal?.archived?;
    let end = status.members.iter().find(|member| member.id == leader)?.position?;
    let size = xlog::segment_size();
    let segments = size.containing(end.lsn).saturating_sub(archived + 1);
    Some((segments + u64::from(history < end.timeline)) * size.bytes())
}

/// Sets aside files that this node has received, which PostgreSQL has marked as archived. Files that this node lacks, or
/// that wait for the archiver already, are skipped.
pub fn mark_unarchived<'a>(names: impl Iterator<Item = &'a String>) -> io::Result<()> {
    let mut marked = false;
    for name in names.filter(|name| Path::new(DIR).join(name).exists() && !has_note(name, Note::Ready)) {
        if !change(name, Note::Done, Note::SetAside)? {
            fs::write(path(name, Note::SetAside), "")?;
        }
        marked = true;
    }
    if marked { sync_directory(&directory()) } else { Ok(()) }
}

/// Keeps a file from the archiver for a while.
pub fn set_aside(name: &str) -> io::Result<()> {
    if change(name, Note::Ready, Note::SetAside)? {
        // A history file that this node once received can have both notes.
        files::remove_file(&path(name, Note::Done))?;
        archiver::wake();
    }
    Ok(())
}

/// Gives the archiver a file that was set aside, unless it has been marked as archived meanwhile. The operator can do that,
/// and so can the archiver, because a checkpoint gives it a file that has no note of PostgreSQL's.
pub fn give(name: &str) -> io::Result<()> {
    if has_note(name, Note::Done) {
        return files::remove_file(&path(name, Note::SetAside));
    }
    if change(name, Note::SetAside, Note::Ready)? {
        archiver::wake();
    }
    Ok(())
}

/// Gives the archiver these files, except for placeholders. Those wait until the archive is known to lack their names.
pub fn give_unless_placeholder(names: &[String]) -> io::Result<()> {
    names.iter().filter(|name| !history::is_placeholder(name)).try_for_each(|name| give(name))
}

/// Notes that a file which was set aside is archived. If the archiver has been given the file meanwhile, it finishes
/// its attempt.
pub fn release(name: &str) -> io::Result<()> {
    if has_note(name, Note::Ready) {
        return files::remove_file(&path(name, Note::SetAside));
    }
    change(name, Note::SetAside, Note::Done).map(drop)
}

/// Notes that a file is archived.
pub fn note_archived(name: &str) -> io::Result<()> {
    change(name, Note::SetAside, Note::Done)?;
    if change(name, Note::Ready, Note::Done)? {
        // The archiver may be pausing because of this file.
        archiver::wake();
    }
    Ok(())
}

/// Does this file still wait, or is it set aside?
pub fn is_waiting(name: &str) -> bool {
    has_note(name, Note::Ready) || has_note(name, Note::SetAside)
}

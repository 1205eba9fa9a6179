//! Reads all relations' files of this server, and looks for corrupt pages.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use pgrx::pg_sys;

use super::block::{Page, Place, has_checksums};
use crate::pg::place::parse_name;
use crate::pg::processes::postmaster::version_directory;
use crate::pg::progress::Scan;

/// How many pages are read between two calls of `pause`.
const PAGES_PER_PAUSE: u32 = 128;

/// Calls `found` for each page that seems damaged. One that is being written at that moment may be among them. `pause` is called
/// again and again.
pub fn scan(mut found: impl FnMut(Place), mut pause: impl FnMut()) -> io::Result<()> {
    for_each_file(Path::new("."), "looking for corrupt pages", |path, first| {
        scan_file(path, first, &mut found, &mut pause);
        Ok(())
    })
}

/// Calls `visit` with the path and the first block of each relation file in a data directory. `activity` names the scan in the reports
/// of its progress.
pub fn for_each_file(
    data: &Path,
    activity: &str,
    mut visit: impl FnMut(&Path, Place) -> io::Result<()>,
) -> io::Result<()> {
    let mut scan = Scan::new(activity, "files");
    let mut visit = |path: &Path, first| visit(path, first).map(|()| scan.advance());
    visit_directory(&data.join("global"), pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0, &mut visit)?;
    for (tablespace, directory) in tablespaces(data)? {
        for (database, path) in numbered(&directory)? {
            visit_directory(&path, tablespace, database, &mut visit)?;
        }
    }
    Ok(())
}

/// As [`for_each_file`], for one database of this server.
pub fn for_each_file_of(
    database: u32,
    mut visit: impl FnMut(&Path, Place) -> io::Result<()>,
) -> io::Result<()> {
    for (tablespace, directory) in tablespaces(Path::new("."))? {
        visit_directory(&directory.join(database.to_string()), tablespace, database, &mut visit)?;
    }
    Ok(())
}

/// The number of each tablespace with databases, and the directory that contains those.
fn tablespaces(data: &Path) -> io::Result<Vec<(u32, std::path::PathBuf)>> {
    let mut found = vec![(pg_sys::DEFAULTTABLESPACE_OID.to_u32(), data.join("base"))];
    for (tablespace, link) in numbered(&data.join("pg_tblspc"))? {
        found.push((tablespace, link.join(version_directory())));
    }
    Ok(found)
}

/// The entries of a directory whose names are numbers. One that is gone has none.
fn numbered(directory: &Path) -> io::Result<Vec<(u32, std::path::PathBuf)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let number = |entry: fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
    let mut found: Vec<_> = entries.flatten().filter_map(number).collect();
    found.sort();
    Ok(found)
}

fn visit_directory(
    directory: &Path,
    tablespace: u32,
    database: u32,
    visit: &mut impl FnMut(&Path, Place) -> io::Result<()>,
) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        // The database was dropped.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(());
        }
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let Some((file, fork, segment)) = entry.file_name().to_str().and_then(parse_name) else { continue };
        let Some(block) = segment.checked_mul(pg_sys::RELSEG_SIZE) else { continue };
        visit(&entry.path(), Place { tablespace, database, file, fork, block })?;
    }
    Ok(())
}

/// A file that was dropped meanwhile has no pages.
fn scan_file(path: &Path, first: Place, found: &mut impl FnMut(Place), pause: &mut impl FnMut()) {
    let Ok(file) = File::open(path) else { return };
    let has_checksums = has_checksums();
    let mut page = Page::empty();
    for number in 0..pg_sys::RELSEG_SIZE {
        if number % PAGES_PER_PAUSE == 0 {
            pause();
        }
        let place = Place { block: first.block + number, ..first };
        match page.read_at(&file, number) {
            Ok(false) => return,
            Ok(true) if page.damage(place.block, has_checksums).is_none() => {}
            Ok(true) | Err(_) => found(place),
        }
    }
}

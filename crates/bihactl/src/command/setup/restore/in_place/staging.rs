//! Arranges the stopped copy so that the postmaster can install it by renames alone. Each function can be repeated.
//!
//! The WAL and each tablespace move into a directory [`paths::RESTORE_WORK_NAME`] in the leader's corresponding place, and the copy has a
//! link to that directory.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::wal::{history, timeline_of_file};
use biha_core::{InPlaceRestore, history_file_name};
use biha_io::files::entries;
use biha_io::replaced;
use biha_pgdata::{paths, tablespaces};

use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::{files, interrupt, ui};

const WAL: &str = "pg_wal";

pub fn move_tablespaces(copy: &LocalServer, leader: &LocalServer) -> Result<()> {
    let work = fs::canonicalize(leader.pgdata.join(paths::RESTORE_WORK))?;
    let own_version = format!("PG_{}_", copy.tools.version);
    let former_locations = replaced::TABLESPACES.within(&copy.pgdata).read()?.unwrap_or_default();
    for link in tablespaces::list(&copy.pgdata)? {
        let number = link.file_name().unwrap_or_default();
        let present = leader.pgdata.join(tablespaces::DIR).join(number);
        let restored = fs::canonicalize(&link)?;
        let former = number.to_str().and_then(|number| former_locations.get(number));
        let location =
            if present.is_symlink() { Some(&present) } else { former.filter(|location| location.is_dir()) };
        if let Some(location) = location {
            ui::say(&format!(
                "moving the copy's tablespace to \"{}\"",
                fs::canonicalize(location)?.display()
            ));
            move_behind_link(&link, location, |name| name.starts_with(&own_version))?;
        } else if restored.starts_with(&work) && (link.is_symlink() || former.is_some()) {
            return Err(refused("the copy has a tablespace that the cluster has dropped since").hint(format!(
                "Move \"{}\" to that tablespace's location, which every node needs, make the link \"{}\" point there, and repeat the command.",
                restored.display(),
                link.display()
            )));
        }
    }
    Ok(())
}

/// Completes the copy's pg_wal, moves it, and marks the copy as ready for the installation.
pub fn make_ready(copy: &LocalServer, leader: &LocalServer, restore: InPlaceRestore) -> Result<()> {
    let wal = copy.pgdata.join(WAL);
    provide_histories(&wal, &leader.pgdata.join(WAL), restore)?;
    mark_for_archiver(&wal, restore)?;
    move_behind_link(&wal, &leader.pgdata.join(WAL), |_| true)?;
    let places = [copy.pgdata.clone(), wal].into_iter().chain(tablespaces::list(&copy.pgdata)?);
    for place in places {
        sync_file_system(&place)?;
    }
    files::replace(&copy.pgdata.join(paths::RESTORE_READY_NAME), b"", 0o600)
}

/// A rewound follower asks the leader for the history file of every number after its own timeline.
fn provide_histories(wal: &Path, leaders_wal: &Path, restore: InPlaceRestore) -> Result<()> {
    let own = files::read_text(&wal.join(history_file_name(restore.restored)))?
        .context("the copy has no history file")?;
    for timeline in 2..restore.restored {
        let name = history_file_name(timeline);
        let is_known = |text: &String| !text.is_empty() && text != history::NOBODY_LED;
        if files::read_text(&wal.join(&name))?.is_some_and(|text| is_known(&text)) {
            continue;
        }
        let text = match history::text_of_ancestor(&own, timeline) {
            Some(text) => Some(text.to_owned()),
            None => files::read_text(&leaders_wal.join(&name))?.filter(is_known),
        };
        files::replace(&wal.join(name), text.as_deref().unwrap_or(history::NOBODY_LED).as_bytes(), 0o600)?;
    }
    Ok(())
}

/// The archive gets the copy's own WAL and the history files after the discarded timeline. It has the earlier files already, and the copy's
/// version of such a file may be incomplete.
fn mark_for_archiver(wal: &Path, restore: InPlaceRestore) -> Result<()> {
    let status = wal.join("archive_status");
    for name in entries(wal)? {
        let name = name.to_string_lossy();
        let Some(timeline) = timeline_of_file(&name) else { continue };
        let [ready, done] = ["ready", "done"].map(|state| status.join(format!("{name}.{state}")));
        if name.ends_with(".history") && timeline > restore.discarded {
            files::remove_file(&done)?;
            files::replace(&ready, b"", 0o600)?;
        } else if timeline < restore.restored {
            files::remove_file(&ready)?;
            files::replace(&done, b"", 0o600)?;
        }
    }
    Ok(())
}

/// Moves the entries of `path` that are `wanted` into the working directory in `place`, and replaces `path` by a link to that directory.
fn move_behind_link(path: &Path, place: &Path, wanted: impl Fn(&str) -> bool) -> Result<()> {
    let (from, to) = (fs::canonicalize(path)?, fs::canonicalize(place)?.join(paths::RESTORE_WORK_NAME));
    if from == to {
        return Ok(());
    }
    files::remove_tree(&to)?;
    DirBuilder::new().mode(0o700).create(&to)?;
    let mut names = entries(&from)?;
    names.retain(|name| name.to_str().is_some_and(&wanted));
    // The files stay in their old place until the link has changed, so that an interruption loses nothing.
    for name in &names {
        link_or_copy(&from.join(name), &to.join(name))?;
    }
    sync_file_system(&to)?;
    let staged = path.parent().and_then(Path::parent).context("unexpected path")?.join("link.new");
    files::remove_file(&staged)?;
    symlink(&to, &staged)?;
    let mut old: Vec<PathBuf> = names.iter().map(|name| from.join(name)).collect();
    if !path.is_symlink() {
        let aside = files::free_name(&path.with_extension("moved"));
        fs::rename(path, &aside)?;
        old = vec![aside];
    }
    fs::rename(&staged, path)?;
    files::sync_parent(path)?;
    old.iter().try_for_each(|entry| files::remove_tree(entry))
}

fn link_or_copy(from: &Path, to: &Path) -> Result<()> {
    interrupt::check()?;
    if from.is_dir() {
        fs::create_dir(to)?;
        fs::set_permissions(to, from.metadata()?.permissions())?;
        return entries(from)?.iter().try_for_each(|name| link_or_copy(&from.join(name), &to.join(name)));
    }
    if fs::hard_link(from, to).is_err() {
        fs::copy(from, to).with_context(|| format!("could not copy \"{}\"", from.display()))?;
    }
    Ok(())
}

fn sync_file_system(place: &Path) -> Result<()> {
    rustix::fs::syncfs(File::open(place)?).with_context(|| format!("could not sync \"{}\"", place.display()))
}

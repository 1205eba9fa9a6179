//! `bihactl restore --from-replaced`: rebuilds a node's database as it was before a rewind or a re-clone.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use biha_core::Lsn;
use biha_core::confinement::NewTablespaces;
use biha_io::replaced::{DIRECTORY, Kind, MANIFEST, Manifest, RECOVERY_SIGNAL, Set, last_repair};
use biha_pgdata::paths;

use crate::checks::Findings;
use crate::conf::{STANDBY_LIMITS, setting_line, without_biha};
use crate::files::BrokenLinks;
use crate::host::datadir::DataDir;
use crate::host::tools::{self, Show};
use crate::local_server::LocalServer;
use crate::local_server::temporary::{PrivateServer, RecoveryEnd};
use crate::ops::setup::restore::{Restoration, set_signal, write_client_rules};
use crate::ops::setup::shared;
use crate::outcome::{Advice, refused};
use crate::steps::control_file;
use crate::undo::Undo;
use crate::{files, interrupt, report, ui};

/// The node's configuration is not used, because its archive would lead the recovery into the cluster's history. A write could reuse the
/// transaction IDs in pages that the cluster has changed since a rewind.
const SETTINGS: &str =
    "allow_in_place_tablespaces = on\nautovacuum = off\ndefault_transaction_read_only = on\n";
/// An index that the cluster has changed since a rewind can lead to other rows than its table has, or to blocks that it lacks.
const WITHOUT_INDEXES: &str = "ignore_system_indexes = on\nenable_indexscan = off\nenable_indexonlyscan = off\nenable_bitmapscan = off\n";
const NODE_SETTINGS: [&str; 3] =
    ["max_replication_slots", "shared_preload_libraries", "unix_socket_directories"];
/// The file that lists [`LaterChanges::files`].
const CHANGED_FILES: &str = "changed_since_rewind.txt";

/// What the cluster has changed since a rewind, in the files that the set shares with the node.
#[derive(Default)]
struct LaterChanges {
    files: Vec<String>,
    newest_page: Lsn,
}

/// Leaves a stopped server in the new data directory. Returns whether it has exactly the data from before the repair.
pub fn restore(path: &Path, restoration: &Restoration<'_>) -> Result<bool> {
    let (set, node) = find(path)?;
    let (dir, mut findings) = (DataDir::probe(restoration.pgdata)?, Findings::default());
    shared::new_directory(&mut findings, &dir);
    findings.report()?;
    let existing = dir.path.ancestors().find_map(|path| fs::canonicalize(path).ok()).unwrap_or_default();
    if existing.starts_with(node.as_ref().unwrap_or(&set.path)) {
        return Err(refused("the new data directory is within the data to be copied")
            .hint("Name another directory with -D."));
    }
    let (mut undo, is_new, filled) = (Undo::default(), !dir.path.exists(), dir.path.clone());
    undo.push(format!("empty \"{}\"", dir.path.display()), move || files::empty(&filled, is_new));
    DirBuilder::new().recursive(true).mode(0o700).create(&dir.path)?;
    fs::set_permissions(&dir.path, Permissions::from_mode(0o700))?;
    ui::say(&format!("copying the replaced data from \"{}\"", set.path.display()));
    for entry in fs::read_dir(&set.path)? {
        let name = entry?.file_name();
        files::copy_tree(&set.path.join(&name), &dir.path.join(name), BrokenLinks::Fail)?;
    }
    files::empty(&dir.file("pg_replslot"), false)?;
    let server = LocalServer::probe(
        &DataDir::probe(&dir.path)?,
        Some(&dir.file("postgresql.conf")),
        restoration.bindir,
    )?;
    let changes = match node.as_ref().filter(|_| set.kind == Kind::Rewind) {
        Some(node) => complete(&server, &Base::of(&set, node)?)?,
        None => LaterChanges::default(),
    };
    ensure!(set.path.exists(), "the server has removed \"{}\" during the copy", set.path.display());
    configure(&server, node.as_deref(), &changes)?;
    write_client_rules(&dir, &restoration.user)?;
    set_signal(&dir, "recovery.signal")?;
    let signal = (set.kind == Kind::Rewind).then(|| dir.file(RECOVERY_SIGNAL));
    signal.iter().try_for_each(|file| fs::write(file, ""))?;
    recover(&server, restoration, changes.newest_page)?;
    signal.iter().try_for_each(fs::remove_file)?;
    if !changes.files.is_empty() {
        fs::write(dir.file(CHANGED_FILES), changes.files.join("\n") + "\n")?;
        ui::warn(
            &format!(
                "the cluster may have changed {} relation files since the rewind, so they can lack rows, have later rows or be unreadable",
                changes.files.len()
            ),
            &format!(
                "\"{}\" lists them; compare it with pg_relation_filepath() of the tables that you need. COPY and pg_dump read a table without its indexes.",
                dir.file(CHANGED_FILES).display()
            ),
        );
    }
    undo.disarm();
    report::record_change();
    Ok(changes.files.is_empty())
}

/// The set, and the data directory that contains it. The set of a re-clone may have been moved away.
fn find(path: &Path) -> Result<(Set, Option<PathBuf>)> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let node = path.ancestors().find(|data| data.join(DIRECTORY).is_dir()).map(Path::to_owned);
    let is_restorable = |set: &Set| set.kind == Kind::Reclone || set.kind == Kind::Rewind && node.is_some();
    if let Some(set) =
        Set::at(path.clone()).filter(|set| is_restorable(set) && path.join("PG_VERSION").exists())
    {
        return Ok((set, node));
    }
    let sets = node.as_deref().map_or(Ok(Vec::new()), Set::all)?;
    let known: Vec<String> =
        sets.into_iter().filter(is_restorable).map(|set| set.path.display().to_string()).collect();
    let hint = match known.is_empty() {
        true => format!(
            "Name a directory NUMBER-rewind or NUMBER-reclone in {DIRECTORY} of a node's data directory."
        ),
        false => {
            format!("Name one of these directories, of which the last is the newest: {}", known.join(", "))
        }
    };
    Err(refused(format!("\"{}\" is not a set that can be restored", path.display())).detail("Only the set of a re-clone or a rewind can be named. It must have its original name, and that of a rewind must be in its node.").hint(hint.to_string()))
}

/// The files that a rewind has left in place.
struct Base {
    /// The node, or the set into which a later re-clone has moved them.
    directory: PathBuf,
    /// The files in which later rewinds have replaced pages; `None` if the set of a later repair is missing.
    overwritten: Option<BTreeSet<PathBuf>>,
}

impl Base {
    fn of(rewind: &Set, node: &Path) -> Result<Base> {
        let unfinished = Some(node.join(paths::DATA_REWINDING)).filter(|path| path.exists());
        let (mut directory, mut last) = (unfinished.unwrap_or_else(|| node.to_owned()), last_repair(node)?);
        let (mut overwritten, mut found) = (BTreeSet::new(), 0);
        for later in Set::all(node)?.into_iter().filter(|set| set > rewind) {
            found += 1;
            match later.kind {
                Kind::Reclone | Kind::InterruptedRewind => {
                    (directory, last) = (later.path, later.number);
                    break;
                }
                Kind::Rewind => overwritten.extend(read_manifest(&later.path)?.overwritten),
                Kind::Pages => {}
            }
            ui::note(&format!(
                "a later repair has replaced further pages, which are in \"{}\"",
                later.path.display()
            ));
        }
        let has_all_sets = last.checked_sub(rewind.number) == Some(found);
        if !has_all_sets {
            ui::note(
                "the set of a later repair is missing, so all files that the rewind has left in place count as changed",
            );
        }
        Ok(Base { directory, overwritten: has_all_sets.then_some(overwritten) })
    }
}

fn read_manifest(directory: &Path) -> Result<Manifest> {
    let record = MANIFEST.within(directory);
    let failure = || format!("\"{}\" is missing or corrupt", record.path().display());
    record.read().map_err(|unreadable| unreadable.cause).with_context(failure)?.with_context(failure)
}

/// Puts the shared part of each relation before the part that the set has supplied.
fn complete(server: &LocalServer, Base { directory: base, overwritten }: &Base) -> Result<LaterChanges> {
    let version = |directory: &Path| fs::read(directory.join("PG_VERSION"));
    ensure!(version(base)? == version(&server.pgdata)?, "the node has been upgraded since this rewind");
    let manifest = read_manifest(&server.pgdata)?;
    let mut page = vec![0; server.control_data()?.value("Database block size")?];
    let mut changes = LaterChanges::default();
    for (file, length) in &manifest.shared {
        interrupt::check()?;
        ensure!(
            file.is_relative() && file.iter().all(|part| part != ".."),
            "{} names a file outside of the database",
            MANIFEST.path().display()
        );
        let (newest, is_complete) = prepend(&base.join(file), *length, &server.pgdata.join(file), &mut page)
            .with_context(|| format!("could not copy \"{}\"", base.join(file).display()))?;
        changes.newest_page = changes.newest_page.max(newest);
        let is_overwritten = *length > 0 && overwritten.as_ref().is_none_or(|files| files.contains(file));
        if newest > manifest.fork || !is_complete || is_overwritten {
            changes.files.push(file.display().to_string());
        }
    }
    control_file::replay_from(server, manifest.checkpoint, manifest.redo, manifest.end)?;
    Ok(changes)
}

/// Returns the highest LSN of the copied pages, and whether all of them still existed. Empty pages replace the missing ones.
fn prepend(from: &Path, length: u64, to: &Path, page: &mut [u8]) -> io::Result<(Lsn, bool)> {
    let open = |path: &Path| match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::open("/dev/null"),
        file => file,
    };
    let staged = to.with_added_extension("new");
    let (mut input, mut output) = (
        BufReader::with_capacity(1 << 18, open(from)?),
        BufWriter::with_capacity(1 << 18, File::create(&staged)?),
    );
    let (mut newest, mut is_complete) = (Lsn(0), true);
    for _ in 0..length / page.len() as u64 {
        match input.read_exact(page) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => is_complete = false,
            read => read?,
        }
        if !is_complete {
            page.fill(0);
        }
        // pd_lsn is the first field of a page, and has its high half first.
        let (halves, _) = page.as_chunks::<4>();
        let [high, low] = [halves[0], halves[1]].map(|half| u64::from(u32::from_ne_bytes(half)));
        newest = newest.max(Lsn(high << 32 | low));
        output.write_all(page)?;
    }
    io::copy(&mut open(to)?, &mut output)?;
    output.flush()?;
    fs::rename(staged, to).map(|()| (newest, is_complete))
}

fn configure(server: &LocalServer, node: Option<&Path>, changes: &LaterChanges) -> Result<()> {
    let (mut text, control) = (SETTINGS.to_owned(), server.control_data()?);
    if !changes.files.is_empty() {
        text += WITHOUT_INDEXES;
    }
    for (name, setting) in STANDBY_LIMITS {
        text += &setting_line(setting, &control.value::<String>(&format!("{name} setting"))?);
    }
    // The data must be restorable even if the node's configuration is no longer usable.
    let node = node.and_then(|node| {
        LocalServer::probe(&DataDir::probe(node).ok()?, None, Some(&server.tools.bindir)).ok()
    });
    for name in NODE_SETTINGS {
        if let Some(Ok(value)) = node.as_ref().map(|node| node.setting(name)) {
            text += &setting_line(
                name,
                &if name == "shared_preload_libraries" { without_biha(&value) } else { value },
            );
        }
    }
    Ok(fs::write(&server.config_file, text)?)
}

fn recover(server: &LocalServer, restoration: &Restoration<'_>, newest_page: Lsn) -> Result<()> {
    let timeline = server.control_data()?.timeline()?;
    ui::say(&format!("recovering the server on timeline {timeline}"));
    // The WAL mentions pages that the cluster has removed since.
    let settings =
        [&format!("recovery_target_timeline={timeline}"), "restore_command=false", "ignore_invalid_pages=on"];
    match PrivateServer::recover(
        server,
        restoration.timeout,
        NewTablespaces::Relocated,
        &settings.map(str::to_owned),
    )? {
        RecoveryEnd::Promoted(private) => private.stop()?,
        RecoveryEnd::Exited(log) => {
            bail!("the recovery failed, so the set may be damaged; the server's log says:\n{log}")
        }
    }
    // PostgreSQL cannot write a page whose LSN is beyond the end of the WAL.
    let control = server.control_data()?;
    if newest_page > control.value("Latest checkpoint location")? {
        let size = control.segment_size()?;
        let next = size.file_name(control.timeline()?, size.containing(newest_page) + 1);
        tools::run(
            server.tools.command("pg_resetwal").args(["-l", &next, "-D"]).arg(&server.pgdata),
            Show::Failure,
        )?;
    }
    Ok(())
}

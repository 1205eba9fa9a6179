//! The files that pg_upgrade has created on the leader, with a list of the relations that it has linked.
//!
//! A follower links its own files of those relations. Their sizes and contents may differ from the leader's, and a visibility map is
//! valid only for the table files of the same server.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::control_file::ControlFile;
use super::host::{Host, entries};
use super::journal::Bundle;
use crate::hint::bihactl;
use crate::outcome::{Advice, failed};

pub const FILE: &str = "bundle.tar.gz";
/// The first entry of the bundle. It maps the first file of each old relation to that of the new relation.
const MANIFEST: &str = "manifest.json";
type Manifest = BTreeMap<PathBuf, PathBuf>;

/// Splits the path of a relation's file into the path of its first file and a suffix such as `_vm.1`.
fn split(path: &Path) -> Option<(PathBuf, &str)> {
    let name = path.file_name()?.to_str()?;
    let suffix = name.trim_start_matches(|c: char| c.is_ascii_digit());
    let number = name.strip_suffix(suffix).filter(|number| !number.is_empty())?;
    Some((path.with_file_name(number), suffix))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Adds a directory or file and everything below it, as paths relative to `root`.
fn walk(root: &Path, path: &Path, found: &mut Vec<(PathBuf, fs::Metadata)>) -> Result<()> {
    let metadata = fs::metadata(path).with_context(|| format!("could not read \"{}\"", path.display()))?;
    let below = if metadata.is_dir() { entries(path)? } else { Vec::new() };
    found.push((path.strip_prefix(root)?.to_owned(), metadata));
    below.iter().try_for_each(|entry| walk(root, entry, found))
}

/// Everything in these directories, and in one version's part of the tablespaces.
fn listing(root: &Path, directories: Vec<PathBuf>, version: &str) -> Result<Vec<(PathBuf, fs::Metadata)>> {
    let tablespaces = entries(&root.join("pg_tblspc"))?.into_iter().map(|link| link.join(version));
    let mut found = Vec::new();
    directories.into_iter().chain(tablespaces).try_for_each(|path| walk(root, &path, &mut found))?;
    Ok(found)
}

fn old_files(host: &Host) -> Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut found = listing(&host.pgdata, vec![host.pgdata.join("base")], &host.old_tablespace_directory)?;
    found.retain(|(_, metadata)| metadata.is_file());
    Ok(found)
}

/// Writes the bundle on the leader, after pg_upgrade.
pub fn pack(host: &Host) -> Result<Bundle> {
    let root = host.staged().pgdata;
    let inode = |metadata: &fs::Metadata| (metadata.dev(), metadata.ino());
    let old: HashMap<_, _> =
        old_files(host)?.into_iter().map(|(path, metadata)| (inode(&metadata), path)).collect();
    let mut directories = entries(&root)?;
    directories.retain(|path| path.ends_with("PG_VERSION") || path.is_dir() && !path.ends_with("pg_tblspc"));
    let (mut manifest, mut created) = (Manifest::new(), Vec::new());
    for (path, metadata) in listing(&root, directories, &host.new_tablespace_directory)? {
        let Some(source) = old.get(&inode(&metadata)) else {
            created.push(path);
            continue;
        };
        let ((source, _), (target, _)) = split(source)
            .zip(split(&path))
            .with_context(|| format!("\"{}\" is not a relation", path.display()))?;
        // A standby has no data of an unlogged relation.
        if !root.join(with_suffix(&target, "_init")).exists() {
            manifest.insert(source, target);
        }
    }
    let linked: BTreeSet<&PathBuf> = manifest.values().collect();
    created.retain(|path| split(path).is_none_or(|(relation, _)| !linked.contains(&relation)));

    let file = host.work(FILE);
    let mut tar =
        tar::Builder::new(GzEncoder::new(BufWriter::new(File::create(&file)?), Compression::fast()));
    tar.sparse(false);
    fs::write(host.work(MANIFEST), serde_json::to_vec(&manifest)?)?;
    tar.append_path_with_name(host.work(MANIFEST), MANIFEST)?;
    created.iter().try_for_each(|path| tar.append_path_with_name(root.join(path), path))?;
    tar.into_inner()?.finish()?.flush()?;
    let start = ControlFile::read(&host.new, &root)?.shutdown_checkpoint()?.position;
    Ok(Bundle { bytes: fs::metadata(&file)?.len(), sha256: sha256(&file)?, start })
}

fn sha256(file: &Path) -> Result<Vec<u8>> {
    let (mut reader, mut digest) =
        (BufReader::new(File::open(file)?), ring::digest::Context::new(&ring::digest::SHA256));
    while !reader.fill_buf()?.is_empty() {
        digest.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    Ok(digest.finish().as_ref().to_vec())
}

fn below(root: &Path, path: &Path) -> Result<PathBuf> {
    let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
    ensure!(is_plain, "the bundle has the invalid path \"{}\"", path.display());
    Ok(root.join(path))
}

/// Builds a stopped follower's new database from the bundle in its working directory.
pub fn unpack(host: &Host, bundle: &Bundle) -> Result<()> {
    let (root, file) = (host.staged().pgdata, host.work(FILE));
    ensure!(sha256(&file)? == bundle.sha256, "the bundle with the new catalogs has a wrong checksum");
    host.create_directory(&root.join("pg_tblspc"))?;
    for link in host.tablespaces()? {
        symlink(fs::canonicalize(&link)?, root.join(link.strip_prefix(&host.pgdata)?))?;
    }
    let mut tar = tar::Archive::new(GzDecoder::new(File::open(file)?));
    let mut members = tar.entries()?;
    let manifest: Manifest =
        serde_json::from_reader(BufReader::new(members.next().context("the bundle is empty")??))?;
    for member in members {
        let mut member = member?;
        let path = below(&root, &member.path()?)?;
        if member.header().entry_type().is_dir() {
            host.create_directory(&path)?;
        } else {
            ensure!(
                member.header().entry_type().is_file(),
                "\"{}\" in the bundle is not a file",
                path.display()
            );
            member.unpack(&path)?;
        }
    }
    if let Some(missing) = manifest.keys().find(|relation| !host.pgdata.join(relation).exists()) {
        return Err(failed(format!("the leader's file \"{}\" is missing here", missing.display())).hint(
            format!("Re-clone this node first: {}", bihactl("reclone --id").arg(host.id).on(&host.pgdata)),
        ));
    }
    for (path, _) in old_files(host)? {
        if let Some((target, suffix)) =
            split(&path).and_then(|(relation, suffix)| Some((manifest.get(&relation)?, suffix)))
        {
            fs::hard_link(host.pgdata.join(&path), below(&root, &with_suffix(target, suffix))?)
                .with_context(|| format!("could not link \"{}\"", path.display()))?;
        }
    }
    host.configure(&host.staged(), &ControlFile::read(&host.new, &root)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forks_and_segments_belong_to_their_relation() {
        for suffix in ["", ".12", "_vm", "_fsm.1"] {
            let path = with_suffix("base/5/16384".as_ref(), suffix);
            assert_eq!(split(&path), Some(("base/5/16384".into(), suffix)));
        }
        assert_eq!(split("base/5/t3_16384".as_ref()), None);
    }

    #[test]
    fn no_path_leaves_the_new_directory() {
        for path in ["/etc/passwd", "base/../../x"] {
            assert!(below("/new".as_ref(), path.as_ref()).is_err(), "{path}");
        }
    }
}

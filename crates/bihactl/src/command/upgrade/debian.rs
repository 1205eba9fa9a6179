//! Debian's tools select a cluster's programs by the version in its paths, so an upgraded cluster moves.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_pgdata::mounts::is_mount_point;

use super::host::{Host, entries};
use super::journal::Journal;
use super::relocation::Relocation;
use crate::checks::Findings;
use crate::files;
use crate::hint;
use crate::local_server::debian::DebianCluster;
use crate::pause_point::pause_point;

const DATA: &str = "/var/lib/postgresql";

/// Decides which paths change, and checks that the cluster can be moved there.
pub fn plan_relocation(findings: &mut Findings, host: &Host, cluster: &DebianCluster) -> Result<Relocation> {
    let (name, new) = (&cluster.name, host.new.version);
    let both = |prefix: &str, separator: char| {
        [host.old.version, new].map(|version| format!("{prefix}/{version}{separator}{name}"))
    };
    let bindir = format!("/usr/lib/postgresql/{new}/bin");
    if fs::canonicalize(&bindir).ok() != fs::canonicalize(&host.new.bindir).ok() {
        findings.error(
            format!("pg_ctlcluster would start this cluster with the programs in {bindir}"),
            format!("Specify --to-bindir {bindir}"),
        );
    }
    let mut data = Some(both(DATA, '/')).filter(|[old, _]| Path::new(old) == host.pgdata);
    let holder = host.pgdata.parent().unwrap_or(&host.pgdata);
    let mut links = host.tablespaces()?.into_iter().chain([host.pgdata.join("pg_wal")]);
    let has_inner_link = links.any(|link| {
        fs::read_link(link).is_ok_and(|target| target.is_relative() || target.starts_with(&host.pgdata))
    });
    let is_fixed =
        has_inner_link || [&host.pgdata, holder].iter().any(|path| path.is_symlink() || is_mount_point(path));
    if let Some([old, _]) = data.take_if(|_| is_fixed) {
        findings.warn(
            format!("the data directory cannot be renamed, and remains \"{old}\""),
            "Do not delete that directory with the old version.",
        );
    }
    let relocation = Relocation {
        configuration: both("/etc/postgresql", '/'),
        data,
        runtime: both("/run/postgresql", '-'),
    };
    for [old, target] in relocation.directories() {
        let target = Path::new(target);
        if target.exists() {
            findings.error(
                format!("\"{}\" already exists", target.display()),
                format!(
                    "If that is the empty cluster of the new package, remove it: {}",
                    hint::program("sudo").words("pg_dropcluster --stop").arg(new).arg(name)
                ),
            );
        }
        let holders =
            [Path::new(old), target].map(|path| path.ancestors().skip(1).find(|path| path.exists()));
        for directory in holders.into_iter().flatten().chain([Path::new(old)]) {
            if rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).is_err() {
                findings.error(
                    format!("\"{}\" is not writable", directory.display()),
                    "Give that directory to the cluster's owner.",
                );
            }
        }
    }
    for file in configuration_files(host) {
        if files::read(&file)?.is_some_and(|text| relocation.rewritten(&text) != text) {
            crate::checks::writable(findings, &file);
        }
    }
    Ok(relocation)
}

/// Moves the stopped cluster, and corrects the paths in its configuration and in `host`. This can be repeated.
pub fn relocate(relocation: &Relocation, host: &mut Host) -> Result<()> {
    for [old, new] in relocation.directories().filter(|[_, new]| !Path::new(new).exists()) {
        let holder = Path::new(new).parent().context("the new path has no parent")?;
        fs::create_dir_all(holder)?;
        fs::rename(old, new).with_context(|| format!("could not rename \"{old}\" to \"{new}\""))?;
        holder.ancestors().take(2).try_for_each(files::sync_directory)?;
        pause_point(new.as_ref(), "upgrade_relocating");
    }
    host.pgdata = relocation.data.as_ref().map_or(host.pgdata.clone(), |[_, new]| new.into());
    host.config_file = Path::new(&relocation.configuration[1]).join("postgresql.conf");
    // An included file is found only after the line that names it has been corrected.
    let mut done = BTreeSet::new();
    while let Some(file) = configuration_files(host).into_iter().find(|file| done.insert(file.clone())) {
        let text = files::read(&file)?.unwrap_or_default();
        if relocation.rewritten(&text) != text {
            files::replace(&file, &relocation.rewritten(&text), 0o600)?;
        }
    }
    host.log =
        DebianCluster::of(&host.pgdata).context("pg_lsclusters would not find the moved cluster")?.log();
    Ok(())
}

fn configuration_files(host: &Host) -> BTreeSet<PathBuf> {
    let beside = host.config_file.parent().and_then(|directory| entries(directory).ok()).unwrap_or_default();
    let beside = beside.into_iter().filter(|path| path.extension().is_some_and(|ending| ending == "conf"));
    host.server(&host.new).sources().into_iter().map(|line| line.file).chain(beside).collect()
}

/// Where an upgrade has moved a data directory, so that the command can be repeated unchanged.
pub fn moved(pgdata: &Path) -> Option<PathBuf> {
    let name = pgdata.file_name().filter(|_| pgdata.starts_with(DATA) && !pgdata.exists())?;
    let mut candidates = entries(DATA.as_ref()).ok()?.into_iter().map(|version| version.join(name));
    candidates
        .find(|path| Journal::read(path).ok().flatten().is_some_and(|journal| journal.first_pgdata == pgdata))
}

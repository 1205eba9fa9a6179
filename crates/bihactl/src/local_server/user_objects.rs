//! Whether a stopped server contains anything that a user has created.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};

use super::debian::DebianCluster;
use super::temporary::single_user;
use crate::files::{self, BrokenLinks};
use crate::host::datadir::{Content, DataDir, State, control};
use crate::host::tools::{Failed, Tools};

/// The lowest OID of a user-defined object (FirstNormalObjectId).
const FIRST_USER_OID: u32 = 16384;
/// The databases of a new cluster that accept connections.
const DATABASES: [&str; 2] = ["postgres", "template1"];
/// A new cluster has about 25 MB of catalogs. Much larger ones hold large objects or other user data, and are not worth copying.
const MAX_CATALOG_BYTES: u64 = 128 << 20;

/// Is this a stopped cluster of Debian's packages that contains no user-defined object?
pub fn is_unused_debian_cluster(dir: &DataDir, tools: &Tools) -> Result<bool> {
    let new = matches!(dir.content, Content::Cluster(_)) && dir.running.is_none();
    let plain = !(dir.biha || dir.standby || dir.recovery || dir.tablespaces);
    if !new || !plain || DebianCluster::of(&dir.path).is_none() {
        return Ok(false);
    }
    let control = control(tools, &dir.path)?;
    Ok(control.state == State::ShutDown && are_absent(tools, &dir.path, control.next_oid)?)
}

/// Is the cluster, which was shut down cleanly, free of user-defined objects? Its data directory is only read.
///
/// The OID counter alone proves that only for the first minute: autovacuum then analyzes the catalogs, and each value that it stores
/// in the TOAST table of `pg_statistic` takes an OID.
fn are_absent(tools: &Tools, pgdata: &Path, next_oid: u32) -> Result<bool> {
    if next_oid < FIRST_USER_OID {
        return Ok(true);
    }
    let failed = || format!("could not check whether the server in \"{}\" is unused", pgdata.display());
    Ok(has_only_catalog_files(pgdata).with_context(failed)?
        && has_only_builtin_rows(tools, pgdata).with_context(failed)?)
}

/// Databases and relations have their OID or file node at the start of their file names.
fn has_only_catalog_files(pgdata: &Path) -> io::Result<bool> {
    let mut bytes = 0;
    let mut directories = vec![pgdata.join("base")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let number = name.to_string_lossy().split(['.', '_']).next().and_then(|n| n.parse::<u32>().ok());
            let metadata = entry.metadata()?;
            bytes += metadata.len();
            if number.is_some_and(|number| number >= FIRST_USER_OID) || bytes > MAX_CATALOG_BYTES {
                return Ok(false);
            }
            directories.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    Ok(true)
}

/// Roles, functions, views and large objects have no files, so the catalogs are searched. That happens in single-user mode, on a copy.
fn has_only_builtin_rows(tools: &Tools, pgdata: &Path) -> Result<bool> {
    let stage = tempfile::Builder::new().prefix("bihactl-unused-").tempdir()?;
    let copy = stage.path().join("data");
    files::copy_tree(pgdata, &copy, BrokenLinks::Skip)?;
    fs::set_permissions(&copy, Permissions::from_mode(0o700))?;
    fs::write(copy.join("postgresql.conf"), "shared_buffers = 8MB\n")?;
    fs::write(copy.join("postgresql.auto.conf"), "")?;
    let search = format!(
        "DO $$DECLARE catalog regclass; used boolean; BEGIN \
         FOR catalog IN SELECT attrelid FROM pg_attribute JOIN pg_class c ON c.oid = attrelid WHERE attname = 'oid' AND relkind = 'r' LOOP \
         EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE oid >= {FIRST_USER_OID})', catalog) INTO used; \
         IF used THEN RAISE 'user-defined object in %', catalog; END IF; END LOOP; END$$"
    );
    for database in DATABASES {
        match single_user::execute(tools, &copy, database, &[], &search) {
            Ok(_) => {}
            // Whatever else makes the search fail, the cluster is then not known to be unused.
            Err(error) if error.is::<Failed>() => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

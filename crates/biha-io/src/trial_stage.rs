//! A directory that a trial start takes for the data directory. The real one has the lock of the running server.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use biha_pgdata::paths;

/// What a start reads of the database itself.
const CONTROL_FILE: &str = "global/pg_control";
/// What the trial makes or has for itself.
const OWN: [&str; 4] = ["base", "global", "postmaster.opts", paths::PID_FILE];

/// It is removed when this value is dropped.
pub struct TrialStage(PathBuf);

impl TrialStage {
    /// Makes a stage in the first of the `places` that takes it. The stage has a copy of the control file of `database`, and whatever
    /// `fill` puts into the directory that stands for the data directory.
    pub fn make(
        database: &Path,
        places: &[PathBuf],
        fill: impl Fn(&Path) -> io::Result<()>,
    ) -> io::Result<TrialStage> {
        let make_in = |place: &Path| {
            let stage = TrialStage(new_directory(place)?);
            DirBuilder::new().recursive(true).mode(0o700).create(stage.data().join("global"))?;
            match read_whole(&database.join(CONTROL_FILE)) {
                Ok(control) => fs::write(stage.data().join(CONTROL_FILE), control)?,
                // The trial start reports that.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            fill(&stage.data())?;
            Ok(stage)
        };
        let mut result = Err(io::ErrorKind::NotFound.into());
        for place in places {
            result = make_in(place);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// A stage with the permissions of this data directory, and with links to all files that settings may name by a relative path.
    pub fn mirroring(data: &Path, places: &[PathBuf]) -> io::Result<TrialStage> {
        TrialStage::make(data, places, |stage| link_files(data, stage))
    }

    /// The directory that stands for the data directory.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// The file that the trial reads in place of postgresql.conf, if it exists.
    pub fn configuration(&self) -> PathBuf {
        self.0.join("postgresql.conf")
    }

    /// The file for the trial's messages.
    pub fn messages(&self) -> PathBuf {
        self.0.join("messages")
    }

    /// The file for the value that the trial shows.
    pub fn value(&self) -> PathBuf {
        self.0.join("value")
    }
}

impl Drop for TrialStage {
    fn drop(&mut self) {
        // This removes links, and not what they lead to.
        let _ = crate::files::remove_tree(&self.0);
    }
}

fn link_files(data: &Path, stage: &Path) -> io::Result<()> {
    for name in crate::files::entries(data)? {
        let file = data.join(&name);
        let text = name.to_string_lossy();
        // A trial start must not reach the directories of the database.
        let is_database = text.starts_with("pg_") && text != paths::DIR && file.is_dir();
        if !is_database && !OWN.contains(&text.as_ref()) {
            symlink(&file, stage.join(&name))?;
        }
    }
    fs::set_permissions(stage, fs::metadata(data)?.permissions())
}

/// A new directory that nobody else can enter.
fn new_directory(place: &Path) -> io::Result<PathBuf> {
    let mut number = 0;
    loop {
        let path = place.join(format!("biha-trial-{}-{number}", std::process::id()));
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => return Ok(path),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && number < 100 => number += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Reads a file that the server may be writing at this moment, until it is the same twice.
fn read_whole(file: &Path) -> io::Result<Vec<u8>> {
    let mut last = fs::read(file)?;
    for _ in 0..100 {
        let now = fs::read(file)?;
        if now == last {
            break;
        }
        last = now;
    }
    Ok(last)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_stage_has_the_files_but_not_the_database_and_leaves_both() {
        let place = tempfile::tempdir().unwrap();
        let data = place.path().join("n1");
        for directory in ["global", "base/1", "pg_wal", "pg_biha", "certs"] {
            fs::create_dir_all(data.join(directory)).unwrap();
        }
        let files = ["global/pg_control", "global/1", "pg_hba.conf", "postmaster.pid", "certs/a.key"];
        files.iter().for_each(|name| fs::write(data.join(name), name).unwrap());
        fs::set_permissions(&data, fs::Permissions::from_mode(0o770)).unwrap();
        let places = [place.path().join("gone"), place.path().to_owned()];
        let stage = TrialStage::mirroring(&data, &places).unwrap();
        let other = TrialStage::mirroring(&data, &places).unwrap();
        assert_ne!(stage.data(), other.data(), "two trials at the same time");
        for (name, there) in [
            ("global/pg_control", true),
            ("global/1", false),
            ("pg_hba.conf", true),
            ("postmaster.pid", false),
            ("certs/a.key", true),
            ("pg_biha", true),
            ("pg_wal", false),
            ("base", false),
        ] {
            assert_eq!(stage.data().join(name).exists(), there, "{name}");
        }
        assert_eq!(fs::metadata(stage.data()).unwrap().permissions().mode() & 0o777, 0o770);
        drop((stage, other));
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1);
        assert!(files.iter().all(|name| data.join(name).exists()));
    }
}

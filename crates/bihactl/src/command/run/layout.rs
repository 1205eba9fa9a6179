//! The places in a volume where images keep their data. An empty PGDATA beside a server's data is a mistake, and must not become a new
//! cluster.
//!
//! | Image | Volume | Data directory in it |
//! |---|---|---|
//! | both, up to 17 | /var/lib/postgresql/data | its root |
//! | biha 0.3.0 | /var/lib/postgresql/data | pgdata |
//! | both, from 18 on | /var/lib/postgresql | MAJOR/docker |

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_pgdata::mounts::is_mount_point;

use crate::files;
use crate::outcome::{Advice, failed};

/// The first major version with a directory of its own.
const FIRST_VERSIONED: u32 = 18;

/// The volume and the major version, if the path ends with MAJOR/docker.
fn versioned(pgdata: &Path) -> Option<(&Path, u32)> {
    let holder = pgdata.parent().filter(|_| pgdata.ends_with("docker"))?;
    Some((holder.parent()?, holder.file_name()?.to_str()?.parse().ok()?))
}

/// The directories MAJOR/docker of a volume.
fn versions_in(volume: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(volume).into_iter().flatten().flatten();
    entries.map(|entry| entry.path().join("docker")).filter(|path| versioned(path).is_some())
}

/// Where another image would have put the data of this volume.
fn other_places(pgdata: &Path) -> Vec<PathBuf> {
    let mut places = vec![pgdata.join("pgdata")];
    places.extend(versions_in(pgdata));
    if let Some((volume, _)) = versioned(pgdata) {
        places.extend([
            volume.to_owned(),
            volume.join("pgdata"),
            volume.join("data"),
            volume.join("data/pgdata"),
        ]);
        places.extend(versions_in(volume));
    } else if let Some(holder) = pgdata.parent() {
        places.push(holder.to_owned());
        places.extend(versions_in(holder));
        places.extend(holder.parent().filter(|_| holder.ends_with("data")).into_iter().flat_map(versions_in));
    }
    places
}

/// Fails if the volume has a server elsewhere than in `pgdata`, which has none.
pub fn check(pgdata: &Path) -> Result<()> {
    let version = |place: &Path| files::read_text(&place.join("PG_VERSION")).ok().flatten();
    for place in other_places(pgdata).iter().filter(|place| *place != pgdata) {
        if let Some(version) = version(place) {
            let place = place.display();
            let version = version.trim();
            let message = format!(
                "\"{place}\" has a server of PostgreSQL {version}, but PGDATA is \"{}\"",
                pgdata.display()
            );
            return Err(failed(message).hint(format!(
                "To keep using that server, set PGDATA to \"{place}\", in an image with PostgreSQL {version}. For a new cluster, use an \
                 empty volume."
            )));
        }
    }
    if let Some((volume, _)) = versioned(pgdata).filter(|(_, major)| *major >= FIRST_VERSIONED)
        && is_mount_point(&volume.join("data"))
    {
        let volume = volume.display();
        let message = format!(
            "a volume is mounted at \"{volume}/data\", but the data would be stored in \"{}\"",
            pgdata.display()
        );
        return Err(failed(message).hint(format!(
            "From PostgreSQL {FIRST_VERSIONED} on, mount the volume at \"{volume}\". Or set PGDATA to \"{volume}/data/pgdata\"."
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_another_layout_is_found() {
        for (data, pgdata, is_found) in [
            ("data", "data/pgdata", true),
            ("data/pgdata", "data", true),
            ("data/18/docker", "data/pgdata", true),
            ("18/docker", "data/pgdata", true),
            ("18/docker", "", true),
            ("17/docker", "18/docker", true),
            ("", "18/docker", true),
            ("pgdata", "18/docker", true),
            ("data", "18/docker", true),
            ("data/pgdata", "18/docker", true),
            ("node1", "node2", false),
            ("15/main", "15/other", false),
            ("data/pgdata.removed", "data/pgdata", false),
        ] {
            let dir = tempfile::tempdir().expect("directory");
            let volume = dir.path().join("volume");
            fs::create_dir_all(volume.join(data)).expect("made");
            fs::write(volume.join(data).join("PG_VERSION"), "17\n").expect("written");
            let error = check(&volume.join(pgdata)).err().map(|error| error.to_string());
            let hint = format!("set PGDATA to \"{}\"", volume.join(data).components().as_path().display());
            assert_eq!(
                error.as_ref().map(|text| text.contains(&hint)),
                is_found.then_some(true),
                "{data}: {error:?}"
            );
        }
    }
}

//! Tells the operator how to return to the history that a restore has discarded.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use biha_core::Timeline;
use biha_io::replaced::{Kind, Set};

use super::Restore;
use crate::hint::{self, Placeholder, bihactl};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::ui;

/// A backup server that streams its WAL deletes the end of that history at its reset, so the leader's own former files are preferred.
pub fn describe(args: &Restore, pgdata: &Path, discarded: Timeline) {
    let bindir = args.bindir.as_deref();
    let mut command = bihactl("restore --in-place").on(pgdata).optional("--username", args.username.as_ref());
    for object in &args.accept {
        command = command.option("--accept", object);
    }
    let former = former_database(pgdata, bindir, discarded).inspect_err(|error| {
        ui::warn(&format!("the undo cannot use the leader's replaced data: {error:#}"), "");
    });
    let Ok((set, last_segment)) = former else {
        let undo =
            command.option("--from-backup", Placeholder::Command).option("--target-timeline", discarded);
        ui::result(&format!("the cluster has the restored data. To undo the restore: {undo}"));
        ui::result(&format!("the undo needs {}", needs(discarded)));
        return;
    };
    // Both commands take a percent sign for the beginning of a placeholder.
    let source = |below: &str| {
        let path = hint::program("cp").words("-a").arg(set.join(below));
        path.to_string().replace('%', "%%")
    };
    // The later files in pg_wal are recycled segments, which would look like WAL after a gap.
    let fetch = format!("case %f in {last_segment}|*.history) {}/%f %p;; *) false;; esac", source("pg_wal"));
    let undo = command
        .option("--from-backup", format!("{} %d", source(".")))
        .option("--restore-command", fetch)
        .option("--target-timeline", discarded);
    ui::result(&format!("the cluster has the restored data. To undo the restore: {undo}"));
    ui::result(&format!("when that replaced data has expired, the undo needs {}", needs(discarded)));
}

fn needs(discarded: Timeline) -> String {
    format!(
        "all WAL of timeline {discarded}, and a backup from before this restore, so do not let that backup expire"
    )
}

/// The replaced data in which the leader keeps the database that it had on this timeline, and the name of its last WAL segment.
fn former_database(pgdata: &Path, bindir: Option<&Path>, discarded: Timeline) -> Result<(PathBuf, String)> {
    let tools = LocalServer::probe(&DataDir::probe(pgdata)?, None, bindir)?.tools;
    let mut unreadable = None;
    for set in Set::all(pgdata)?.into_iter().rev().filter(|set| set.kind == Kind::Reclone) {
        match tools.control_data(&set.path) {
            Ok(control) if control.timeline()? == discarded => {
                return Ok((set.path, control.value("Latest checkpoint's REDO WAL file")?));
            }
            Ok(_) => {}
            Err(error) => unreadable = Some(error),
        }
    }
    Err(unreadable.unwrap_or_else(|| anyhow!("it has no database of timeline {discarded}")))
}

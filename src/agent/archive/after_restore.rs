//! Reports a restore of the cluster until a base backup is taken. The backups from before may lie on the history that was discarded.

use std::path::Path;
use std::{fs, io};

use biha_core::Timeline;
use biha_core::wal::history::{last_restored, parse};
use biha_core::wal::timeline_of_file;
use biha_health::backups::BackupChange;
use biha_health::upgrade_tasks::COPY_LABEL;

use crate::board::{self, backups};
use crate::files::entries;
use crate::pg::clock;
use crate::wal::{self, history};

#[derive(Default)]
pub struct AfterRestore {
    /// The timeline whose history file has been read.
    examined: Option<Timeline>,
}

impl AfterRestore {
    /// To be called once a second on the leader of this timeline.
    pub fn maintain(&mut self, timeline: Timeline) -> io::Result<()> {
        if self.examined.replace(timeline) != Some(timeline)
            && let Some(restored) = recent_restore(timeline)?
        {
            backups::change(BackupChange::NoteRestore { timeline: restored, at: clock::wall() });
        }
        if backups::record().awaits_backup()
            && let Some(timeline) = timeline_of_last_backup()?
        {
            backups::change(BackupChange::NoteBackup(timeline));
        }
        Ok(())
    }
}

/// The timeline of the restore that this election has followed. An older restore may be that of the cluster from which this one was cloned.
fn recent_restore(own: Timeline) -> io::Result<Option<Timeline>> {
    let text = fs::read_to_string(history::path(own))?;
    let parent = parse(own, &text).and_then(|history| Some(history.iter().rev().nth(1)?.timeline));
    let in_place = board::status().and_then(|status| status.config.settings.restore);
    let recent = [parent, in_place.map(|restore| restore.restored)];
    Ok(last_restored(own, &text).filter(|restored| recent.contains(&Some(*restored))))
}

/// A primary that archives keeps the history file of its last base backup (`CleanupBackupHistory` in xlog.c).
fn timeline_of_last_backup() -> io::Result<Option<Timeline>> {
    let copy_of_a_node = format!("\nLABEL: {COPY_LABEL}\n");
    let mut newest = None;
    for name in entries(wal::DIR.as_ref())? {
        let Some(name) = name.to_str().filter(|name| name.ends_with(".backup")) else { continue };
        let text = match fs::read(Path::new(wal::DIR).join(name)) {
            // The next backup has removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            content => String::from_utf8_lossy(&content?).into_owned(),
        };
        // The file is written in place, and its last line shows that the label is complete.
        if text.contains("\nSTOP TIMELINE: ") && !text.contains(&copy_of_a_node) {
            newest = newest.max(timeline_of_file(name));
        }
    }
    Ok(newest)
}

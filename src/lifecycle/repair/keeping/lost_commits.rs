//! Counts the commits in the WAL that a repair is about to discard. The next controller reports them to the cluster.

use std::io;
use std::path::Path;

use biha_core::{Position, Timeline};
use biha_health::losses::{Loss, NEW_LOSSES};

use crate::files::{entry_exists, paths, state_files};
use crate::lifecycle::messages::warn_could_not;
use crate::pg::wal::overview;
use crate::pg::{clock, control};
use crate::settings::guc;
use crate::wal;

/// Records the commits after `fork`, up to the end of this node's WAL on `timeline`. A failure does not stop the repair.
pub fn record(timeline: Timeline, fork: Position, is_saved: bool) {
    // The operator has confirmed what a restore in place discards. A node that still has the copy has not installed it.
    let restore = state_files::files().load_config().ok().and_then(|config| config.settings.restore);
    let has_copy = entry_exists(&Path::new(paths::RESTORE_COPY).join(paths::RESTORE_READY_NAME));
    if restore.is_some_and(|restore| timeline <= restore.discarded) && !has_copy {
        return;
    }
    let (node, found_at) = (guc::node_id(), clock::wall());
    let mut loss = Loss {
        timeline,
        fork,
        commits: 0,
        is_acknowledged: false,
        is_complete: false,
        is_saved,
        node,
        period: None,
        found_at,
    };
    loss.is_complete = count(&mut loss).is_some();
    if loss.is_complete && loss.commits == 0 {
        return;
    }
    if let Err(error) = append(loss) {
        warn_could_not("record the lost commits", &error);
    }
}

fn append(loss: Loss) -> io::Result<()> {
    // An unreadable list is kept when it is replaced.
    let mut losses = NEW_LOSSES.read().unwrap_or_default().unwrap_or_default();
    losses.push(loss);
    NEW_LOSSES.store(&losses)
}

/// Returns `None` if the WAL cannot be read to its end.
fn count(loss: &mut Loss) -> Option<()> {
    let control = control::read()?;
    let mut reader = wal::own_reader(&control, loss.timeline).ok()?;
    let mut end = loss.fork.lsn;
    reader.begin_at(end);
    while let Some(record) = reader.next() {
        end = record.end;
        if let Some(at) = reader.transaction().map(|transaction| overview::since_1970(transaction.time)) {
            loss.commits += 1;
            loss.period = Some(loss.period.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
        }
    }
    (control.in_backup || end >= control.checkpoint.max(control.min_recovery)).then_some(())
}

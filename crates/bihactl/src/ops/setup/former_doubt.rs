//! A doubt about a node also applies to its backups, and to its data directory after the removal of biha.

use std::fs;
use std::path::Path;

use anyhow::Result;
use biha_core::{ClusterId, Standing, Use};
use biha_io::StoredDoubts;

use super::removal::KEPT_DIRECTORY;
use crate::hint::{self, Placeholder};
use crate::outcome::refused;
use crate::sql::ClusterView;
use crate::ui;

/// Why the data in `pgdata` is in doubt, according to the files of the node that it comes from, or to that node's `present` standing.
fn describe(pgdata: &Path, stored: &StoredDoubts, present: Standing) -> Option<String> {
    let standing = stored.doubts.standing(stored.node).max(present);
    (!standing.allows_leader(Use::SupplyCopy)).then(|| {
        format!(
            "the data in \"{}\" comes from a node in doubt: {}",
            pgdata.display(),
            standing.describe(stored.node)
        )
    })
}

/// A further node with such data would be trusted, and could outvote the intact node. The damage can be older than the comparison that has
/// found it, so the cluster is asked too.
pub fn refuse(pgdata: &Path, cluster: ClusterId, view: &ClusterView) -> Result<()> {
    let entries = fs::read_dir(pgdata)?.flatten();
    let removed = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(KEPT_DIRECTORY));
    for directory in removed.map(|entry| entry.path()).chain([pgdata.to_owned()]) {
        let Some(stored) = StoredDoubts::read(&directory).filter(|stored| stored.cluster == cluster) else {
            continue;
        };
        let present = view.node(stored.node.0.cast_signed()).map(|node| node.standing).unwrap_or_default();
        if let Some(why) = describe(pgdata, &stored, present) {
            return Err(refused(format!(
                "{why}\nHINT:  Copy a member into an empty directory: {}",
                hint::add_node(Placeholder::Dir)
            )));
        }
    }
    Ok(())
}

/// A copy that starts a new history may be all that is left, so it is not refused.
pub fn warn(pgdata: &Path) {
    if let Some(why) =
        StoredDoubts::read(pgdata).and_then(|stored| describe(pgdata, &stored, Standing::Trusted))
    {
        ui::warn(
            &why,
            "Check that data with amcheck and with your own queries, or use a copy of another node.",
        );
    }
}

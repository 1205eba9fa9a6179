//! A doubt about a node also applies to its backups, and to its data directory after the removal of biha.

use std::fs;
use std::path::Path;

use anyhow::Result;
use biha_core::{ClusterId, NodeId, Standing, Use};
use biha_health::incidents;
use biha_io::record::{Loaded, Unreadable};

use super::removal::KEPT_DIRECTORY;
use crate::hint::{self, Placeholder};
use crate::outcome::{Advice, refused};
use crate::sql::ClusterView;
use crate::ui;

/// Why the data in `pgdata` is in doubt, if it comes from this node and has this standing.
fn describe(pgdata: &Path, node: NodeId, standing: Standing) -> Option<String> {
    if standing.allows_leader(Use::SupplyCopy) {
        return None;
    }
    Some(format!(
        "the data in \"{}\" comes from a node in doubt: {}",
        pgdata.display(),
        standing.describe(node)
    ))
}

fn describe_unknown(pgdata: &Path, record: &Unreadable) -> String {
    format!("it is unknown whether the data in \"{}\" comes from a node in doubt: {record}", pgdata.display())
}

/// A further node with such data would be trusted, and could outvote the intact node. The damage can be older than the comparison that has
/// found it, so the cluster is asked too.
pub fn refuse(pgdata: &Path, cluster: ClusterId, view: &ClusterView) -> Result<()> {
    let entries = fs::read_dir(pgdata)?.flatten();
    let removed = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(KEPT_DIRECTORY));
    for directory in removed.map(|entry| entry.path()).chain([pgdata.to_owned()]) {
        let objection = match incidents::RECORD.within(&directory).load() {
            Loaded::Present(stored) => stored.node_in(cluster).and_then(|node| {
                let present = view.node(node.0.cast_signed()).map(|node| node.standing).unwrap_or_default();
                describe(pgdata, node, stored.incidents.doubts.standing(node).max(present))
            }),
            Loaded::Absent => None,
            Loaded::Unreadable(record) => Some(describe_unknown(pgdata, &record)),
        };
        if let Some(why) = objection {
            return Err(refused(why.to_string()).hint(format!(
                "Copy a member into an empty directory: {}",
                hint::add_node(Placeholder::Dir)
            )));
        }
    }
    Ok(())
}

/// A copy that starts a new history may be all that is left, so it is not refused.
pub fn warn(pgdata: &Path) {
    let objection = match incidents::RECORD.within(pgdata).load() {
        Loaded::Present(stored) => {
            stored.owner.and_then(|(_, node)| describe(pgdata, node, stored.incidents.doubts.standing(node)))
        }
        Loaded::Absent => None,
        Loaded::Unreadable(record) => Some(describe_unknown(pgdata, &record)),
    };
    if let Some(why) = objection {
        ui::warn(
            &why,
            "Check that data with amcheck and with your own queries, or use a copy of another node.",
        );
    }
}

//! The record of doubts in a data directory, for readers without a controller. The controller's `incidents.rs` writes the file.

use std::fs;
use std::path::Path;

use biha_core::{ClusterId, Doubts, NodeId};
use biha_pgdata::paths;
use serde::Deserialize;

/// What a node knew about the members' data when it last wrote the file.
#[derive(Debug)]
pub struct StoredDoubts {
    /// The cluster of that node.
    pub cluster: ClusterId,
    /// The node that wrote the file. In a copy of a data directory, this is the source.
    pub node: NodeId,
    /// The record.
    pub doubts: Doubts,
}

#[derive(Deserialize)]
struct File {
    owner: (ClusterId, NodeId),
    shared: Shared,
}

#[derive(Deserialize)]
struct Shared {
    /// Version 0.5.0 stores none.
    #[serde(default)]
    doubts: Doubts,
}

impl StoredDoubts {
    /// `None` if the directory has no valid file.
    pub fn read(directory: &Path) -> Option<StoredDoubts> {
        let File { owner: (cluster, node), shared } =
            serde_json::from_slice(&fs::read(directory.join(paths::INCIDENTS)).ok()?).ok()?;
        Some(StoredDoubts { cluster, node, doubts: shared.doubts })
    }
}

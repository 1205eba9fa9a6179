//! The outcome of fetching [WAL that the cluster owes](super::owed_wal), on which the archive and the slots depend.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct DownloadResult {
    pub fetched: Vec<String>,
    /// The segments of which every member has said that it has no valid file.
    pub nowhere: BTreeSet<u64>,
    /// The other segments that were not fetched.
    pub postponed: BTreeSet<u64>,
    pub error: Option<String>,
    /// Lines for the log about the replaced data that has given up its space.
    pub removals: Vec<String>,
}

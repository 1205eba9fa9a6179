//! The arguments with which pg_basebackup copies a member, for a new node or for a re-clone.

use std::ffi::OsString;
use std::path::Path;

use biha_core::NodeId;

/// The arguments for a copy into `directory`. The WAL is streamed through the slot of `slot_owner`, or else through a temporary slot.
/// `switches` are further options without a value.
pub fn arguments(
    directory: &Path,
    conninfo: &str,
    switches: &[&str],
    slot_owner: Option<NodeId>,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["-D".into(), directory.into(), "-d".into(), conninfo.into()];
    arguments.extend(["-X", "stream", "-c", "fast", "--status-interval=1"].map(OsString::from));
    arguments.extend(switches.iter().map(OsString::from));
    if let Some(node) = slot_owner {
        arguments.extend(["-S".into(), node.server_name().into()]);
    }
    arguments
}

//! Whether this data directory is a referee's: a server that votes, and has none of the cluster's data. It may receive the
//! cluster's WAL, without replaying it.
//!
//! bihactl marks a referee's data directory by a file when it makes the node, and nothing changes that later. The
//! cluster's configuration has the mode, too, and the two must agree. Otherwise a data node whose number was given
//! to a referee would vote without comparing WAL, or a referee would try to copy the leader.

use std::fs;

use biha_core::{ClusterConfig, Diagnostic, Mode, NodeId, failure};
use once_cell::sync::OnceCell;

use crate::files::paths;
use crate::settings::guc;

/// Content of the file that marks a referee which receives WAL. It is empty for one that only votes.
pub const WITH_WAL: &str = "with WAL";

/// The mode for which this data directory was made.
fn mode() -> Mode {
    static FOUND: OnceCell<Mode> = OnceCell::new();
    *FOUND.get_or_init(|| match fs::read(paths::REFEREE) {
        Ok(text) if text.starts_with(WITH_WAL.as_bytes()) => Mode::RefereeWithWal,
        Ok(_) => Mode::Referee,
        Err(_) => Mode::Regular,
    })
}

/// Is this server a referee's, of either kind?
pub fn is_referee() -> bool {
    mode() != Mode::Regular
}

/// Is this server a referee's that receives WAL?
pub fn receives_wal() -> bool {
    mode() == Mode::RefereeWithWal
}

/// Fails if the configuration has another kind of node under this node's number.
pub fn check_mode(config: &ClusterConfig) -> Result<(), Diagnostic> {
    compare(mode(), guc::node_id(), config)
}

fn compare(made_for: Mode, own: NodeId, config: &ClusterConfig) -> Result<(), Diagnostic> {
    let kind = |mode| match mode {
        Mode::Regular => "a data node",
        Mode::Referee => "a referee",
        Mode::RefereeWithWal => "a referee with WAL",
    };
    match config.members.get(&own) {
        Some(member) if member.mode != made_for => Err(failure!(
            "this data directory was made for {}, but the cluster's node {own} is {}",
            kind(made_for),
            kind(member.mode)
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use biha_core::Member;

    use super::*;

    #[test]
    fn directory_and_configuration_must_agree() {
        let (own, other) = (NodeId(3), NodeId(4));
        let modes = [Mode::Regular, Mode::Referee, Mode::RefereeWithWal];
        for mode in modes {
            let member = Member::new("db3", 5432, 5433, mode);
            let config = ClusterConfig { members: [(own, member)].into(), ..ClusterConfig::default() };
            for made_for in modes {
                let compared = compare(made_for, own, &config);
                assert_eq!(compared.is_ok(), made_for == mode, "{compared:?}");
                assert!(compare(made_for, other, &config).is_ok(), "a node that was removed has no mode");
            }
        }
    }
}

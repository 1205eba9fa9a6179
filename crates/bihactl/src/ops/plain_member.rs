//! Finds a member that accepts writes as plain PostgreSQL, as the leader does after `bihactl off`.

use std::time::Duration;

use biha_core::NodeId;

use crate::sql::responsive::Dialer;
use crate::sql::{Client, ClusterView, Login, NodeView, read_view, version};

/// Timeout for querying each other member.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that another member reports.
pub enum Seen {
    /// Nothing, or it is a standby without biha.
    Silent,
    /// The server accepts writes without biha.
    Plain,
    /// It runs with biha, and knows this leader.
    Member(Option<NodeId>),
}

pub fn ask(client: &mut Client) -> Seen {
    match read_view(client) {
        Ok((view, _)) => Seen::Member(view.leader.map(|id| NodeId(id.unsigned_abs()))),
        Err(_) if version::has_old_library(client).unwrap_or(false) => Seen::Member(None),
        Err(_) => match client.query_one("SELECT pg_is_in_recovery()", &[]) {
            Ok(row) if !row.get::<_, bool>(0) => Seen::Plain,
            _ => Seen::Silent,
        },
    }
}

/// The member that accepts writes without biha, if there is one.
pub fn find<'a>(view: &'a ClusterView, login: &Login) -> Option<&'a NodeView> {
    let login = login.accepting_plain_member();
    view.nodes.iter().find(|node| {
        let client = Dialer::default().connect(&login.at(&node.host, node.port), QUERY_TIMEOUT);
        client.is_ok_and(|mut client| matches!(ask(&mut client), Seen::Plain))
    })
}

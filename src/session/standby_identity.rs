//! Only a member confirms commits. PostgreSQL recognizes a synchronous standby by its `application_name`, which any client can choose, and
//! which a plain copy of a member inherits. A member is the client that has the members' role, and streams through the slot of that name.
//!
//! Each WAL sender looks for its client in its own value of `synchronous_standby_names` (`SyncRepGetStandbyPriority` in syncrep.c).

use biha_core::{NodeId, failure};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::pg::intercept::stream_start;
use crate::pg::report::ToPostgres;
use crate::pg::settings;
use crate::pg::wal::slots;
use crate::settings::shadows;

/// To be called in each WAL sender, after authentication.
pub fn check(has_members_role: bool) {
    if has_members_role {
        stream_start::watch(require_own_slot);
    } else {
        shadows::ignore_standby_names();
        stream_start::watch(refuse_members_slot);
    }
}

/// A copy of a follower inherits the name of its slot, and would keep that follower from streaming.
fn refuse_members_slot() {
    if let Some(slot) = slots::held_name()
        && let Some(member) = NodeId::from_server_name(&slot)
    {
        failure!("replication slot \"{slot}\" is reserved for node {member}")
            .hint("A standby that is no member needs another primary_slot_name.")
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_RESERVED_NAME);
    }
}

fn require_own_slot() {
    if slots::held_name() != settings::get(c"application_name") {
        shadows::ignore_standby_names();
    }
}

//! Only a member confirms commits. PostgreSQL recognizes a synchronous standby by its `application_name`, which any client can choose, and
//! which a plain copy of a member inherits. A member is the client that has the members' role, and streams through the slot of that name.
//!
//! Each WAL sender looks for its client in its own value of `synchronous_standby_names` (`SyncRepGetStandbyPriority` in syncrep.c).

use crate::pg::intercept::stream_start;
use crate::pg::{settings, slots};
use crate::settings::shadows;

/// To be called in each WAL sender, after authentication.
pub fn check(has_members_role: bool) {
    if has_members_role {
        stream_start::watch(require_own_slot);
    } else {
        shadows::ignore_standby_names();
    }
}

fn require_own_slot() {
    if slots::held_name() != settings::get(c"application_name") {
        shadows::ignore_standby_names();
    }
}

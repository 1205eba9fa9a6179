//! `biha.conninfo()`: the connection string for an application.

use biha_core::{Member, Mode, conninfo_of_servers, quote_conninfo_value};
use pgrx::prelude::*;

use super::{published_status, require};
use crate::pg::text::Text;

/// How long a client waits for a host that does not answer before it tries the next one, in seconds. libpq takes less for
/// this.
const CONNECT_TIMEOUT: u32 = 2;
/// How long an open connection waits for a host that acknowledges nothing, in ms; by default TCP waits for a quarter of an hour. It
/// is no shorter, because Linux also ends a connection whose server does not read for so long, as during a COPY that waits
/// for a lock. libpq's keepalives are left out: drivers that do not know them pass them on to the server, which refuses them.
const USER_TIMEOUT: u32 = 8000;

#[pg_extern(stable, parallel_safe)]
fn conninfo(dbname: default!(Option<Text>, "NULL"), readers: default!(Option<bool>, false)) -> String {
    let dbname = dbname.as_deref();
    let readers = require("readers", readers);
    let members = published_status().config.members;
    // A member that joins is named already, because applications keep the string for long.
    let is_wanted = |member: &&Member| {
        member.mode == Mode::Regular && (readers || member.can_be_leader && member.can_vote)
    };
    let servers = conninfo_of_servers(members.values().filter(is_wanted));
    let session = if readers { "prefer-standby" } else { "read-write" };
    let dbname = dbname.map(|name| format!(" dbname={}", quote_conninfo_value(name))).unwrap_or_default();
    format!(
        "{servers}{dbname} target_session_attrs={session} connect_timeout={CONNECT_TIMEOUT} tcp_user_timeout={USER_TIMEOUT}"
    )
}

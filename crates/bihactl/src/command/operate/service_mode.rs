//! `bihactl service-mode`.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::ops::plain_member;
use crate::outcome::{Advice, refused};
use crate::parse::OnOff;
use crate::sql::{Client, Login, SqlError, describe, read_view, version};
use crate::terminal::render;
use crate::{report, ui};

/// Timeout for querying the leader, which the command does not depend on.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Suspend or resume automatic failover (maintenance mode, like Patroni's pause).
///
/// In service mode, no node takes over automatically if the leader fails, and no node is automatically rewound,
/// re-cloned or restarted. Explicit commands still work. A restarted leader remains the leader.
#[derive(Debug, Args)]
pub struct ServiceMode {
    /// Turn service mode on or off.
    #[arg(value_enum, value_name = "on|off", hide_possible_values = true)]
    pub state: OnOff,
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Has no effect.
    #[arg(long)]
    pub force: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Begins or ends service mode, through any member.
pub fn run(args: &ServiceMode) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut client = login.connect().map_err(|e| connect::explain(&args.connect, e))?;
    version::require_library(&mut client)?;
    let on = args.state == OnOff::On;
    if !on
        && let Ok((view, _)) = read_view(&mut client)
        && view.service_mode
        && !view.writable()
        && let Some(node) = plain_member::find(&view, &login)
    {
        return Err(refused(format!("node {} accepts writes without biha", node.id))
            .hint(render::way_back(node.id).to_string()));
    }
    // The call is made even if it should change nothing, because only its success confirms the setting.
    let call = if is_on(&mut client, &login) == Some(on) { Client::execute } else { Client::change };
    match call(&mut client, "SELECT biha.service_mode($1, $2)", &[&on, &args.force]) {
        Ok(_) => {}
        Err(SqlError::Interrupted) => {
            bail!("interrupted. To see whether the change was made: {}", bihactl("status"))
        }
        Err(e) => return Err(refused(describe(&e))),
    }
    let end = bihactl("service-mode off");
    ui::result(&match args.state {
        OnOff::On => {
            format!("service mode is on: if the leader fails, no other node takes over. To end it: {end}")
        }
        OnOff::Off => "service mode is off: the nodes elect a leader automatically again".to_owned(),
    });
    Ok(())
}

/// The present setting, if known. A follower learns of a change later, so the leader's answer is preferred.
fn is_on(client: &mut Client, login: &Login) -> Option<bool> {
    let (view, is_standby) = read_view(client).ok()?;
    let leaders_view = view.leader().filter(|leader| is_standby && leader.online).and_then(|leader| {
        let mut leader = login.at(&leader.host, leader.port).connect_within(LEADER_TIMEOUT).ok()?;
        leader.set_timeout(LEADER_TIMEOUT).ok()?;
        Some(read_view(&mut leader).ok()?.0)
    });
    Some(leaders_view.unwrap_or(view).service_mode)
}

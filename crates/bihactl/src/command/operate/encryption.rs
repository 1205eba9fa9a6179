//! `bihactl encryption`.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, bail};
use biha_core::Encryption as State;
use clap::Args;
use tokio_postgres::error::SqlState;

use crate::connect::{self, Connect};
use crate::outcome::{Advice, refused};
use crate::parse::OnOff;
use crate::sql::{Client, SqlError, describe, version};
use crate::{hint, report, ui};

/// The server waits for each member in turn, and limits each wait itself.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);

/// Encrypt replication and copies, or stop doing so.
///
/// Every node first offers TLS: with its own certificate if "ssl" is on, and otherwise with biha's. When an encrypted and
/// verified login to each node has succeeded, the nodes require such logins, and their streams reconnect. No server is
/// restarted. All nodes must be running.
#[derive(Debug, Args)]
pub struct Encryption {
    /// Turn encryption on or off.
    #[arg(value_enum, value_name = "on|off", hide_possible_values = true)]
    pub state: OnOff,
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Turns encryption on or off, through any member.
pub fn run(args: &Encryption) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut client = login.connect().map_err(|e| connect::explain(&args.connect, e))?;
    version::require_supported(&mut client)?;
    client.set_timeout(CHANGE_TIMEOUT)?;
    let before = state(&mut client)?;
    let (sender, warnings) = mpsc::channel();
    client.on_notice(move |notice| drop(sender.send(notice.clone())))?;
    if args.state == OnOff::Off && before != State::Off.name() {
        ui::note(
            "where a server's own \"ssl\" is off, clients that require TLS (sslmode=require) depend on this encryption",
        );
    }
    let called = client.execute("SELECT biha.set_encryption($1)", &[&(args.state == OnOff::On)]);
    // A call that has failed may have made its first step.
    let after = state(&mut client);
    if after.as_ref().ok() != Some(&before) {
        report::record_change();
    }
    match called {
        Ok(_) => {}
        Err(SqlError::Interrupted) => bail!("interrupted: repeat the command to complete the change"),
        Err(e) => return Err(refused(describe(&e))),
    }
    let after = after?;
    report::set("encryption", after.as_str());
    if let Some(kept) =
        warnings.try_iter().find(|warning| *warning.code() == SqlState::DEPENDENT_OBJECTS_STILL_EXIST)
    {
        ui::warn(kept.detail().unwrap_or_default(), &hint::with_route(kept.hint().unwrap_or_default()));
        ui::result(kept.message());
        return Ok(());
    }
    if after == State::Offer.name() {
        return Err(refused("encryption is no longer required, but the servers still offer it for a node that could not be queried").hint("Repeat \
             this when all nodes are running."));
    }
    ui::result(match args.state {
        OnOff::On => "encryption is on: replication and copies use TLS, and the nodes verify each other",
        OnOff::Off => "encryption is off",
    });
    Ok(())
}

fn state(client: &mut Client) -> Result<String> {
    Ok(client.query_one("SELECT coalesce(current_setting('biha.encryption', true), 'off')", &[])?.get(0))
}

//! `bihactl rotate`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_health::cluster::Rotation;
use biha_io::secrets::Secret;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use crate::connect::{self, Connect};
use crate::hint::{self, bihactl};
use crate::outcome::{Advice, refused};
use crate::sql::{Client, Login, SqlError, describe, find_leader, is_loss, read_rotation};
use crate::{interrupt, report, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two searches for the leader.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Progress is printed when it has not changed for this long.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// Replace the cluster's password, certificates or certificate authority, without downtime.
///
/// "ca" also replaces the certificates. "all" replaces the CA and then the password, which makes old magic strings and
/// the secrets in backups and on removed nodes useless.
///
/// The cluster finishes a rotation automatically, also after a failover. Repeat the command to wait for an unfinished one.
#[derive(Debug, Args)]
pub struct Rotate {
    /// What to replace.
    #[arg(value_parser = secret_parser())]
    pub secret: Secret,
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Replace the CA after a forced quorum. Make sure first that the lost nodes have rejoined or can never start again.
    #[arg(long)]
    pub force: bool,
    /// Seconds to wait while the rotation makes no progress.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60)]
    pub timeout: u64,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

fn secret_parser() -> impl TypedValueParser<Value = Secret> {
    PossibleValuesParser::new(Secret::KINDS.map(Secret::name))
        .try_map(|name| Secret::parse(&name).ok_or("unrecognized secret"))
}

/// Begins a rotation on the leader, and waits until it is finished.
pub fn run(args: &Rotate) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let (mut leader, view) = connect::leader(&args.connect, &login)?;
    let noun = args.secret.noun();
    match begin(&mut leader, args.secret, args.force)? {
        true => ui::say(&format!("rotating {noun}")),
        false => ui::say(&format!("the rotation of {noun} is in progress already")),
    }
    let members = view.nodes.iter().map(|node| (node.host.clone(), node.port));
    let login = Login { hosts: login.hosts.iter().cloned().chain(members).collect(), ..login };
    let unfinished = wait(leader, &login, Duration::from_secs(args.timeout))
        .with_context(|| format!("the rotation continues ({} shows its progress)", bihactl("status")))?;
    report::set("waiting_for", unfinished.as_ref().map_or(&[][..], |rotation| &rotation.waiting_for));
    if let Some(rotation) = unfinished {
        return Err(
            refused(format!("timed out: {rotation}")).hint(hint::with_route(&rotation.advice()).to_string())
        );
    }
    ui::result(&format!("the rotation of {noun} is finished"));
    if args.secret != Secret::Certificates {
        ui::note("new nodes need a new magic string: SELECT biha.get_magic_string()");
    }
    Ok(())
}

/// Returns false if this rotation is in progress already.
fn begin(leader: &mut Client, secret: Secret, force: bool) -> Result<bool> {
    match leader.query_one("SELECT biha.rotate($1, $2)", &[&secret.name(), &force]).map(|row| row.get(0)) {
        Ok(true) => {
            report::record_change();
            Ok(true)
        }
        Ok(false) => Ok(false),
        Err(e) if is_loss(&e) || matches!(e, SqlError::Interrupted) => {
            report::record_change();
            Err(e).context("the rotation may or may not have begun: repeat the command")
        }
        Err(e) => Err(refused(describe(&e))),
    }
}

/// Follows the rotation from leader to leader. Returns it if it has made no progress for `timeout`.
fn wait(leader: Client, login: &Login, timeout: Duration) -> Result<Option<Rotation>> {
    let mut client = Some(leader);
    let (mut last, mut since, mut is_printed) = (None, Instant::now(), false);
    loop {
        let read = client.as_mut().context("no leader could be reached").and_then(read_rotation);
        match read {
            Ok(None) => return Ok(None),
            Ok(rotation) if rotation != last => (last, since, is_printed) = (rotation, Instant::now(), false),
            Ok(_) => {}
            Err(error) if since.elapsed() >= timeout => return Err(error),
            Err(_) => {
                interrupt::pause(RECONNECT_INTERVAL)?;
                client = find_leader(login).ok().flatten().map(|(client, _)| client);
                continue;
            }
        }
        if since.elapsed() >= timeout {
            return Ok(last);
        }
        if let Some(rotation) = last.as_ref().filter(|_| !is_printed && since.elapsed() >= REPORT_DELAY) {
            ui::say(&rotation.to_string());
            is_printed = true;
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

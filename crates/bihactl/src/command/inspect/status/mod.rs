//! `bihactl status`.

mod output;
mod state;

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Error, Result, bail};
use clap::Args;

use self::state::State;
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::host::datadir;
use crate::host::datadir::DataDir;
use crate::ops::settle;
use crate::ops::setup::standby::progress::{self, DEFAULT_MAX_LAG};
use crate::outcome::{Advice, failed, refused};
use crate::sql::Login;
use crate::{directory_state, interrupt, ui};

/// How long a member may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Control sequence that clears the terminal.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Show the members of a cluster and its problems.
///
/// Exit status 1 if clients cannot write or that is unknown, or with --wait if the cluster has not settled in time.
#[derive(Debug, Args)]
pub struct Status {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Print JSON: one object, or one per line with --watch.
    #[arg(long)]
    pub json: bool,
    /// Repeat the output at this interval in seconds [default: 2].
    #[arg(short = 'w', long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2")]
    pub watch: Option<f64>,
    /// First wait until the cluster has settled, for at most this many seconds [default: 60].
    ///
    /// The cluster has settled when the leader accepts writes, all members have the same term and configuration, the
    /// followers stream from their intended sources and have replayed the WAL that was written before the wait, their slot
    /// copies are ready, and no verification of a repair is pending. A delayed follower need only have received that WAL.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "60", conflicts_with = "watch")]
    pub wait: Option<u32>,
}

/// Shows the state once, after the cluster has settled, or until interrupted.
pub fn run(args: &Status) -> Result<()> {
    if let Some(pgdata) = args.connect.pgdata.as_deref().filter(|_| args.connect.host.is_none())
        && DataDir::probe(pgdata).is_ok_and(|dir| dir.standby && !dir.biha && dir.running.is_some())
    {
        if args.watch.is_some() || args.wait.is_some() {
            return Err(refused("this server is a standby without biha, so --watch and --wait do not apply"));
        }
        return progress::check(pgdata, None, args.connect.username.as_deref(), DEFAULT_MAX_LAG, args.json);
    }
    let login = connect::login(&args.connect)?;
    let Some(seconds) = args.watch else {
        if args.connect.host.is_none() && args.connect.pgdata.as_deref().is_some_and(directory_state::is_off)
        {
            return Err(
                failed("biha is off on this server").hint(format!("To turn it on again: {}", bihactl("on")))
            );
        }
        if let Some(seconds) = args.wait {
            wait(args, &login, seconds)?;
        }
        let state = State::read(&args.connect, &login).map_err(|e| explain(args, e))?;
        ui::result(&text(args, &state));
        return output::conclude(&state);
    };
    if !(0.05..=86_400.0).contains(&seconds) {
        bail!("the interval of --watch must be between 0.05 and 86400 seconds");
    }
    watch(args, &login, Duration::from_secs_f64(seconds))
}

/// Waits until the cluster has settled. After the timeout this shows the state, and fails with the unmet conditions.
fn wait(args: &Status, login: &Login, seconds: u32) -> Result<()> {
    let timeout = Duration::from_secs(seconds.into());
    let unmet = settle::wait(login, timeout).map_err(|e| connect::explain(&args.connect, e))?;
    if unmet.is_empty() {
        return Ok(());
    }
    // If the server cannot be queried, that is among the unmet conditions.
    if let Ok(state) = State::read(&args.connect, login) {
        ui::result(&text(args, &state));
    }
    Err(refused(format!("the cluster has not settled within {seconds} s"))
        .detail(unmet.join("\n         ").to_string())
        .hint(format!("Wait longer with --wait=SECONDS, or find the cause: {}", bihactl("doctor"))))
}

/// Adds a hint to the error of a server that could not be queried.
fn explain(args: &Status, error: Error) -> Error {
    let pgdata = args.connect.pgdata.as_deref().filter(|_| args.connect.host.is_none());
    match pgdata.filter(|pgdata| matches!(datadir::running(pgdata), Ok(None))) {
        Some(_) => failed(format!("{error:#}")).hint(format!(
            "The server is not running. To check its configuration and the other nodes: {}",
            bihactl("doctor")
        )),
        None => connect::explain(&args.connect, error),
    }
}

fn text(args: &Status, state: &State) -> String {
    if args.json { output::json(state).to_string() } else { output::text(state) }
}

/// Shows the state again and again. After an error it connects again, maybe to the next host, because failures are
/// what an operator wants to watch.
fn watch(args: &Status, login: &Login, interval: Duration) -> Result<()> {
    let clear = if std::io::stdout().is_terminal() && !args.json { CLEAR } else { "" };
    while !interrupt::requested() {
        match State::read(&args.connect, login) {
            Ok(state) => ui::result(&format!("{clear}{}", text(args, &state))),
            Err(_) if interrupt::requested() => break,
            Err(e) => ui::warn(&format!("{e:#}"), ""),
        }
        if interrupt::pause(interval).is_err() {
            break;
        }
    }
    Ok(())
}

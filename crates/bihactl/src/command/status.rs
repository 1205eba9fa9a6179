//! `bihactl status`.

mod settle;

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Error, Result, bail};

use super::{connect, off};
use crate::cli::Status;
use crate::interrupt;
use crate::outcome::refused;
use crate::render;
use crate::sql::{Client, ClusterView, Login, ask_members, read_cluster};
use crate::ui;

/// How long a member may take to answer.
const LIMIT: Duration = Duration::from_secs(10);
/// Control sequence that clears the terminal.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Shows the state once, after the cluster has settled, or until interrupted.
pub fn run(args: &Status) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let Some(seconds) = args.watch else {
        if args.connect.host.is_none() && args.connect.pgdata.as_deref().is_some_and(off::is_off) {
            bail!(
                "biha is off on this server\nHINT:  The way back: bihactl on{}",
                connect::typed(&args.connect)
            );
        }
        if let Some(seconds) = args.wait {
            wait(args, &login, seconds)?;
        }
        let view = read(args, &login, None).map_err(|e| connect::explain(&args.connect, e))?.1;
        ui::result(&text(&view, args.json));
        return if view.writable() { Ok(()) } else { Err(nobody_leads(&view, &login)) };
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
    if let Ok((_, view)) = read(args, login, None) {
        ui::result(&text(&view, args.json));
    }
    Err(refused(format!(
        "the cluster has not settled within {seconds} s\nDETAIL:  {}\nHINT:  Wait longer with --wait=SECONDS, or find the cause: \
         bihactl doctor{}",
        unmet.join("\n         "),
        connect::typed(&args.connect)
    )))
}

fn nobody_leads(view: &ClusterView, login: &Login) -> Error {
    let text = "the cluster has no leader that takes writes";
    match off::plain_member(view, login) {
        None => refused(text),
        Some(node) => refused(format!(
            "{text}. Node {} takes them without biha\nHINT:  The way back, on its machine: bihactl on. Choose no other leader before \
             that: what node {} writes would be lost.",
            node.id, node.id
        )),
    }
}

/// Reads the state of the cluster through `client`, or through a new connection. The other members are asked
/// themselves only if all of them know the login.
fn read(args: &Status, login: &Login, client: Option<Client>) -> Result<(Client, ClusterView)> {
    let mut client = match client {
        Some(client) => client,
        None => {
            let mut client = login.connect()?;
            client.set_limit(LIMIT)?;
            client
        }
    };
    let mut view = read_cluster(&mut client, login)?;
    if args.connect.pgdata.is_some() {
        ask_members(&mut view, login);
    }
    Ok((client, view))
}

fn text(view: &ClusterView, json: bool) -> String {
    if json { render::json(view).to_string() } else { render::table(view) }
}

/// Shows the state again and again. After an error it connects again, maybe to the next host, because failures are
/// what an operator wants to watch.
fn watch(args: &Status, login: &Login, interval: Duration) -> Result<()> {
    let clear = if std::io::stdout().is_terminal() && !args.json { CLEAR } else { "" };
    let mut client = None;
    while !interrupt::requested() {
        match read(args, login, client.take()) {
            Ok((connected, view)) => {
                ui::result(&format!("{clear}{}", text(&view, args.json)));
                client = Some(connected);
            }
            Err(_) if interrupt::requested() => break,
            Err(e) => ui::warn(&format!("{e:#}"), ""),
        }
        if interrupt::pause(interval).is_err() {
            break;
        }
    }
    Ok(())
}

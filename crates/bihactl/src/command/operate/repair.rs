//! `bihactl repair`: repairs corrupt pages on any node from another node.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use biha_core::protocol_texts::NOT_DAMAGED;
use biha_core::{Diagnostic, failure};
use clap::Args;
use tokio_postgres::error::SqlState;

use crate::connect::{self, Connect};
use crate::outcome::refused;
use crate::sql::{Client, Login, NodeView, SqlError, describe};
use crate::terminal::prompt;
use crate::{interrupt, report, ui};

/// How long a node may take to read all of its files: nearly the longest time that PostgreSQL knows.
const SCAN_TIMEOUT: Duration = Duration::from_secs(24 * 86400);
/// The leader waits up to 30 s for what the others have.
const PAGE_REPAIR_TIMEOUT: Duration = Duration::from_secs(130);

/// Repair corrupt pages on any node from a node that has an intact copy.
///
/// Lists the pages that any node has failed to read since its server started, asks for confirmation, and has the leader
/// repair them. The leader writes each page to the WAL as a full-page image, so every node receives it. Clients are not
/// interrupted.
///
/// Exit status 1 if a page was not repaired or a node could not be queried.
#[derive(Debug, Args)]
pub struct Repair {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Search all database files on all nodes for corrupt pages. This takes as long as a backup.
    #[arg(long)]
    pub scan: bool,
    /// List the corrupt pages, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// A page, as PostgreSQL's messages name it: the relation's file, and the number of the block.
type Page = (String, i64);

/// Searches for corrupt pages on all nodes, and has the leader repair them.
pub fn run(args: &Repair) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let (mut leader, view) = connect::leader(&args.connect, &login)?;
    ui::say(match args.scan {
        true => "reading all files of the databases on every node",
        false => {
            "asking every node for the pages that it could not read since its start; --scan reads all files"
        }
    });
    let members: Vec<&NodeView> = view.nodes.iter().filter(|node| !node.is_referee()).collect();
    let (damaged, silent) = ask_all(&login, &members, args.scan);
    interrupt::check()?;
    for (id, why) in &silent {
        ui::warn(&format!("node {id} was not queried: {why}"), "");
    }
    for (page, nodes) in &damaged {
        for (id, damage) in nodes {
            ui::result(&format!("node {id}: {}: {damage}", name(page)));
        }
    }
    let incomplete = || match silent.len() {
        0 => Ok(()),
        _ => Err(refused("not all nodes were queried")),
    };
    if damaged.is_empty() {
        ui::say("no corrupt page was found");
        return incomplete();
    }
    if args.dry_run {
        return Err(refused(format!("{} corrupt", pages(damaged.len()))));
    }
    if !args.yes {
        prompt::confirm("nothing was changed")?;
    }
    let left = repair(&mut leader, damaged.keys().collect())?;
    match left {
        0 => incomplete(),
        _ => Err(refused(format!("{} could not be repaired", pages(left)))),
    }
}

fn name((path, block): &Page) -> String {
    format!("block {block} of {path}")
}

fn pages(count: usize) -> String {
    if count == 1 { "1 page".to_owned() } else { format!("{count} pages") }
}

/// What is wrong with each page, by node, and why nodes could not be asked.
type Found = (BTreeMap<Page, BTreeMap<i32, String>>, Vec<(i32, String)>);

/// Asks all nodes at the same time.
fn ask_all(login: &Login, members: &[&NodeView], scan: bool) -> Found {
    let answers = thread::scope(|scope| {
        let asked: Vec<_> =
            members.iter().map(|node| (node.id, scope.spawn(move || ask(login, node, scan)))).collect();
        let joined = |thread: thread::ScopedJoinHandle<'_, Result<_, Diagnostic>>| {
            thread.join().unwrap_or_else(|_| Err("it could not be queried".into()))
        };
        asked.into_iter().map(|(id, thread)| (id, joined(thread))).collect::<Vec<_>>()
    });
    let mut damaged: BTreeMap<Page, BTreeMap<i32, String>> = BTreeMap::new();
    let mut silent = Vec::new();
    for (id, answer) in answers {
        match answer {
            Err(why) => silent.push((id, why.to_string())),
            Ok(found) => {
                for (page, damage) in found {
                    damaged.entry(page).or_default().insert(id, damage);
                }
            }
        }
    }
    (damaged, silent)
}

fn ask(login: &Login, node: &NodeView, scan: bool) -> Result<Vec<(Page, String)>, Diagnostic> {
    const FIND: &str = "SELECT path, block, damage FROM biha.damaged_blocks($1)";
    if !node.online {
        return Err("it is not online".into());
    }
    let mut client = login.at(&node.host, node.port).connect().map_err(|e| failure!("{e:#}"))?;
    if scan {
        client.set_timeout(SCAN_TIMEOUT).map_err(|e| describe(&e))?;
        client.show_progress_of(node.id).map_err(|e| describe(&e))?;
    }
    let rows = client.query(FIND, &[&scan]).map_err(|e| describe(&e))?;
    Ok(rows.iter().map(|row| ((row.get(0), row.get(1)), row.get(2))).collect())
}

/// Repairs the pages, and returns how many were not repaired.
fn repair(leader: &mut Client, mut pending: Vec<&Page>) -> Result<usize> {
    leader.set_timeout(PAGE_REPAIR_TIMEOUT)?;
    let mut left = 0;
    while !pending.is_empty() {
        let mut failed = Vec::new();
        for page in &pending {
            if let Err(error) = repair_page(leader, page) {
                interrupt::check()?;
                failed.push((*page, error));
            }
        }
        let has_progressed = failed.len() < pending.len();
        pending.clear();
        for (page, error) in failed {
            // The leader's worker fails while a catalog that it reads is corrupt, and that catalog may be repaired by now.
            if has_progressed && error.code() == Some(&SqlState::INTERNAL_ERROR) {
                pending.push(page);
            } else {
                left += 1;
                ui::warn(&format!("{} was not repaired: {}", name(page), describe(&error)), "");
            }
        }
    }
    Ok(left)
}

fn repair_page(leader: &mut Client, page: &Page) -> Result<(), SqlError> {
    const REPAIR: &str = "SELECT node_id, source_id FROM biha.repair_block($1, $2)";
    match leader.query(REPAIR, &[&page.0, &page.1]) {
        Ok(rows) => {
            report::record_change();
            let nodes: BTreeSet<i32> = rows.iter().map(|row| row.get(0)).collect();
            let nodes: Vec<String> = nodes.iter().map(i32::to_string).collect();
            let source = rows.first().and_then(|row| row.get::<_, Option<i32>>(1));
            let source = source.map_or_else(
                || "it is empty now, and VACUUM rebuilds it".to_owned(),
                |id| format!("all nodes have the page of node {id} now"),
            );
            ui::result(&format!("{} was repaired on node {}: {source}", name(page), nodes.join(", ")));
        }
        Err(error) if is_sound_by_now(&error) => ui::result(&format!("{} is no longer corrupt", name(page))),
        Err(error) => {
            if error.code().is_none() {
                // Without an answer, the leader may have repaired the page.
                report::record_change();
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Whether all nodes report that the page was repaired or rewritten since it was found.
fn is_sound_by_now(error: &SqlError) -> bool {
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE
            && error.message().ends_with(NOT_DAMAGED)
            && error.detail().is_none()
    })
}

//! `bihactl remove`: a member from its cluster, or biha from a server.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use biha_health::incidents;
use biha_io::record::Loaded;
use biha_io::replaced;
use biha_pgdata::Procedure;
use clap::Args;

use crate::checks::{self, Findings, configuration};
use crate::conf::remove_include;
use crate::connect::{self, Connect, NO_DEFAULT};
use crate::directory_state::{DirectoryState, stopped_by_upgrade};
use crate::hint::bihactl;
use crate::host::datadir::{Content, Control, DataDir, control};
use crate::local_server::{LocalServer, debian};
use crate::node_files::NodeFiles;
use crate::ops::plain_server::{self, STANDBY_NAMES, Tls};
use crate::ops::setup::removal::{KEPT_DIRECTORY, Leaving};
use crate::outcome::{Advice, refused};
use crate::sql::{ClusterView, describe, read_cluster, require_leader};
use crate::undo::Undo;
use crate::{files, interrupt, report, steps, ui};

/// Remove a member from the cluster, or remove biha from a server.
///
/// With --id, the member is removed from the cluster and its slots are dropped. Its server keeps running until you stop
/// it.
///
/// With -D and without --id, biha is removed from the configuration of that stopped server. biha's files are saved, and
/// the server starts as plain PostgreSQL.
#[derive(Debug, Args)]
// Without --id this command changes the server of the data directory, so that one must be named.
#[command(mut_arg("pgdata", |arg| arg.default_value(NO_DEFAULT)))]
pub struct Remove {
    /// How to reach the cluster, or the data directory to take biha out of.
    #[command(flatten)]
    pub connect: Connect,
    /// ID of the member to remove.
    #[arg(short = 'I', long = "id", alias = "biha-node-id", value_name = "N", value_parser = crate::parse::node_id)]
    pub id: Option<u32>,
    /// Remove biha from the server although it is still a member.
    #[arg(long, conflicts_with = "id")]
    pub force: bool,
    /// Path of postgresql.conf, if it is outside the data directory.
    #[arg(long, value_name = "FILE", conflicts_with = "id")]
    pub config_file: Option<PathBuf>,
    /// Directory of PostgreSQL's programs.
    #[arg(long, value_name = "DIR", conflicts_with = "id")]
    pub bindir: Option<PathBuf>,
    /// Show the planned steps, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// Removes a member from its cluster, or biha from a stopped server.
pub fn run(args: &Remove) -> Result<()> {
    match (args.id, &args.connect.pgdata) {
        (Some(id), _) => member(args, id),
        (None, Some(pgdata)) => leave(args, pgdata),
        (None, None) => bail!("specify a member with --id, or remove biha from a stopped server with -D"),
    }
}

fn member(args: &Remove, id: u32) -> Result<()> {
    let login = connect::login(&with_usual_member(&args.connect))?;
    let (mut client, view) = require_leader(&login)?;
    let id = i32::try_from(id)?;
    let mut remove =
        || client.change("SELECT biha.remove_node($1)", &[&id]).map(drop).map_err(|e| refused(describe(&e)));
    if view.evicted.contains(&id) {
        ui::say(&format!("forgetting node {id}, which was evicted: no WAL is kept for it any more"));
        return if args.dry_run { Ok(()) } else { remove() };
    }
    let Some(node) = check_member(&view, id)? else {
        ui::say(&format!("node {id} is not a member of the cluster"));
        return Ok(());
    };
    ui::say(&format!("removing node {id} ({}:{}) from the cluster", node.host, node.port));
    if args.dry_run {
        return Ok(());
    }
    remove()?;
    ui::say(&format!("node {id} is no longer a member"));
    ui::say(&match node.is_referee() {
        true => "on its machine: stop the server and delete its data directory, which has nothing to keep"
            .to_owned(),
        false => format!(
            "on its machine: stop the server, then \"{}\" makes it a plain PostgreSQL server",
            bihactl("remove").elsewhere()
        ),
    });
    // The removed node no longer leads to the cluster.
    let is_local =
        args.connect.pgdata.as_deref().and_then(NodeFiles::read).is_some_and(|own| own.id == node.node_id());
    let (place, rotate) = match is_local {
        true => (", on a member's host", bihactl("rotate all").elsewhere()),
        false => ("", bihactl("rotate all")),
    };
    ui::note(&format!(
        "node {id} still has the cluster's secrets: the password and the key of the certificate authority. To make them \
         useless{place}: {rotate}"
    ));
    Ok(())
}

/// The options with the default that "-D" has for the other commands.
fn with_usual_member(given: &Connect) -> Connect {
    let Connect { host, port, username, dbname, pgdata } = given;
    let told = [host, port, username].into_iter().any(Option::is_some) || dbname.expose() != "biha_db";
    let usual = debian::member_here().filter(|_| !told).map(PathBuf::from);
    Connect {
        host: host.clone(),
        port: port.clone(),
        username: username.clone(),
        dbname: dbname.clone(),
        pgdata: pgdata.clone().or(usual),
    }
}

/// The member, if it is one and may be removed.
fn check_member(view: &ClusterView, id: i32) -> Result<Option<&crate::sql::NodeView>> {
    if view.leader == Some(id) {
        return Err(refused(format!("node {id} is the leader"))
            .hint(format!("Switch over first: {}", bihactl("switchover")))
            .hint(format!(
                "To remove biha from the last node, \
             stop it and run on its host: {}",
                bihactl("remove").elsewhere()
            )));
    }
    let node = view.node(id);
    if node.is_some_and(|node| node.online && !node.is_referee()) {
        ui::warn(&format!("node {id} is running"), "It remains a standby without a leader: stop it.");
    }
    Ok(node)
}

fn leave(args: &Remove, pgdata: &Path) -> Result<()> {
    for state in DirectoryState::of(pgdata) {
        match state {
            DirectoryState::StoppedByUpgrade => return Err(stopped_by_upgrade()),
            DirectoryState::UnfinishedRestore(_)
            | DirectoryState::UpgradeInProgress
            | DirectoryState::Off { .. } => {}
        }
    }
    let mut findings = Findings::default();
    checks::user(&mut findings, pgdata);
    findings.report()?;
    let dir = DataDir::probe(pgdata)?;
    if !matches!(dir.content, Content::Cluster(_)) {
        bail!("\"{}\" is not a PostgreSQL data directory", dir.path.display());
    }
    let server = LocalServer::probe(&dir, args.config_file.as_deref(), args.bindir.as_deref())?;
    let Some(config_text) = files::read(&server.config_file)? else {
        bail!(
            "\"{}\" does not exist: specify the location of postgresql.conf with --config-file",
            server.config_file.display()
        );
    };
    if !dir.biha && remove_include(&config_text) == config_text {
        ui::say(&format!("biha is not in \"{}\"", dir.path.display()));
        return Ok(());
    }
    if dir.running.is_some() {
        return Err(
            refused("the server is running").hint(format!("Stop it first: {}", server.stop_command()))
        );
    }
    if !dir.own {
        return Err(refused(format!("\"{}\" does not belong to you", dir.path.display())));
    }
    if !args.force {
        still_member(&dir)?;
    }
    let hba_file = dir.file(steps::next_settings(&server)?.get("hba_file"));
    configuration::can_be_edited(&mut findings, &[&server.config_file, &hba_file]);
    findings.report()?;
    let writable = led_alone(&dir, &control(&server.tools, &dir.path)?);
    take_out(args, &Leaving { dir, server, hba_file, writable })
}

/// Refuses to continue while the cluster still has this node as a member. The others would keep counting it, and
/// keeping WAL for it.
fn still_member(dir: &DataDir) -> Result<()> {
    if !dir.biha {
        return Ok(());
    }
    let Some(node_files) = NodeFiles::read(&dir.path) else {
        return Err(refused("the files in pg_biha do not show to which cluster this node belongs").hint(
            "If it was \
             removed from its cluster, or this is a copy of it, use --force.",
        ));
    };
    let Some(login) = node_files.others() else { return Ok(()) };
    let id = node_files.id;
    let number = i32::try_from(id.0)?;
    let view = login.connect().and_then(|mut client| read_cluster(&mut client, &login));
    interrupt::check()?;
    let remove = bihactl("remove --id").arg(id);
    match view {
        Ok(view) if view.node(number).is_some() => {
            let remove = match view.nodes.iter().find(|other| other.id != number && other.online) {
                Some(other) => remove.at(&other.host, other.port),
                None => remove.elsewhere(),
            };
            Err(refused("this node is still a member of its cluster")
                .hint(format!("Remove it first, through another member: {remove}")))
        }
        Ok(_) => Ok(()),
        // The node had learned of its removal before it was stopped.
        Err(_) if !node_files.config.members.contains_key(&id) => Ok(()),
        Err(error) => Err(refused(format!(
            "no other member can be asked whether this node is still a member: {error:#}"
        ))
        .hint(format!(
            "While \
             the others run, remove it there: {}. If they are stopped or \
             permanently lost, or this is a copy of the node, use --force.",
            remove.elsewhere()
        ))),
    }
}

/// Did this node lead when its server ended, with no other member left that could lead? Then its data is the
/// cluster's, and it may start as a primary.
fn led_alone(dir: &DataDir, control: &Control) -> bool {
    let alone = NodeFiles::read(&dir.path).is_some_and(|node_files| node_files.others().is_none());
    alone && control.state.was_primary()
}

fn take_out(args: &Remove, leaving: &Leaving) -> Result<()> {
    let Leaving { dir, server, hba_file, writable } = leaving;
    let aside = files::free_name(&dir.file(KEPT_DIRECTORY));
    ui::say(&format!("removing biha from \"{}\"", server.config_file.display()));
    ui::say(&format!("removing biha from \"{}\"", hba_file.display()));
    ui::say(&format!("keeping its files in \"{}\"", aside.display()));
    let tls = Tls::decide(server);
    tls.announce(server);
    if server
        .sources()
        .iter()
        .rfind(|line| line.name == "biha.http_listen")
        .is_some_and(|line| !line.value.is_empty())
    {
        ui::warn(
            "this server will no longer answer health checks, so a load balancer will route no clients to it",
            "Remove the load balancer's HTTP check, or let the clients connect directly.",
        );
    }
    if args.dry_run {
        return Ok(());
    }
    let is_free_of_doubt = matches!(incidents::RECORD.within(&dir.path).load(), Loaded::Present(stored) if !stored.incidents.doubts.has_node_in_doubt());
    let mut undo = Undo::default();
    tls.issue_certificate(&dir.path, &mut undo)?;
    leaving.edit(Procedure::Removal, &aside, &mut undo)?;
    for (name, value) in tls.settings().into_iter().chain([(STANDBY_NAMES, "")]) {
        plain_server::impose(server, name, value, &mut undo)?;
    }
    let mut obstacles = plain_server::obstacles(server, |name| server.setting(name))?;
    obstacles.extend(steps::start_errors(server).map(|errors| format!("a trial start has failed: {errors}")));
    let signal = dir.file("standby.signal");
    if *writable && dir.standby {
        fs::remove_file(&signal).with_context(|| format!("could not remove \"{}\"", signal.display()))?;
        undo.push("make \"standby.signal\" again", move || files::replace(&signal, b"", 0o600));
    }
    files::sync_directory(&dir.path)?;
    interrupt::check()?;
    undo.disarm();
    report::record_change();
    remove_replaced_data(&aside, is_free_of_doubt);
    plain_server::release_unlogged_tables(server)?;
    tell(dir, *writable || !dir.standby, obstacles)
}

/// Without biha, the data that repairs have replaced would never expire. During a doubt it may be the only intact copy.
fn remove_replaced_data(aside: &Path, is_free_of_doubt: bool) {
    for set in replaced::Set::all(aside).unwrap_or_default() {
        let name = set.path.display();
        let hint =
            "Delete it when you no longer need it, together with the directories to which its links lead.";
        if !is_free_of_doubt {
            ui::warn(
                &format!("keeping the replaced data in \"{name}\", because a node may be in doubt"),
                hint,
            );
            continue;
        }
        ui::say(&format!("removing the replaced data in \"{name}\""));
        let removed = replaced::parts(&set.path)
            .and_then(|parts| parts.iter().try_for_each(|part| replaced::remove_part(part)));
        if let Err(error) = removed {
            ui::warn(&format!("could not remove \"{name}\": {error}"), hint);
        }
    }
}

/// Fails if applications could not use the server.
fn tell(dir: &DataDir, writable: bool, obstacles: Vec<String>) -> Result<()> {
    if !writable {
        ui::say(&format!(
            "the server starts as a standby without a primary: set primary_conninfo, or remove \"{}\" \
             to make it a standalone server",
            dir.file("standby.signal").display()
        ));
    } else if obstacles.is_empty() {
        ui::say("the server starts as plain PostgreSQL, and accepts writes immediately");
    }
    report::set("obstacles", obstacles.clone());
    ui::say(
        "database biha_db and the roles of biha remain. When no member needs them any more, as superuser: DROP DATABASE biha_db; \
         DROP OWNED BY \"BIHA_REPLICATION_ROLE\", \"BIHA_CLUSTER_MANAGEMENT_ROLE\", biha_monitoring, biha_callbacks_user, \
         biha_replication_user; and DROP ROLE with the same names",
    );
    match obstacles.is_empty() {
        true => Ok(()),
        false => Err(refused(format!("biha is removed, BUT {}", obstacles.join("; ")))
            .hint("Correct the configuration before you start the server.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    #[test]
    fn the_leader_is_not_removed() {
        let nodes = vec![node(1, "LEADER_RW"), node(2, "FOLLOWER")];
        let view = ClusterView { leader: Some(1), nodes, ..ClusterView::default() };
        assert!(check_member(&view, 1).is_err());
        assert_eq!(check_member(&view, 2).expect("checked").map(|node| node.id), Some(2));
        assert!(check_member(&view, 3).expect("checked").is_none());
    }
}

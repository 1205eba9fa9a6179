//! `bihactl follow --demote`: a member becomes a plain standby, so that another site can take over without a loss.
//!
//! Merely stopping the leader is not enough, because its next start would make it a second primary. The order of the steps matters for the
//! same reason: the other site can prove the demotion only after this server has lost biha and has standby.signal.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_core::{Lsn, Mode};
use biha_pgdata::{Procedure, paths};

use super::Follow;
use crate::connect::{self, own_server};
use crate::directory_state::DirectoryState;
use crate::hint::bihactl;
use crate::host::datadir::{DataDir, State, control as read_control};
use crate::local_server::temporary::{PrivateServer, Purpose};
use crate::local_server::{LocalServer, control};
use crate::node_files::NodeFiles;
use crate::ops::plain_member::QUERY_TIMEOUT;
use crate::ops::plain_server::{self, Tls};
use crate::ops::setup::restore::{set_signal, write_settings};
use crate::ops::setup::standby;
use crate::ops::setup::standby::last_config::LastConfig;
use crate::ops::setup::standby::proof::{LAST_RECORD, demotion_mark};
use crate::ops::setup::standby::source::Source;
use crate::ops::setup::{removal, shared};
use crate::outcome::{Advice, failed, refused};
use crate::pause_point::{pause_point, pause_point_without_biha};
use crate::sql::archiver::unarchived_after_failure;
use crate::sql::{describe, read_view};
use crate::terminal::prompt;
use crate::undo::Undo;
use crate::{files, interrupt, report, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn run(args: &Follow, source: Option<&Source>) -> Result<()> {
    let dir = DataDir::probe(&args.pgdata)?;
    let server = LocalServer::probe(&dir, None, args.bindir.as_deref())?;
    let dir = shared::without_private_server(dir, &server)?;
    if !DirectoryState::of(&dir.path).is_empty() {
        return Err(refused("biha is off on this node, or a restore or an upgrade is unfinished")
            .hint("Finish that first."));
    }
    if dir.biha {
        leave_cluster(args, source, &dir, &server)?;
    } else if removal::kept_files(&dir).is_none() || !dir.standby {
        return Err(refused(format!("\"{}\" is not a biha node", dir.path.display())));
    } else if dir.running.is_some() {
        ui::say("this server is demoted already, and is restarted with the given source");
        control::stop(&server, "fast")?;
    }
    pause_point_without_biha(&dir.path, "demotion_removed");
    plain_server::release_unlogged_tables(&server)?;
    standby::configure(&dir, &server, &args.upstream(source))?;
    let archived = archive_last_wal(args, &dir, &server);
    args.start(&server)?;
    archived?;
    ui::result("this server is a standby, and its former cluster accepts no writes");
    Ok(())
}

/// Stops the member, and removes biha from it.
fn leave_cluster(args: &Follow, source: Option<&Source>, dir: &DataDir, server: &LocalServer) -> Result<()> {
    let own = NodeFiles::read(&dir.path).and_then(|mut files| files.config.members.remove(&files.id));
    if own.is_some_and(|member| member.mode != Mode::Regular) {
        return Err(refused("this node is a referee, which has none of the data")
            .hint("Stop it when the leader is demoted."));
    }
    let has_archive = args.restore_command.is_some()
        || server.sources().iter().any(|line| line.name == "restore_command" && !line.value.is_empty());
    if source.is_none() && !has_archive {
        return Err(
            refused("the standby would have no source").hint("Add --source, --restore-command, or both.")
        );
    }
    if let Some((source, slot)) = source.zip(args.slot.as_ref()) {
        standby::create_slot(&mut source.connect()?, slot)?;
    }
    removal::include_again(dir, server)?;
    standby::read_settings_before_pause(server)?;
    let tls = Tls::decide(server);
    if dir.running.is_some() {
        prevent_elections(args, dir)?;
        ui::say("stopping the server");
        control::stop(server, "fast")?;
        pause_point(&dir.path, "demotion_stopped");
    } else {
        check_stopped_member(dir)?;
    }
    if read_control(&server.tools, &dir.path)?.state == State::Primary {
        return Err(failed("the server was not shut down cleanly").hint("Start it, and repeat the command."));
    }

    report::record_change();
    set_signal(dir, "standby.signal")?;
    let mut undo = Undo::default();
    tls.announce(server);
    tls.issue_certificate(&dir.path, &mut undo)?;
    undo.disarm();
    write_settings(
        dir,
        &Vec::from_iter(tls.settings().into_iter().map(|(name, value)| (name, value.to_owned()))),
    )?;
    removal::keeping_files(Procedure::Removal, dir, server, dir.file(&server.setting("hba_file")?)).map(drop)
}

/// An interrupted demotion leaves a stopped member in service mode. An operator may have chosen another leader since.
fn check_stopped_member(dir: &DataDir) -> Result<()> {
    let Some(files) = NodeFiles::read(&dir.path).filter(|files| files.config.settings.service_mode) else {
        return Err(refused("the server is not running").hint("Start it, and repeat the command."));
    };
    let Some(others) = files.others() else { return Ok(()) };
    for (host, port) in &others.hosts {
        let view = others
            .at(host, *port)
            .connect_within(QUERY_TIMEOUT)
            .and_then(|mut client| read_view(&mut client));
        if view.is_ok_and(|(view, _)| view.leader().is_some_and(|leader| leader.online)) {
            return Err(refused("this server is not running, and another node leads")
                .hint("Run the command on the leader first."));
        }
    }
    interrupt::check()
}

/// In service mode no follower replaces the leader. Without `can_be_leader`, not even an operator who has not heard of the move can choose one.
fn prevent_elections(args: &Follow, dir: &DataDir) -> Result<()> {
    let mut client = connect::login(&own_server(&dir.path))?.connect()?;
    let (view, is_follower) = read_view(&mut client)?;
    if is_follower {
        if view.service_mode && !view.leader().is_some_and(|leader| leader.online) {
            return Ok(());
        }
        return Err(refused("this node is a follower, and the leader is not demoted")
            .hint("Run the command on the leader first."));
    }
    if let Some(absent) = view.nodes.iter().find(|node| !node.online) {
        return Err(refused(format!(
            "node {} does not answer, and could be elected when it returns",
            absent.id
        ))
        .hint(format!("Start it, or remove it: {}", bihactl("remove --id").arg(absent.id))));
    }
    if let Some(file) = unarchived_after_failure(&mut client)? {
        return Err(refused(format!(
            "archiving fails with {file}, so the last WAL would not reach the other site"
        ))
        .hint("The server's log has the reason. Correct the cause, and repeat the command."));
    }
    ui::say(
        "this ends all writes to the cluster, and empties its unlogged tables. Only a promotion makes a site writable again",
    );
    if !args.yes {
        prompt::confirm("nothing was changed")?;
    }
    let config = NodeFiles::read(&dir.path).context("could not read the cluster's configuration")?.config;
    LastConfig::store(&mut client, config)?;
    let others = view
        .nodes
        .iter()
        .filter(|node| node.can_be_leader && Some(node.id) != view.leader().map(|own| own.id));
    let calls = others.map(|node| format!("set_can_be_leader({}, false)", node.id));
    for call in ["service_mode(true, true)".to_owned()].into_iter().chain(calls) {
        client.change(&format!("SELECT biha.{call}"), &[]).map_err(|error| refused(describe(&error)))?;
    }
    Ok(())
}

/// PostgreSQL begins a new WAL file for its shutdown checkpoint, and never archives that file. A standby of the archive would therefore not
/// learn of the demotion, and this server could not follow that standby's timeline afterwards.
fn archive_last_wal(args: &Follow, dir: &DataDir, server: &LocalServer) -> Result<()> {
    let has_led = removal::kept_files(dir).is_some_and(|kept| kept.join(paths::HAS_LED).exists());
    if !has_led || standby::sources_archive_mode(server)? == "off" {
        return Ok(());
    }
    let (control, wal) = (server.control_data()?, dir.file("pg_wal"));
    let checkpoint: Lsn = control.value("Latest checkpoint location")?;
    let size = control.segment_size()?;
    let name = size.file_containing(control.timeline()?, checkpoint);
    let status = |suffix: &str| wal.join(format!("archive_status/{name}.{suffix}"));
    // A repeated command may find the server started, or following the other site already.
    let has_moved_on = control.value::<Lsn>("Latest checkpoint's REDO location")? != checkpoint
        || control.value::<Lsn>("Minimum recovery ending location")?.0 > checkpoint.0 + LAST_RECORD
        || standby::last_term(dir) != Some(control.timeline()?);
    if has_moved_on || status("done").exists() {
        return Ok(());
    }
    // The checkpoint is at the beginning of the file, and nothing reads the file's end.
    let mark = demotion_mark(checkpoint);
    let offset = size.bytes() - mark.len() as u64;
    ensure!(
        size.offset(checkpoint) + LAST_RECORD < offset,
        "the last WAL file has no room for the mark of the demotion"
    );
    let file = File::options().write(true).open(wal.join(&name))?;
    file.write_all_at(mark.as_bytes(), offset).and_then(|()| file.sync_all())?;
    files::replace(&status("ready"), b"", 0o600)?;
    ui::say(&format!("archiving the last WAL file, {name}"));
    // This server must not fetch the file that it is archiving.
    let options = ["-c", "archive_mode=always", "-c", "restore_command="].map(str::to_owned);
    let private =
        PrivateServer::start(server, args.timeout(), Purpose::Custom { options: &options, sockets: &[] })?;
    let deadline = Instant::now() + args.timeout();
    while !status("done").exists() && Instant::now() < deadline && !interrupt::requested() {
        std::thread::sleep(POLL_INTERVAL);
    }
    let log = private.log_tail();
    private.stop()?;
    if !status("done").exists() {
        return Err(failed(format!(
            "the server is demoted, but {name} was not archived; its log says:\n{log}"
        ))
        .hint("Make the archive work, and repeat the command."));
    }
    Ok(())
}

//! The commands of docs/recover/standby-site.md lose no row, and never let two sites accept writes.

mod moves;

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::run::{both_streams, make_directory, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::wait_until;
use biha_cluster_tests::{process, provision};
use biha_core::history_file_name;
use rustix::process::Signal;

use crate::backups::aging::repository::{Repository, Tool, typed};
use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archive_all, archiving, back_up, query_locally};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader};
use crate::documentation::manual::{Recipe, recipe};

const ROWS: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t SELECT generate_series(1, 100)";
const CHECK: &str = "bihactl follow -D /data/pg --check";
const DEMOTE: &str = "bihactl follow -D /data/pg --demote --yes";
const PROMOTE: &str = "bihactl init --convert --promote -D /data/pg --host far --magic-file magic";

fn expected_lines() -> Vec<Expected> {
    [fault_lines(), vec![expect("walreceiver*FATAL:  ", "a standby's source is demoted or lost")]].concat()
}

/// All hosts are one machine, so each command also gets its node's port and log.
fn command(cluster: &Cluster, node: &Node, text: &str) -> Command {
    let (host, port, log) = (&node.address.host, node.address.port, node.log.display());
    let more = match text {
        _ if text.contains("--check") || text.contains("bihactl status") => "-U postgres".to_owned(),
        _ if text.contains("--demote") => format!("-l {log}"),
        _ if text.contains("bihactl follow") => format!("-p {port} -l {log} --listen-addresses {host}"),
        _ if text.contains("bihactl init") => format!("-U postgres -l {log}"),
        _ if text.contains("bihactl add") => format!("-l {log}"),
        _ => String::new(),
    };
    typed(cluster, node, &format!("exec {} {more}", text.replace("--host far", &format!("--host {host}"))))
}

fn expect_code(cluster: &Cluster, node: &Node, text: &str, code: i32) -> Result<String> {
    let ended = output(&mut command(cluster, node, text))?;
    let said = both_streams(&ended);
    ensure!(ended.status.code() == Some(code), "{text}: {}: {said}", ended.status);
    Ok(said)
}

fn expect_refusal(cluster: &Cluster, node: &Node, text: &str, reason: &str) -> Result<()> {
    let said = expect_code(cluster, node, text, 1)?;
    ensure!(said.contains(reason), "{text}: {said}");
    Ok(())
}

/// The prompt `far` has the number 0.
fn type_recipe(cluster: &Cluster, hosts: &[&Node], recipe: &Recipe) -> Result<()> {
    recipe
        .commands()
        .iter()
        .try_for_each(|(id, text)| expect_code(cluster, hosts[*id as usize], text, 0).map(drop))
}

fn expect_rows(node: &Node, rows: u32) -> Result<()> {
    node.wait_value("the rows", ROWS, &rows.to_string(), LONG_ENOUGH)
}

/// The sites share only the archive.
#[test]
fn the_page_leads_through_a_drill_a_move_the_return_and_a_takeover() {
    let pgbackrest = tools::program("pgbackrest");
    run(
        test_name!(),
        Cluster::builder().nodes(2).small_segments().setting("archive_mode", "on"),
        &expected_lines(),
        |cluster, _| {
            let mut repository = Repository::set_up(cluster, Tool::PgBackRest(pgbackrest))?;
            let (far, drill) = (cluster.next_node()?, cluster.next_node()?);
            let (first, second) = (make_leader(cluster, 1)?.clone(), cluster.node(2).clone());
            let hosts = [&far, &first, &second];
            first.biha("SELECT biha.set_heartbeat_max_lost(17)")?;
            first.query("CREATE TABLE t AS SELECT generate_series(1, 100) n")?;
            repository.back_up(cluster, &first)?;
            type_recipe(cluster, &hosts, &recipe("standby-setup"))?;
            let said = expect_code(cluster, &far, "bihactl status -D /data/pg", 0)?;
            ensure!(said.contains("it has all WAL of the archive"), "{said}");

            let (_, text) = recipe("standby-drill").commands().remove(0);
            let text = text.replace(
                "/data/drill -p 5999",
                &format!("{} -p {} -U postgres", drill.data.display(), drill.address.port),
            );
            expect_code(cluster, &far, &text, 0)?;
            let written =
                query_locally(cluster, &drill, "DELETE FROM t; SELECT pg_switch_wal(); SHOW archive_mode");
            drill.stop(StopMode::Fast)?;
            ensure!(written?.ends_with("off"), "the drill archives its WAL");

            first.query(INSERT)?;
            first.biha("SELECT biha.set_heartbeat_max_lost(18)")?;
            expect_refusal(cluster, &far, &format!("{PROMOTE} --force"), "is a primary")?;
            type_recipe(cluster, &hosts, &recipe("standby-move"))?;
            ensure!(
                far.value(ROWS)? == "200" && far.value("SHOW biha.heartbeat_max_lost")? == "18",
                "rows or settings are lost"
            );
            far.query(INSERT)?;
            far.query("SELECT pg_switch_wal()")?;
            [&first, &second].iter().try_for_each(|node| expect_rows(node, 300))?;

            far.query(INSERT)?;
            far.biha("SELECT biha.set_heartbeat_max_lost(19)")?;
            type_recipe(cluster, &hosts, &recipe("standby-return"))?;
            ensure!(
                first.value(ROWS)? == "400" && first.value("SHOW biha.heartbeat_max_lost")? == "19",
                "the return has lost rows or settings"
            );
            cluster.settle()?.query(INSERT)?;
            ensure!(
                second.value("SHOW archive_mode")? == "on",
                "the former standby would not archive as a leader"
            );
            first.query("SELECT pg_switch_wal()")?;
            expect_rows(&far, 500)?;

            // The standby lacks WAL that the archive has.
            far.query("SELECT pg_wal_replay_pause()")?;
            expect_refusal(cluster, &far, CHECK, "replay is paused")?;
            first.query(INSERT)?;
            let last = first.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
            first.wait_value(
                "the archive",
                "SELECT last_archived_wal FROM pg_stat_archiver",
                &last,
                LONG_ENOUGH,
            )?;
            for id in [1, 2] {
                cluster.forget(id)?.kill_all()?;
            }
            type_recipe(cluster, &hosts, &recipe("standby-takeover"))?;
            ensure!(far.value(ROWS)? == "600", "the takeover has lost archived rows");
            cluster.adopt(far).map(drop)
        },
    );
}

#[test]
fn a_standby_of_plain_postgresql_is_promoted_only_after_the_demotion() {
    run(test_name!(), Cluster::builder().nodes(0), &expected_lines(), |cluster, _| {
        let (old, far) = (cluster.next_node()?, cluster.next_node()?);
        provision::plain_primary(cluster, &old)?;
        old.query(
            "CREATE ROLE replicator LOGIN REPLICATION; CREATE TABLE t AS SELECT generate_series(1, 100) n",
        )?;
        old.append("pg_hba.conf", "host postgres,replication replicator samenet trust\n")?;
        // Patroni writes such a line.
        old.append("postgresql.conf", &format!("hba_file = '{}/pg_hba.conf'\n", old.data.display()))?;
        old.query("SELECT pg_reload_conf()")?;
        let source = |node: &Node| format!("host={} port={}", node.address.host, node.address.port);
        let (_, text) = recipe("standby-streaming").commands().remove(0);
        let follow = text.replace("host=db1,db2", &source(&old));
        expect_code(cluster, &far, &follow, 0)?;
        ensure!(
            far.value("SHOW hba_file")?.starts_with(&*far.data.to_string_lossy()),
            "it reads the source's rules"
        );
        wait_until("the stream", LONG_ENOUGH, || expect_code(cluster, &far, CHECK, 0))?;

        let briefly = format!("{PROMOTE} --timeout 1");
        expect_refusal(cluster, &far, &briefly, "is a primary")?;
        old.query(INSERT)?;
        // A server that is only stopped could start as a primary again.
        old.stop(StopMode::Fast)?;
        expect_refusal(cluster, &far, CHECK, "does not stream")?;
        expect_refusal(cluster, &far, &briefly, "does not answer")?;
        // Patroni does this when it cannot reach its configuration store, and promotes the server again later.
        fs::write(old.data.join("standby.signal"), "")?;
        old.start()?;
        expect_refusal(cluster, &far, &briefly, "may be a standby only for a while")?;
        old.stop(StopMode::Fast)?;
        fs::remove_file(old.data.join("standby.signal"))?;
        old.start()?;
        old.query(INSERT)?;

        // A repeated command creates a lost slot again.
        far.stop(StopMode::Fast)?;
        wait_until("the slot to be dropped", LONG_ENOUGH, || {
            old.query("SELECT pg_drop_replication_slot('far')")
        })?;
        expect_code(cluster, &far, &follow, 0)?;

        let said = cluster.directory.join("promotion.out");
        let mut promotion = Running::start(&mut command(cluster, &far, PROMOTE), &said)?;
        wait_until("the stream", LONG_ENOUGH, || expect_code(cluster, &far, CHECK, 0))?;
        old.query(INSERT)?;
        fs::write(old.data.join("standby.signal"), "")?;
        old.append(
            "postgresql.auto.conf",
            &format!("primary_conninfo = '{} user=replicator'\n", source(&far)),
        )?;
        old.restart(StopMode::Fast)?;
        let status = wait_until("the promotion", LONG_ENOUGH, || promotion.0.try_wait()?.context("it runs"))?;
        ensure!(status.success() && far.value(ROWS)? == "400", "{}", fs::read_to_string(said)?);
        old.stop(StopMode::Fast)?;
        cluster.adopt(far).map(drop)
    });
}

/// Runs a command up to a pause point, and kills it there.
fn kill_at(cluster: &Cluster, node: &Node, text: &str, step: &str) -> Result<()> {
    let mut place = node.clone();
    if step != "demotion_stopped" {
        place.data = cluster.directory.clone();
        make_directory(&place.data.join("pg_biha"))?;
    }
    PausePoint::clear(&place)?;
    let point = PausePoint::arm(&place, step)?;
    let mut running =
        Running::start(&mut command(cluster, node, text), &cluster.directory.join("killed.out"))?;
    process::signal(point.reached()?, Signal::KILL)?;
    running.0.wait().map(drop).context("the command")
}

#[test]
fn a_killed_demotion_or_promotion_leaves_at_most_one_primary() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &expected_lines(), |cluster, _| {
        let far = cluster.next_node()?;
        let old = cluster.settle()?.clone();
        old.query("CREATE TABLE t AS SELECT generate_series(1, 100) n")?;
        let backup = back_up(cluster, &old, "backup")?;
        archive_all(&archive, &old)?;
        expect_code(
            cluster,
            &far,
            &format!("bihactl follow -D /data/pg --from-backup 'cp -a {}/. %d'", backup.display()),
            0,
        )?;
        expect_rows(&far, 100)?;
        let hidden = archive.path().with_extension("hidden");
        fs::rename(archive.path(), &hidden)?;
        let unreadable = expect_refusal(cluster, &far, CHECK, "the archive cannot be read");
        fs::rename(hidden, archive.path())?;
        unreadable?;

        // The leader can start again until it has lost biha, so the other site must not take over before.
        kill_at(cluster, &old, DEMOTE, "demotion_stopped")?;
        expect_refusal(cluster, &far, &format!("{PROMOTE} --timeout 1"), "does not end with the shutdown")?;
        old.start()?;
        old.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        old.query(INSERT)?;
        cluster.forget(old.id)?;
        kill_at(cluster, &old, DEMOTE, "demotion_removed")?;
        expect_code(cluster, &old, DEMOTE, 0)?;

        kill_at(cluster, &far, PROMOTE, "promotion_stopped")?;
        expect_refusal(cluster, &far, PROMOTE, "the standby is not running")?;
        far.start()?;
        kill_at(cluster, &far, PROMOTE, "promotion_recovered")?;
        old.query("SELECT pg_wal_replay_pause()")?;
        // The old site cannot see that the other one is being promoted.
        expect_refusal(
            cluster,
            &old,
            &format!("{PROMOTE} --timeout 1"),
            "the other site may have taken over",
        )?;
        expect_code(cluster, &far, PROMOTE, 0)?;
        ensure!(
            far.value(ROWS)? == "200" && old.in_recovery()?,
            "rows are lost, or two servers accept writes"
        );
        // The old site's WAL still ends with its demotion, and that site does not know the new one.
        archive.wait_for(&history_file_name(far.timeline()?))?;
        expect_refusal(
            cluster,
            &old,
            &format!("{PROMOTE} --accept other-site"),
            "another server has been promoted",
        )?;
        old.start()?;
        far.query(INSERT)?;
        archive_all(&archive, &far)?;
        expect_rows(&old, 300)?;
        old.stop(StopMode::Fast)?;
        cluster.adopt(far).map(drop)
    });
}

#[test]
fn no_member_can_lead_after_the_demotion() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &expected_lines(), |cluster, _| {
        let demote = format!("{DEMOTE} --restore-command false");
        let leader = make_leader(cluster, 1)?.clone();
        expect_code(cluster, &leader, &demote, 0)?;
        let (follower, referee) = (cluster.forget(2)?, cluster.referee().clone());
        let chosen = wait_until("the follower to miss its leader", LONG_ENOUGH, || {
            let error = follower.biha("SELECT biha.set_leader(2)").err().context("it is accepted")?;
            ensure!(format!("{error:?}").contains("can_be_leader"), "{error:?}");
            Ok(())
        });
        ensure!(follower.in_recovery()?, "the old site accepts writes");
        chosen?;
        expect_refusal(cluster, &referee, &demote, "is a referee")?;
        expect_code(cluster, &follower, &demote, 0)?;
        follower.stop(StopMode::Fast)?;

        // The move is given up.
        let again = format!("{PROMOTE} --timeout 1");
        expect_refusal(cluster, &leader, &again, "the other site may have taken over")?;
        let accepted =
            format!("--accept other-site --accept host:{}:{}", follower.address.host, follower.address.port);
        referee.stop(StopMode::Fast)?;
        let said = expect_code(cluster, &leader, &format!("{PROMOTE} {accepted}"), 0)?;
        ensure!(!said.contains("can_be_leader") && !said.contains("service mode"), "{said}");
        Ok(())
    });
}

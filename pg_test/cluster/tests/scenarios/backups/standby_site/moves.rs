//! A cluster moves between two sites and back while an application writes.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::{wait_for, wait_until};

use super::{DEMOTE, PROMOTE, command, expect_code, expected_lines};
use crate::backups::aging::repository::{Repository, Tool};
use crate::common::LONG_ENOUGH;

/// The two sites, each with one server.
struct Sites {
    active: Node,
    passive: Node,
    /// The sites reach each other, and have no archive.
    streams: bool,
    application: Oracle,
}

impl Sites {
    fn set_up(cluster: &mut Cluster, tool: Option<Tool>) -> Result<Sites> {
        let (passive, active) = (cluster.next_node()?, cluster.settle()?.clone());
        let (streams, mut origin) = (tool.is_none(), source(&active));
        if let Some(tool) = tool {
            let restore = match tool {
                Tool::Plain => "cp -a repository/backup1/. %d",
                Tool::PgBackRest(_) => "pgbackrest --stanza=main --pg1-path=%d restore",
            };
            let mut repository = Repository::set_up(cluster, tool)?;
            repository.back_up(cluster, cluster.settle()?)?;
            active.query("SELECT pg_switch_wal()")?;
            origin = format!("--from-backup '{restore}'");
        }
        expect_code(cluster, &passive, &format!("bihactl follow -D /data/pg {origin}"), 0)?;
        let hosts = vec![active.address.clone(), passive.address.clone()];
        let application = Oracle::start(cluster, Load { hosts, ..Load::measured() })?;
        Ok(Sites { active, passive, streams, application })
    }

    fn demotion(&self) -> String {
        if self.streams { format!("{DEMOTE} {}", source(&self.passive)) } else { DEMOTE.to_owned() }
    }

    /// To be called after a promotion.
    fn change_roles(&mut self, cluster: &mut Cluster) -> Result<()> {
        ensure!(self.active.in_recovery()?, "two sites accept writes");
        cluster.forget(self.active.id)?;
        cluster.adopt(self.passive.clone())?;
        std::mem::swap(&mut self.active, &mut self.passive);
        self.application.wait_acks(20, LONG_ENOUGH)
    }

    /// Moves as the manual recommends. Returns the time at which the demotion has ended.
    fn move_over(&mut self, cluster: &mut Cluster) -> Result<Instant> {
        let log = cluster.directory.join("promotion.out");
        fs::write(&log, "")?;
        let mut promotion =
            Running::start(&mut command(cluster, &self.passive, &promotion(&self.passive)), &log)?;
        let said = || fs::read_to_string(&log).unwrap_or_default();
        wait_for("the checks", LONG_ENOUGH, || said().contains("waiting for the demotion"))
            .with_context(said)?;
        expect_code(cluster, &self.active, &self.demotion(), 0)?;
        let demoted = Instant::now();
        ensure!(promotion.0.wait()?.success(), "{}", said());
        self.change_roles(cluster).map(|()| demoted)
    }
}

fn source(node: &Node) -> String {
    format!("--source 'host={} port={} user=postgres'", node.address.host, node.address.port)
}

/// The harness knows each server by its own number.
fn promotion(node: &Node) -> String {
    format!("{PROMOTE} -I {}", node.id)
}

fn one_node(archives: bool) -> biha_cluster_tests::cluster::Builder {
    Cluster::builder().nodes(1).small_segments().setting("archive_mode", if archives { "on" } else { "off" })
}

fn move_under_load(name: &str, tool: Option<Tool>, moves: u32) {
    run(name, one_node(tool.is_some()), &expected_lines(), |cluster, figures| {
        let mut sites = Sites::set_up(cluster, tool)?;
        let mut times = Vec::new();
        for _ in 0..moves {
            let (began, demoted) = (Instant::now(), sites.move_over(cluster)?);
            times.push((began, demoted, Instant::now()));
        }
        let record = sites.application.stop()?;
        for (began, demoted, ended) in times {
            figures.time("pause", record.outage_between(began, ended));
            figures.time("after the demotion", record.time_to_write(demoted));
        }
        sites.passive.stop(StopMode::Fast)?;
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn a_move_and_the_return_by_streaming_lose_no_row() {
    move_under_load(test_name!(), None, 2);
}

#[test]
fn a_standby_that_has_missed_the_demotion_fetches_the_last_wal() {
    run(test_name!(), one_node(false), &expected_lines(), |cluster, _| {
        let mut sites = Sites::set_up(cluster, None)?;
        sites.passive.stop(StopMode::Fast)?;
        expect_code(cluster, &sites.active, &sites.demotion(), 0)?;
        sites.passive.start()?;
        expect_code(cluster, &sites.passive, &promotion(&sites.passive), 0)?;
        sites.change_roles(cluster)?;
        sites.passive.stop(StopMode::Fast)?;
        judge(cluster, &sites.application.stop()?)?.expect_nothing_lost()
    });
}

#[test]
#[ignore = "measures; needs an idle machine"]
fn writes_pause_for_a_move() {
    let pgbackrest = tools::program("pgbackrest");
    let tool = env::var("WAY").is_ok_and(|way| way == "archive").then_some(Tool::PgBackRest(pgbackrest));
    move_under_load(test_name!(), tool, 6);
}

/// Kills a command when it has printed this number of lines, each of which announces a step. Returns whether it has ended before.
fn kill_after(cluster: &Cluster, node: &Node, text: &str, lines: usize) -> Result<bool> {
    let mut child = command(cluster, node, text).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut steps = BufReader::new(child.stderr.take().context("no output")?).lines();
    let said = steps.by_ref().take(lines).collect::<Result<Vec<_>, _>>()?;
    eprintln!("killed after: {}", said.last().map_or("", String::as_str));
    if said.len() == lines {
        child.kill()?;
    }
    let status = child.wait()?;
    ensure!(status.success() || said.len() == lines, "{text}: {said:?}");
    Ok(status.success())
}

/// Repeats a command as the manual says: after starting the server, if the command asks for that.
fn repeat(cluster: &Cluster, node: &Node, text: &str) -> Result<()> {
    wait_until("the repeated command", LONG_ENOUGH / 4, || {
        let ended = output(&mut command(cluster, node, text))?;
        let said = both_streams(&ended);
        if said.contains("To start it") || said.contains("Start it") {
            node.start()?;
        }
        ensure!(ended.status.success(), "{text}: {said}");
        Ok(())
    })
}

fn kill_at_each_step(name: &str, tool: Option<Tool>) {
    run(name, one_node(tool.is_some()), &expected_lines(), |cluster, figures| {
        let mut sites = Sites::set_up(cluster, tool)?;
        for lines in 1.. {
            if !kill_after(cluster, &sites.active, &sites.demotion(), lines)? {
                repeat(cluster, &sites.active, &sites.demotion())?;
            }
            let has_ended = kill_after(cluster, &sites.passive, &promotion(&sites.passive), lines)?;
            if !has_ended {
                repeat(cluster, &sites.passive, &format!("{} --if-not-exists", promotion(&sites.passive)))?;
            }
            sites.passive.start_if_down()?;
            sites.change_roles(cluster)?;
            if has_ended {
                figures.note("moves", lines);
                break;
            }
        }
        let record = sites.application.stop()?;
        sites.passive.stop(StopMode::Fast)?;
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
#[ignore = "takes minutes; make soak SOAK=aging"]
fn commands_that_stream_are_killed_at_each_step() {
    kill_at_each_step(test_name!(), None);
}

#[test]
#[ignore = "takes minutes; make soak SOAK=aging"]
fn commands_with_an_archive_are_killed_at_each_step() {
    kill_at_each_step(test_name!(), Some(Tool::Plain));
}

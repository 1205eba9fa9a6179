//! The command or a node is killed at each step. One history accepts writes, and the repeated command finishes the work.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::run::output;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use super::{DISCARDED, Mistake, RESTORED, ROWS, expect_rows, expect_status, restore_lines};
use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archive_all, archiving};
use crate::common::{LONG_ENOUGH, bihactl_for};

/// The pause points of bihactl and of the leader's server, in their order.
const STEPS: [&str; 12] = [
    "restore_recovered",
    "restore_review",
    "restore_adapted",
    "restore_staged",
    "restore-shutdown",
    "restore-check",
    "restore-commit",
    "reclone-remove-old-data",
    "reclone-keep-old-data",
    "restore-installed",
    "restore_ordered",
    "restore_installed",
];
/// The first step after the rename that decides.
const FIRST_COMMITTED: usize = 7;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Command,
    /// The leader's server, together with the command on its host.
    LeadersHost,
    Followers,
}

/// Each round goes back over a new mistake, on the same cluster.
fn kill_at_each_step(name: &str, victim: Victim, steps: &[usize]) {
    let archive = Archive::make().expect("the archive's directory");
    run(name, archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mut mistake = Mistake::make(cluster)?;
        for index in steps {
            kill_at(cluster, &mistake, victim, *index).map_err(|error| error.context(STEPS[*index]))?;
            let leader = expect_rows(cluster, RESTORED)?;
            leader.query("DELETE FROM t WHERE n = 2")?;
            mistake = Mistake::after_backup(leader, mistake.from_backup)?;
        }
        Ok(())
    });
}

fn kill_at(cluster: &Cluster, mistake: &Mistake, victim: Victim, index: usize) -> Result<()> {
    let leader = cluster.settle()?;
    let point = PausePoint::arm(leader, STEPS[index])?;
    let command = mistake.start(cluster, leader)?;
    let stopped = point.reached()?;
    let killed: Vec<&Node> = match victim {
        Victim::Command => Vec::new(),
        Victim::LeadersHost => vec![leader],
        Victim::Followers => cluster.others(leader.id),
    };
    killed.iter().try_for_each(|node| node.kill_all())?;
    let command = (victim == Victim::Followers).then_some(command);
    // The stopped process may be among the killed processes.
    process::signal(stopped, Signal::CONT).ok();
    killed.iter().try_for_each(|node| node.start_unawaited())?;
    if let Some(mut command) = command {
        wait_until("the command to end", LONG_ENOUGH, || {
            command.0.try_wait()?.ok_or(anyhow::anyhow!("it runs"))
        })?;
    }

    let leader_now = cluster.settle()?;
    let rows = leader_now.value(ROWS)?;
    expect_rows(cluster, &rows)?;
    let is_right = match (victim, STEPS[index]) {
        // The server works at the same time as the command.
        (Victim::LeadersHost, "restore_ordered") | (Victim::Followers, _) => {
            [RESTORED, DISCARDED].contains(&&*rows)
        }
        (Victim::LeadersHost, _) => rows == if index >= FIRST_COMMITTED { RESTORED } else { DISCARDED },
        (Victim::Command, step) => {
            rows == if index >= 4 || step == "restore_ordered" { RESTORED } else { DISCARDED }
        }
    };
    ensure!(is_right, "the cluster has the rows {rows}");
    leader_now.query("CREATE TABLE since_the_fault ()")?;
    let host = if rows == RESTORED { leader } else { leader_now };
    mistake.restore(cluster, host, &["--yes", "--if-not-exists"], 0)?;
    // A repetition after the installation must not discard what was written since.
    let is_kept = cluster.settle()?.query("DROP TABLE since_the_fault").is_ok();
    ensure!(is_kept == (rows == RESTORED), "the table is kept: {is_kept}");
    Ok(())
}

#[test]
fn the_command_is_killed_at_its_most_delicate_steps() {
    kill_at_each_step(test_name!(), Victim::Command, &[1, 3, 10]);
}

#[test]
fn the_leader_is_killed_before_and_after_the_rename() {
    kill_at_each_step(test_name!(), Victim::LeadersHost, &[6, 8]);
}

#[test]
#[ignore = "takes minutes; make soak SOAK=aging"]
fn the_command_is_killed_at_each_step() {
    kill_at_each_step(test_name!(), Victim::Command, &Vec::from_iter(0..STEPS.len()));
}

#[test]
#[ignore = "takes minutes; make soak SOAK=aging"]
fn the_leader_is_killed_at_each_step() {
    kill_at_each_step(test_name!(), Victim::LeadersHost, &Vec::from_iter(0..STEPS.len()));
}

#[test]
#[ignore = "takes minutes; make soak SOAK=aging"]
fn the_followers_are_killed_at_each_step() {
    kill_at_each_step(test_name!(), Victim::Followers, &Vec::from_iter(0..STEPS.len()));
}

/// The command sees the former term, and continues only when the cluster has finished the restore.
#[test]
fn a_slow_command_reports_the_installation() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.settle()?;
        let followers = cluster.others(leader.id);
        let installed = PausePoint::arm(leader, "restore-installed")?;
        let awaited = PausePoint::arm(leader, "restore_awaited")?;
        let command = mistake.start(cluster, leader)?;
        let postmaster = installed.reached()?;
        // Without the followers the term cannot end.
        followers.iter().try_for_each(|node| node.freeze())?;
        process::signal(postmaster, Signal::CONT)?;
        let bihactl = awaited.reached()?;
        followers.iter().try_for_each(|node| node.thaw())?;
        let is_complete =
            "SELECT count(*) FROM biha.history() WHERE cause LIKE 'the restore in place is complete%'";
        leader.wait_biha_value("the end of the restore", is_complete, "1", LONG_ENOUGH)?;
        expect_rows(cluster, RESTORED)?;
        process::signal(bihactl, Signal::CONT)?;
        expect_status(cluster, command, 0).map(drop)
    });
}

#[test]
fn the_discarded_history_is_elected_only_if_an_operator_accepts_the_loss() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.settle()?;
        let point = PausePoint::arm(leader, "restore-installed")?;
        let command = mistake.start(cluster, leader)?;
        point.reached()?;
        leader.kill_all()?;
        let said = expect_status(cluster, command, 2)?;
        ensure!(said.contains("Start the server, and repeat the command"), "{said}");

        // A restart of the followers must not end their wait.
        let followers = cluster.others(leader.id);
        followers.iter().try_for_each(|node| node.kill_all().and_then(|()| node.start()))?;
        for node in &followers {
            node.wait_biha_value(
                "the wait",
                "SELECT string_agg(state, ' ') FROM biha.missing_wal()",
                "blocked",
                LONG_ENOUGH,
            )?;
        }
        ensure!(
            followers[0].biha(&format!("SELECT biha.set_leader({})", followers[0].id)).is_err(),
            "an order elects it"
        );
        ensure!(cluster.leader_among(&followers).is_err(), "the discarded history leads");
        followers[0].biha("SELECT biha.accept_loss('the host has burned')")?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        leader.start()?;
        expect_rows(cluster, DISCARDED).map(drop)
    });
}

#[test]
fn commits_that_are_lost_before_the_installation_are_reported() {
    let archive = Archive::make().expect("the archive's directory");
    run(
        test_name!(),
        archiving(&archive, Cluster::builder().asynchronous()),
        &restore_lines(),
        |cluster, _| {
            let mistake = Mistake::make(cluster)?;
            let leader = cluster.settle()?;
            let point = PausePoint::arm(leader, "restore-shutdown")?;
            let command = mistake.start(cluster, leader)?;
            point.reached()?;
            leader.freeze_walsenders()?;
            leader.query("CREATE TABLE only_here ()")?;
            leader.kill_all()?;
            expect_status(cluster, command, 2)?;
            let follower = cluster.others(leader.id)[0];
            wait_until("the acceptance", LONG_ENOUGH, || {
                follower.biha("SELECT biha.accept_loss('the host has burned')")
            })?;
            // An absent member keeps the restore in the configuration.
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.start()?;
            let is_reported = "SELECT count(*) FROM biha.problems() WHERE code = 'lost_commits'";
            expect_rows(cluster, DISCARDED)?.wait_biha_value("the report", is_reported, "1", LONG_ENOUGH)
        },
    );
}

#[test]
fn the_copy_is_not_installed_unless_the_last_wal_is_archived() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.settle()?;
        let point = PausePoint::arm(leader, "restore-shutdown")?;
        let command = mistake.start(cluster, leader)?;
        let agent = point.reached()?;
        archive.take_down()?;
        leader.query("CREATE TABLE last_commit ()")?;
        process::signal(agent, Signal::CONT)?;
        let said = expect_status(cluster, command, 1)?;
        ensure!(said.contains("was not archived"), "{said}");
        archive.bring_up()?;
        archive_all(&archive, expect_rows(cluster, DISCARDED)?)?;
        let said = mistake.restore(cluster, leader, &["--yes"], 0)?;
        ensure!(said.contains("resuming with the copy"), "{said}");
        expect_rows(cluster, RESTORED).map(drop)
    });
}

/// The command still waits for the followers when the cluster gives up the installed copy.
#[test]
fn a_restore_that_the_cluster_has_given_up_is_no_success() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.settle()?;
        let followers = cluster.others(leader.id);
        // The first follower is held before its rewind, and the second one waits for its turn.
        let rewind = PausePoint::arm(followers[0], "rewind-prepared")?;
        let point = PausePoint::arm(leader, "restore_installed")?;
        let command = mistake.start(cluster, leader)?;
        let (bihactl, rewinding) = (point.reached()?, rewind.reached()?);
        leader.kill_all()?;
        process::signal(rewinding, Signal::CONT)?;
        wait_until("the operator's choice", LONG_ENOUGH, || {
            let force = ["switchover", "--force", "--reason", "the host has burned", "--timeout=5"];
            output(&mut bihactl_for(cluster, followers[1], &force))?;
            cluster.leader_among(&followers)
        })?;
        leader.start()?;
        expect_rows(cluster, DISCARDED)?;
        process::signal(bihactl, Signal::CONT)?;
        let said = expect_status(cluster, command, 2)?;
        ensure!(said.contains("the restore has not taken effect"), "{said}");
        Ok(())
    });
}

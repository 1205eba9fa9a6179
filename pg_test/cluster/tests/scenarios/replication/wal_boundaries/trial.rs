//! Plays one case of the matrix on a synchronous cluster.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::comparison::repairs_since;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process;
use biha_cluster_tests::run::give_to_server_user;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_for, wait_until};
use biha_cluster_tests::wal_craft::{
    PAGE, SEGMENT, end_of_wal, fill_across_segments, fill_to_boundary, padding,
};
use rustix::process::Signal;

use super::case::{Case, End, Missed, Replay, Source, Step};
use crate::backups::archive::Archive;
use crate::common::{LONG_ENOUGH, freeze_other_walsenders, wait_process, wait_received};
use crate::membership::referee::Kind;

const RECEIVED: &str = "SELECT pg_last_wal_receive_lsn() - '0/0'";
/// Each acknowledged row has the value 1, and the diverged WAL changes that.
const ROWS: &str = "SELECT count(*) || ' ' || sum(n) FROM t";

/// Runs a case as a scenario.
pub fn play(case: Case) {
    let archive = Archive::make().expect("the archive's directory");
    run(&case.name(), builder(case, &archive), &lines(case), |cluster, _| {
        let leader = cluster.leader()?;
        let subject = cluster.others(leader.id)[0];
        let mut trial = Trial { case, cluster, leader, subject, acknowledged: 0, has_diverged: false };
        trial.prepare().context("the preparation")?;
        trial.end_wal_and_cut_off().context("the end of the WAL")?;
        trial.go_on_without_subject(&archive).context("the subject's absence")?;
        trial.bring_back().context("the subject's return")?;
        trial.judge()
    });
}

fn builder(case: Case, archive: &Archive) -> Builder {
    let builder = match (case.source, case.step) {
        (Source::Referee, _) => Kind::WithWal.cluster(),
        (Source::Archive, _) => {
            archive.that_takes_all(Cluster::builder()).setting("restore_command", &archive.restore_command())
        }
        // Two nodes must continue without the two that have the diverged WAL.
        (_, Step::Rewind) => Cluster::builder().nodes(4),
        _ => Cluster::builder(),
    };
    builder
        .network(Network::Namespaces)
        .small_segments()
        .sync_standbys(1)
        .setting("shared_buffers", "16MB")
        // The probe would write WAL, and the watchdog would replace a stopped startup process.
        .setting("biha.watchdog_timeout", "0")
}

fn lines(case: Case) -> Vec<Expected> {
    let mut lines = Kind::WithWal.lines();
    lines.push(expect("Is a directory", "a directory stops the stream at a segment boundary"));
    // The leader's last segment is removed to leave the record incomplete.
    if matches!(case.end, End::InRecordOfTwo | End::InRecordOfThree) {
        lines.push(crate::commits::lost_acknowledged_wal::WAL_LOST);
    }
    lines
}

struct Trial<'a> {
    case: Case,
    cluster: &'a Cluster,
    /// The node that leads, or that led last.
    leader: &'a Node,
    subject: &'a Node,
    /// The number of rows whose synchronous commit was acknowledged.
    acknowledged: u32,
    /// Whether the leader's commits reach only the subject, and are going to be lost.
    has_diverged: bool,
}

impl<'a> Trial<'a> {
    fn session(&self) -> Result<Session> {
        Session::open(&self.leader.address, "postgres", LONG_ENOUGH)
    }

    fn commit(&mut self, session: &Session, bytes: u64) -> Result<()> {
        session.query(&format!("INSERT INTO t VALUES (1); {}", padding(bytes)))?;
        self.acknowledged += u32::from(!self.has_diverged);
        Ok(())
    }

    /// The data nodes besides the leader and the subject.
    fn bystanders(&self) -> Vec<&'a Node> {
        self.cluster.others(self.leader.id).into_iter().filter(|node| node.id != self.subject.id).collect()
    }

    /// Is the subject promoted with just the WAL that it has when it is cut off?
    fn is_promoted_at_once(&self) -> bool {
        matches!(self.case, Case { missed: Missed::None, source: Source::Leader, step: Step::Promote, .. })
    }

    /// Assigns the roles, holds the subject's replay, and writes some segments for it to replay.
    fn prepare(&mut self) -> Result<()> {
        let (leader, subject) = (self.leader, self.subject);
        let forbid = |what, node: &Node| {
            leader.biha(&format!("SELECT biha.set_can_{what}({}, false)", node.id)).map(drop)
        };
        match self.case.step {
            Step::Promote => self.bystanders().iter().try_for_each(|node| forbid("be_leader", node))?,
            Step::Rewind => forbid("be_leader", subject).and_then(|()| forbid("vote", subject))?,
            Step::Follow if self.case.source != Source::Follower => {}
            Step::Follow => drop(leader.biha("SELECT biha.set_no_wal_on_follower(1000)")?),
        }
        let session = self.session()?;
        session.query("CREATE TABLE t (n int)")?;
        self.cluster.settle()?;
        match self.case.replay {
            Replay::Current => {}
            Replay::Behind => process::stop(wait_process(subject, "startup", LONG_ENOUGH)?.pid)?,
            Replay::Delayed => subject.set("recovery_min_apply_delay", "1h")?,
            Replay::Paused => drop(subject.query("SELECT pg_wal_replay_pause()")?),
        }
        for _ in 0..3 {
            self.commit(&session, 0)?;
            session.query("SELECT pg_switch_wal()")?;
        }
        self.commit(&session, 0)
    }

    /// Leaves the subject partitioned with the chosen end of WAL. If a timeline is to begin there, the leader is killed.
    fn end_wal_and_cut_off(&mut self) -> Result<()> {
        let (leader, subject, session) = (self.leader, self.subject, self.session()?);
        // The background writer would log the running transactions.
        process::stop(wait_process(leader, "background writer", LONG_ENOUGH)?.pid)?;
        let is_killed = self.case.missed != Missed::None || self.is_promoted_at_once();
        let mut receivers = self.cluster.others(leader.id);
        if self.case.step == Step::Rewind {
            // The fork lies at the same kind of boundary as the end.
            self.end_after_record(&session, &receivers)?;
            freeze_other_walsenders(leader, subject)?;
            session.query("SET synchronous_commit = local; UPDATE t SET n = 2")?;
            self.has_diverged = true;
        }
        // Otherwise another member has the whole of a record of which the subject has a part.
        let is_end_of_all = is_killed && !self.has_diverged && self.case.source != Source::Referee;
        if !is_end_of_all {
            receivers = vec![subject];
        }
        let withheld = match self.case.end {
            End::InRecordOfTwo => Some(end_within_record(&session, &receivers, 2)?),
            End::InRecordOfThree => Some(end_within_record(&session, &receivers, 3)?),
            _ => self.end_after_record(&session, &receivers).map(|()| None)?,
        };
        self.cluster.partition(subject.id)?;
        if is_killed {
            leader.kill_all()?;
        } else {
            leader.thaw()?;
            // The sender would hold the subject's slot until it notices the partition.
            session.query(&format!(
                "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = 'biha_node_{}'",
                subject.id
            ))?;
        }
        // A receiver may have more WAL in its socket.
        for receiver in receivers.iter().flat_map(|node| node.processes_titled("walreceiver")) {
            process::signal(receiver.pid, Signal::TERM)?;
            wait_for("the receiver's exit", LONG_ENOUGH, || !process::alive(receiver.pid))?;
        }
        if let Some(segment) = withheld {
            receivers.iter().try_for_each(|node| fs::remove_dir(node.data.join(&segment)))?;
            if is_end_of_all {
                fs::remove_file(leader.data.join(segment))?;
            }
        }
        self.has_diverged = false;
        Ok(())
    }

    /// Ends the WAL of the leader and of `receivers` with a complete record.
    fn end_after_record(&mut self, session: &Session, receivers: &[&Node]) -> Result<()> {
        // Any session on the leader can add a record, by setting a hint bit in a catalog.
        wait_until("the WAL to end at the chosen place", LONG_ENOUGH, || {
            self.commit(session, 0)?;
            let end = match self.case.end {
                End::Page => fill_to_boundary(session, PAGE, |bytes| self.commit(session, bytes))?,
                End::Segment => fill_to_boundary(session, SEGMENT, |bytes| self.commit(session, bytes))?,
                End::AfterRecordOfTwo => fill_across_segments(session, |bytes| self.commit(session, bytes))?,
                End::Switch => number(session, "SELECT pg_switch_wal() - '0/0'")?.next_multiple_of(SEGMENT),
                _ => number(session, "SELECT pg_current_wal_flush_lsn() - '0/0'")?,
            };
            for node in receivers {
                node.wait_value("the WAL", &format!("{RECEIVED} >= {end}"), "t", LONG_ENOUGH)?;
            }
            ensure!(end_of_wal(session)? == end, "another process has written WAL");
            Ok(())
        })
    }

    /// Opens the timelines that the subject misses, and commits on each.
    fn go_on_without_subject(&mut self, archive: &Archive) -> Result<()> {
        if self.is_promoted_at_once() {
            return Ok(());
        }
        if self.case.missed != Missed::None {
            // An election would fetch the diverged WAL from the former leader.
            if self.case.step != Step::Rewind {
                self.leader.start_unawaited()?;
            }
            self.leader = self.cluster.wait_leader_other_than(self.subject.id, LONG_ENOUGH)?;
        }
        self.commit(&self.session()?, 0)?;
        if self.case.missed == Missed::Two {
            self.leader.kill_all()?;
            self.leader.start_unawaited()?;
            self.leader = self.cluster.wait_leader_other_than(self.subject.id, LONG_ENOUGH)?;
            self.commit(&self.session()?, 0)?;
        }
        if self.case.missed == Missed::HistoryOnly {
            let file = format!("pg_wal/{:08X}.history", self.leader.timeline()?);
            let copy = self.subject.data.join("history.new");
            fs::copy(self.leader.data.join(&file), &copy)?;
            give_to_server_user(&copy)?;
            fs::rename(copy, self.subject.data.join(file))?;
        }
        if self.case.source == Source::Archive {
            self.move_wal_to(archive)?;
        }
        Ok(())
    }

    /// Removes the leader's WAL once it is archived. The leader stays reachable, because history files come only from it.
    fn move_wal_to(&self, archive: &Archive) -> Result<()> {
        self.bystanders().iter().try_for_each(|node| self.wait_rows(node))?;
        let last = self.leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        archive.wait_for(&last)?;
        self.leader.query("CHECKPOINT")?;
        self.bystanders().iter().try_for_each(|node| wait_received(node, self.leader))?;
        for file in fs::read_dir(self.leader.data.join("pg_wal"))? {
            let file = file?;
            let name = file.file_name();
            if name.len() == last.len() && archive.path().join(name).exists() {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Reconnects the subject so that only the chosen source can supply it, and waits until it has all rows.
    fn bring_back(&mut self) -> Result<()> {
        let (subject, network) = (self.subject, self.cluster.network()?);
        let block =
            |node: &Node| network.drop_matching(subject.id, &format!("tcp sport {}", node.address.port));
        if self.case.step == Step::Promote && self.case.source != Source::Leader {
            self.leader.kill_all()?;
        }
        if self.leader.postmaster().is_some()
            && self.case.missed != Missed::None
            && self.case.step != Step::Rewind
        {
            // Until the subject follows the new leader, its receiver would take WAL from the former leader's server.
            self.cluster.others(subject.id).into_iter().try_for_each(block)?;
            self.cluster.others(subject.id).iter().try_for_each(|node| network.mend(subject.id, node.id))?;
            subject.thaw()?;
            subject.wait_log(0, &format!("term {}: FOLLOW", self.leader.own_status()?.term), LONG_ENOUGH)?;
        }
        subject.freeze()?;
        network.heal()?;
        if self.case.source == Source::Follower {
            block(self.leader)?;
        }
        subject.thaw()?;
        if self.leader.postmaster().is_some() {
            self.wait_reaction()?;
        }
        if self.case.step == Step::Promote {
            // biha itself ends a pause and suspends a delay for a promotion.
            self.leader.kill_all()?;
            subject.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        }
        // The subject may be restarting.
        wait_until("the replay to be released", LONG_ENOUGH, || match self.case.replay {
            Replay::Delayed => subject.set("recovery_min_apply_delay", "0"),
            Replay::Paused => {
                subject.query("SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()").map(drop)
            }
            Replay::Current | Replay::Behind => Ok(()),
        })?;
        self.wait_rows(subject)?;
        ensure!(self.case.step != Step::Rewind || repairs_since(subject, 0)? > 0, "it was not repaired");
        let has_restored = subject.log_since(0)?.contains("restored log file");
        ensure!(has_restored || self.case.source != Source::Archive, "the archive was not used");
        Ok(())
    }

    /// Waits until the subject has done what it can do under the leader while its replay is held.
    fn wait_reaction(&self) -> Result<()> {
        let (leader, subject) = (self.leader, self.subject);
        let term = leader.own_status()?.term;
        let has_all = format!("{RECEIVED} >= {}", leader.value("SELECT pg_current_wal_flush_lsn() - '0/0'")?);
        poll_servers("the subject's reaction to the leader", LONG_ENOUGH, || {
            // A repair would end the operator's pause, so it waits for the end of the pause.
            if self.case.step == Step::Rewind && self.case.replay != Replay::Paused {
                ensure!(repairs_since(subject, 0)? > 0, "it was not repaired");
                return Ok(());
            }
            let own = subject.own_status()?;
            ensure!((own.leader, own.term) == (Some(leader.id), term), "it is {own:?}");
            let awaits_replay = self.case.step == Step::Rewind;
            ensure!(
                self.case.source != Source::Leader || awaits_replay || subject.value(&has_all)? == "t",
                "it lacks WAL"
            );
            Ok(())
        })
    }

    fn wait_rows(&self, node: &Node) -> Result<()> {
        let rows = format!("{0} {0}", self.acknowledged);
        node.wait_value(&format!("the acknowledged rows on node {}", node.id), ROWS, &rows, LONG_ENOUGH)
    }

    /// All nodes return, and have exactly the acknowledged rows without a re-clone.
    fn judge(&mut self) -> Result<()> {
        self.cluster.heal()?;
        self.cluster.nodes().iter().try_for_each(Node::start_if_down)?;
        self.leader = self.cluster.wait_leader(LONG_ENOUGH)?;
        self.commit(&self.session()?, 0)?;
        for node in self.cluster.nodes() {
            self.wait_rows(node)?;
            let log = node.log_since(0)?;
            ensure!(!log.contains("re-cloning"), "node {} was re-cloned", node.id);
        }
        Ok(())
    }
}

fn number(session: &Session, sql: &str) -> Result<u64> {
    Ok(single(session.query(sql)?)?.parse()?)
}

/// Writes a record that spans so many segments, of which `receivers` get all but the last. They have a directory in the place of
/// that segment, whose path in the data directory is returned.
fn end_within_record(session: &Session, receivers: &[&Node], segments: u64) -> Result<PathBuf> {
    let start = end_of_wal(session)?;
    let end = (start / SEGMENT + segments - 1) * SEGMENT;
    let name = single(session.query(&format!("SELECT pg_walfile_name('0/1'::pg_lsn + {end})"))?)?;
    let withheld = PathBuf::from("pg_wal").join(name);
    for path in receivers.iter().map(|node| node.data.join(&withheld)) {
        if path.exists() {
            fs::remove_file(&path)?;
        }
        fs::create_dir(path)?;
    }
    session.query(&format!("SET synchronous_commit = local; {}", padding(end - start + PAGE)))?;
    for node in receivers {
        node.wait_value("a part of the record", RECEIVED, &end.to_string(), LONG_ENOUGH)?;
    }
    Ok(withheld)
}

//! Each problem is caused, appears in every output, and ends when its remedy is followed.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::TcpListener;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::problems::Output;
use biha_cluster_tests::process::{self, signal};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_until};
use biha_health::Code;
use rustix::process::Signal;

use crate::common::{
    IN_PLACE, LONG_ENOUGH, diverge, expect_exit, fault_lines, make_leader, move_tablespace, shell,
    wait_process,
};
use crate::membership::sites::place;
use crate::verification::verified_repairs::inject;

/// The operator, who is logged in on one node's machine.
struct Operator<'a> {
    cluster: &'a Cluster,
    node: &'a Node,
}

impl Operator<'_> {
    fn wait(&self, outputs: &[Output], code: Code, is_listed: bool) -> Result<()> {
        outputs.iter().try_for_each(|output| {
            wait_until(&format!("{code:?} in {output:?} to be {is_listed}"), LONG_ENOUGH, || {
                let shown = output.read(&self.cluster.bihactl, self.node)?;
                ensure!(shown.iter().any(|problem| problem.code == code.name()) == is_listed, "{shown:?}");
                Ok(())
            })
        })
    }

    /// Waits until all outputs show the problem, and returns its remedy.
    fn sees(&self, code: Code, severity: &str) -> Result<String> {
        let remedy = format!(
            "SELECT remedy FROM biha.problems() WHERE code = '{}' AND severity = '{severity}' AND since IS NOT NULL LIMIT 1",
            code.name()
        );
        let remedy =
            wait_until(&format!("{code:?} as {severity}"), LONG_ENOUGH, || self.node.biha_value(&remedy))?;
        self.wait(&Output::ALL, code, true).map(|()| remedy)
    }

    fn solves<T>(&self, code: Code, severity: &str, action: impl FnOnce(&str) -> Result<T>) -> Result<()> {
        action(&self.sees(code, severity)?).with_context(|| format!("the remedy for {code:?}"))?;
        self.has_none(&[code])
    }

    /// Executes the command with which the remedy ends, on the given node.
    fn follows(&self, code: Code, severity: &str, node: &Node) -> Result<()> {
        self.solves(code, severity, |remedy| {
            let command = remedy.rsplit(": ").next().unwrap_or_default();
            match command.strip_prefix("bihactl ") {
                Some(words) => {
                    expect_exit(self.cluster, node, &words.split(' ').collect::<Vec<_>>(), 0).map(drop)
                }
                None => node.biha(command).map(drop),
            }
        })
    }

    fn has_none(&self, codes: &[Code]) -> Result<()> {
        codes.iter().try_for_each(|code| self.wait(&[Output::Sql, Output::Page], *code, false))
    }

    fn runs(&self, words: &[&str]) -> Result<String> {
        expect_exit(self.cluster, self.node, words, 0)
    }
}

/// The body gets the operator on node 2, the leader, and the last member.
fn scenario(
    name: &str,
    builder: Builder,
    body: impl FnOnce(&Operator<'_>, &Node, &Node) -> Result<()> + Send,
) {
    let builder =
        builder.network(Network::Namespaces).setting("biha.http_listen", http::LISTEN).small_segments();
    let lines =
        [fault_lines(), vec![expect(" XX001 *page", "one scenario corrupts a page"), IN_PLACE]].concat();
    run(name, builder, &lines, |cluster, _| {
        let last = cluster.servers().last().context("no members")?;
        body(&Operator { cluster, node: cluster.node(2) }, make_leader(cluster, 1)?, last)
    });
}

fn write_wal(leader: &Node, segments: u32) -> Result<()> {
    let switch = "SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()";
    leader.query(&format!("{switch} FROM generate_series(1, {segments})")).map(drop)
}

#[test]
fn each_code_has_an_entry_in_the_manual_and_a_test() {
    let manual = include_str!("../../../../../docs/recover/problems.md");
    let tests = [
        include_str!("problems.rs"),
        include_str!("../backups/owed_wal.rs"),
        include_str!("../backups/rehearsal.rs"),
        include_str!("../backups/restore_in_place.rs"),
        include_str!("../backups/restore_targets.rs"),
        include_str!("../commits/client_outcomes.rs"),
        include_str!("../compatibility/other_libraries.rs"),
        include_str!("callbacks.rs"),
        include_str!("../repairs/damaged_records.rs"),
        include_str!("../migrations/in_place_upgrade/tasks.rs"),
    ]
    .concat();
    for code in Code::ALL {
        let row = format!("\n| `{}` | `{}` |", code.name(), code.check());
        assert!(manual.contains(&row), "the manual lacks {code:?}, or names another check");
        assert!(
            code.is_of_review() || tests.contains(&format!("Code::{code:?},")),
            "no scenario causes {code:?}"
        );
    }
}

#[test]
fn a_bound_on_replay_that_cannot_be_held() {
    scenario(test_name!(), Cluster::builder().nodes(2), |operator, leader, other| {
        leader.biha("SELECT biha.set_max_replay_lag('1s')")?;
        other.query("SELECT pg_wal_replay_pause()")?;
        operator.solves(Code::SlowFailover, "warning", |_| other.query("SELECT pg_wal_replay_resume()"))
    });
}

#[test]
fn missing_members() {
    scenario(test_name!(), Cluster::builder().sync_standbys(2), |operator, leader, other| {
        other.stop(StopMode::Fast)?;
        operator.sees(Code::MemberOffline, "error")?;
        operator.sees(Code::NoRedundancy, "error")?;
        operator.solves(Code::CommitsWaiting, "critical", |_| other.start())?;
        leader.biha("SELECT biha.set_sync_standbys(1)")?;
        operator.has_none(&[Code::MemberOffline, Code::NoRedundancy])?;

        operator.runs(&["service-mode", "on"])?;
        operator.follows(Code::ServiceMode, "warning", leader)?;

        other.stop(StopMode::Fast)?;
        leader.biha("SELECT biha.rotate('password')")?;
        operator.sees(Code::RotationPending, "warning")?;
        leader.stop(StopMode::Fast)?;
        operator.solves(Code::NoLeader, "critical", |_| leader.start().and_then(|()| other.start()))?;
        operator.has_none(&[Code::RotationPending, Code::LossUnknown])
    });
}

#[test]
fn lost_commits_are_reported_until_they_are_acknowledged() {
    scenario(test_name!(), Cluster::builder(), |operator, old, other| {
        old.query("CREATE TABLE orders (n int)")?;
        operator.cluster.settle()?;
        old.stop_replicating()?;
        (0..7).try_for_each(|n| old.query(&format!("INSERT INTO orders VALUES ({n})")).map(drop))?;
        old.kill_all()?;
        operator.solves(Code::LossUnknown, "warning", |_| old.start())?;
        operator.cluster.settle()?;
        let everywhere = |sql: &str, count| {
            operator
                .cluster
                .nodes()
                .iter()
                .try_for_each(|node| node.wait_biha_value("the report", sql, count, LONG_ENOUGH))
        };
        let listed = "SELECT count(*) FROM biha.problems() WHERE detail LIKE '%lost 7 commits%made from 2%'";
        everywhere("SELECT count(*) FROM biha.history() WHERE cause LIKE '%lost 7 commits%'", "1")?;
        operator.cluster.nodes().iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        operator.cluster.nodes().iter().try_for_each(Node::start)?;
        everywhere(listed, "1")?;

        other.stop(StopMode::Fast)?;
        operator.follows(Code::LostCommits, "warning", old)?;
        other.start()?;
        everywhere(listed, "0")
    });
}

#[test]
fn faults_in_databases() {
    scenario(test_name!(), Cluster::builder().setting("max_connections", "40"), |operator, leader, _| {
        leader.query("CREATE DATABASE shop")?;
        leader.query("ALTER DATABASE shop SET default_transaction_read_only = on")?;
        operator.follows(Code::ReadOnly, "critical", leader)?;
        leader.query("ALTER DATABASE shop SET session_preload_libraries = missing")?;
        operator.follows(Code::DatabaseUnusable, "critical", leader)?;

        let open = || Session::open(&leader.address, "shop", LONG_ENOUGH);
        let sessions: Vec<Session> = (0..34).map(|_| open()).collect::<Result<_>>()?;
        operator.sees(Code::ConnectionsLow, "warning")?;
        leader.query("ALTER DATABASE shop CONNECTION LIMIT 35")?;
        leader.wait_biha_value(
            "the database's limit",
            "SELECT code FROM biha.problems() WHERE subject = 'shop'",
            "connections_low",
            LONG_ENOUGH,
        )?;
        drop(sessions);
        operator.has_none(&[Code::ConnectionsLow])?;

        // Only the catalog says that the database is old.
        let age = "((txid_current() + 3000000000) % 4294967296)::text::xid";
        leader.query(&format!("UPDATE pg_database SET datfrozenxid = {age} WHERE datname = 'biha_db'"))?;
        operator.follows(Code::Wraparound, "warning", leader)?;

        let locker = Session::open(&leader.address, "biha_db", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK pg_stat_archiver")?;
        ensure!(leader.biha_value("SELECT passed FROM biha.run_checks() WHERE name = 'archiver'")? == "f");
        operator.solves(Code::CheckIncomplete, "error", |_| locker.query("COMMIT"))
    });
}

#[test]
fn faults_of_replication() {
    let builder = Cluster::builder().setting("hot_standby_feedback", "on").setting("wal_sender_timeout", "0");
    scenario(test_name!(), builder, |operator, leader, other| {
        leader.biha("SELECT biha.set_no_wal_on_follower(600000)")?;
        other.query("SELECT pg_wal_replay_pause()")?;
        let sender = leader
            .value("SELECT pid FROM pg_stat_replication WHERE application_name = 'biha_node_3'")?
            .parse()?;
        process::stop(sender)?;
        write_wal(leader, 270)?;
        operator.sees(Code::ReceiveLag, "warning")?;
        operator.solves(Code::NotStreaming, "error", |_| signal(sender, Signal::CONT))?;
        operator.sees(Code::ReplayLag, "warning")?;
        operator.follows(Code::ReplayBlocked, "warning", other)?;
        operator.has_none(&[Code::ReceiveLag, Code::ReplayLag])?;

        other.stop(StopMode::Fast)?;
        write_wal(leader, 1)?;
        operator.solves(Code::VacuumHeldBack, "warning", |_| other.start())
    });
}

#[test]
fn faults_of_slots() {
    let builder = Cluster::builder().setting("max_slot_wal_keep_size", "32MB").setting("wal_keep_size", "0");
    scenario(test_name!(), builder, |operator, leader, other| {
        let free =
            "current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots)";
        let holder = Session::open(&other.address, "postgres", LONG_ENOUGH)?;
        holder.query(&format!("SELECT pg_create_physical_replication_slot('held' || n, false, true) FROM generate_series(1, {free}) n"))?;
        leader.query("CHECKPOINT; SELECT pg_create_physical_replication_slot('backups', true)")?;
        operator.sees(Code::SlotNotReady, "notice")?;
        drop(holder);
        operator.sees(Code::SlotUnused, "warning")?;
        write_wal(leader, 28)?;
        operator.solves(Code::SlotNearLimit, "warning", |_| {
            leader.query("SELECT pg_replication_slot_advance('backups', pg_current_wal_lsn())")
        })?;
        operator.has_none(&[Code::SlotNotReady])?;
        write_wal(leader, 40)?;
        // A follower's restartpoint may invalidate its copy first, so the cluster need not settle.
        operator.cluster.wait_caught_up(LONG_ENOUGH)?;
        leader.query("CHECKPOINT")?;
        operator.follows(Code::SlotLost, "warning", leader)?;
        operator.follows(Code::SlotDestroyed, "warning", leader)?;
        operator.has_none(&[Code::SlotUnused])
    });
}

#[test]
fn faults_that_need_time() {
    let builder = Cluster::builder()
        .clocks()
        .setting("archive_mode", "on")
        .setting("archive_command", "false")
        .setting("max_prepared_transactions", "2");
    scenario(test_name!(), builder, |operator, leader, _| {
        leader.query("BEGIN; CREATE TABLE undecided (); PREPARE TRANSACTION 'it''s'")?;
        write_wal(leader, 1)?;
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_micros().try_into()?;
        operator.cluster.clock(leader.id).context("no clock")?.set(now, 7200)?;
        operator.sees(Code::ArchiveBehind, "warning")?;
        operator.solves(Code::ArchiveFailing, "error", |_| leader.set("archive_command", "true"))?;
        operator.solves(Code::OldPreparedTransaction, "warning", |remedy| {
            leader.query(remedy.rsplit(", or ").next().unwrap_or_default())
        })?;
        operator.has_none(&[Code::ArchiveBehind])
    });
}

#[test]
fn faults_of_the_configuration() {
    scenario(test_name!(), Cluster::builder().encrypted(), |operator, _, other| {
        let renew = |days: u32| {
            shell(other, &format!("cd pg_biha; openssl x509 -x509toreq -in node.crt -signkey secrets/pgsql_tmp/node.key -copy_extensions copy |
                 openssl x509 -req -CA ca.crt -CAkey secrets/pgsql_tmp/ca.key -copy_extensions copy -days {days} -out node.new; mv node.new node.crt"))?;
            other.query("SELECT pg_reload_conf()")
        };
        renew(10)?;
        operator.solves(Code::CertificateExpiring, "warning", |_| renew(300))?;

        let renew_for_clients = |days: u32| {
            shell(
                other,
                &format!("openssl req -x509 -key server.key -subj /CN=db -days {days} -out server.crt"),
            )
        };
        shell(other, "openssl genrsa -out server.key")?;
        renew_for_clients(10)?;
        other.set("ssl", "on")?;
        operator.solves(Code::CertificateExpiring, "warning", |remedy| {
            ensure!(remedy.contains("ssl_cert_file"), "{remedy}");
            renew_for_clients(300)
        })?;
        other.query("ALTER SYSTEM RESET ssl")?;

        other.set("biha.event_command", "test -e ready")?;
        operator.solves(Code::EventCommandFailing, "error", |_| other.set("biha.event_command", "true"))?;

        other.append("postgresql.conf", "work_mem = much\n")?;
        operator.solves(Code::ConfigurationError, "error", |_| {
            other.edit("postgresql.conf", |text| text.replace("work_mem = much\n", ""))
        })?;

        // The node is down during a change that needs a file which it lacks. Its HTTP port is taken too.
        other.stop(StopMode::Fast)?;
        let taken =
            operator.cluster.network()?.inside(other.id, || Ok(TcpListener::bind(("::", http::PORT))?))?;
        shell(operator.node, "cp pg_biha/ca.crt clients.crt")?;
        shell(operator.cluster.node(1), "cp pg_biha/ca.crt clients.crt")?;
        operator.runs(&["settings", "set", "ssl_ca_file=clients.crt"])?;
        other.start()?;
        operator.sees(Code::HttpFailing, "error")?;
        drop(taken);
        operator
            .solves(Code::ParametersRefused, "warning", |_| operator.runs(&["settings", "rollback", "0"]))?;
        operator.has_none(&[Code::HttpFailing])
    });
}

#[test]
fn faults_of_the_data() {
    scenario(test_name!(), Cluster::builder(), |operator, leader, other| {
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let file = other.data.join(leader.value("SELECT pg_relation_filepath('t')")?);
        leader.query("CHECKPOINT")?;
        operator.cluster.settle()?;
        other.stop(StopMode::Fast)?;
        leader.biha("SELECT biha.verify()")?;
        OpenOptions::new().write(true).open(file)?.write_all(&[0xAB; 512])?;
        other.append("postgresql.conf", "biha.autorepair = off\n")?;
        other.start()?;
        operator.sees(Code::VerificationIncomplete, "warning")?;
        operator.cluster.settle()?.biha("SELECT biha.verify()")?;
        operator.sees(Code::DataDiffers, "error")?;
        ensure!(other.query("TABLE t").is_err());
        operator.solves(Code::CorruptPages, "error", |_| operator.runs(&["repair", "--yes"]))?;
        operator.follows(Code::DataDiffers, "error", leader)?;
        operator.has_none(&[Code::VerificationIncomplete])
    });
}

#[test]
fn a_node_that_needs_a_repair() {
    let builder = Cluster::builder()
        .setting("biha.autorewind", "off")
        .setting("biha.autowaltrim", "off")
        .setting("biha.autoreclone", "off");
    scenario(test_name!(), builder, |operator, old, _| {
        inject(old, "hold-verification")?;
        diverge(old, 100)?;
        old.kill_all()?;
        operator.cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        operator.solves(Code::NodeError, "error", |_| {
            old.set("biha.autorewind", "on")?;
            old.biha("SELECT biha.reset_node_error()")
        })?;
        operator.solves(Code::RepairUnverified, "warning", |_| {
            Ok(fs::remove_file(old.data.join("pg_biha/fault.hold-verification"))?)
        })
    });
}

#[test]
fn faults_of_disks() {
    require(Need::Disk);
    let builder = Cluster::builder()
        .disks()
        .setting("allow_in_place_tablespaces", "on")
        .setting("biha.watchdog_timeout", "3s");
    scenario(test_name!(), builder, |operator, leader, other| {
        let disk = operator.cluster.disk(other.id)?;
        disk.fill(100 << 20)?;
        operator.sees(Code::DiskSpaceLow, "error")?;
        disk.empty()?;
        let errors = "SELECT count(*) FROM biha.problems() WHERE severity <> 'notice'";
        operator.node.wait_biha_value("free space", errors, "0", LONG_ENOUGH)?;
        disk.hang()?;
        operator.sees(Code::DiskFailing, "error")?;
        disk.thaw();
        operator.has_none(&[Code::DiskFailing])?;

        leader.query("CREATE TABLESPACE slow LOCATION ''")?;
        let volume = move_tablespace(operator.cluster, leader)?;
        operator.cluster.settle()?;
        volume.fill(0)?;
        let full =
            "SELECT count(*) FROM biha.problems() WHERE code = 'disk_space_low' AND severity = 'critical'";
        operator.node.wait_biha_value("a full tablespace", full, "1", LONG_ENOUGH)?;
        volume.empty()?;
        shell(other, "for version in pg_tblspc/*/PG_*; do mkdir -m 0 $version/5; done")?;
        operator
            .solves(Code::TablespaceFailing, "error", |_| shell(other, "chmod 700 pg_tblspc/*/PG_*/5"))?;
        volume.hang()?;
        let replaced = operator
            .sees(Code::TablespaceFailing, "critical")
            .and_then(|_| operator.cluster.wait_leader_other_than(leader.id, LONG_ENOUGH));
        volume.thaw();
        replaced?.query("CREATE TABLE t (n int) TABLESPACE slow")?;
        operator.cluster.settle()?;
        operator.has_none(&[Code::TablespaceFailing])?;
        leader.stop(StopMode::Fast)?;
        operator.cluster.disk(leader.id)?.fill(0)?;
        let said = expect_exit(operator.cluster, leader, &["doctor"], 1)?;
        ensure!(said.contains("the server is down, and the disk of"), "{said}");
        Ok(())
    });
}

#[test]
fn processes_that_hang() {
    scenario(
        test_name!(),
        Cluster::builder().setting("biha.watchdog_timeout", "10s"),
        |operator, leader, other| {
            operator.runs(&["service-mode", "on"])?;
            leader.signal(Signal::STOP)?;
            for node in [leader, other] {
                let began = Instant::now();
                expect_exit(operator.cluster, node, &["status"], 1)?;
                ensure!(
                    began.elapsed() < Duration::from_secs(3) || !judges_times(),
                    "status took {:?}",
                    began.elapsed()
                );
            }
            operator.wait(&[Output::Status], Code::LeaderUnreachable, true)?;
            operator.solves(Code::ProbeFailing, "critical", |_| leader.signal(Signal::CONT))?;

            let web = wait_process(leader, "biha web", LONG_ENOUGH)?.pid;
            process::stop(web)?;
            operator.solves(Code::HttpFailing, "error", |_| process::signal(web, Signal::CONT))?;

            process::stop(wait_process(operator.node, "biha controller", LONG_ENOUGH)?.pid)?;
            operator.wait(&[Output::Sql, Output::Page], Code::ControllerUnresponsive, true)?;
            operator.node.kill_all().and_then(|()| operator.node.start())?;
            operator.has_none(&[Code::ControllerUnresponsive])
        },
    );
}

#[test]
fn a_referee_that_removes_wal_ends_the_durability() {
    let builder = Cluster::builder().nodes(2).referee_with_wal().sync_standbys(1);
    scenario(test_name!(), builder, |operator, leader, referee| {
        let (follower, operator) = (operator.node, Operator { node: leader, ..*operator });
        let in_force = |level| {
            leader.wait_biha_value("the level", "SELECT in_force FROM biha.durability()", level, LONG_ENOUGH)
        };
        referee.append("postgresql.auto.conf", "max_slot_wal_keep_size = 2MB\n")?;
        referee.signal(Signal::HUP)?;
        follower.stop(StopMode::Fast)?;
        in_force("node")?;
        write_wal(leader, 8)?;
        in_force("async")?;
        operator.solves(Code::DurabilityDegraded, "error", |_| follower.start())?;
        in_force("node")
    });
}

#[test]
fn evicted_nodes_return_although_the_password_has_changed() {
    scenario(
        test_name!(),
        Cluster::builder().setting("biha.autoreclone", "off"),
        |operator, leader, other| {
            place(operator.cluster, &["north", "south", "north"])?;
            let password = "SELECT rolpassword FROM pg_authid WHERE rolname = 'biha_replication_user'";
            let has_changed = format!("SELECT ({password}) <> '{}'", leader.value(password)?);
            operator.cluster.settle()?;
            operator.node.kill_all()?;
            leader.biha("SELECT biha.rotate('password')")?;
            leader.wait_value("the new password", &has_changed, "t", LONG_ENOUGH)?;
            leader.query("CREATE TABLE only_north (); COMMIT; CHECKPOINT")?;
            other.kill_all().and_then(|()| leader.kill_all())?;
            operator.node.start()?;
            wait_until("a forced quorum", LONG_ENOUGH, || {
                operator.runs(&["switchover", "--to-site", "south", "--force", "--reason", "fire"])
            })?;
            operator.solves(Code::NodeEvicted, "warning", |_| {
                operator.node.set("pre_auth_delay", "1s")?;
                leader.start().and_then(|()| other.start())
            })?;
            operator.cluster.settle()?;
            operator.node.set("pre_auth_delay", "0")
        },
    );
}

#[test]
fn doctor_tries_each_http_endpoint() {
    run(test_name!(), with_http().nodes(2), &[], |cluster, _| {
        cluster.network()?.drop_matching(2, &format!("tcp dport {}", http::PORT))?;
        let said = crate::membership::sites::bihactl(cluster, cluster.node(1), "doctor", &[])?.1;
        ensure!(said.contains(&format!("{}/liveness", http::address(cluster.node(2))?)), "{said}");
        Ok(())
    });
}

//! A leader that sends heartbeats but serves no clients is replaced without a loss. One that is merely overloaded stays.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{Session, query, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::netns::nft;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::run::{output, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{wait_for, wait_until};
use biha_health::Code;
use rustix::process::Signal;

use crate::common::{
    LONG_ENOUGH, failover_lines, fault_lines, judge_failover, shell, wait_process, wait_severity,
};
use crate::failovers::busy_leader::fill;

/// How long each kind of overload lasts: several times `biha.watchdog_timeout`.
const OVERLOAD: Duration = Duration::from_secs(3);

const CONNECTIONS_TAKEN: Expected =
    expect("FATAL:  remaining connection slots are reserved for the members", "it is full");

fn builder() -> Builder {
    with_http().setting("biha.watchdog_timeout", "1s")
}

fn lines(more: &[Expected]) -> Vec<Expected> {
    let failed = [
        expect("WARNING:  this server cannot start new sessions: ", "the probe fails"),
        expect("WARNING:  this server does not complete commits: ", "the probe fails"),
    ];
    [&failover_lines(), &failed[..], more].concat()
}

/// The number of sessions in the probe's database so far.
fn logins(observer: &Session) -> Result<u64> {
    Ok(single(observer.query("SELECT sessions FROM pg_stat_database WHERE datname = 'biha_db'")?)?.parse()?)
}

/// Waits until that number has not changed for `duration`, and returns the number.
fn await_pause(observer: &Session, duration: Duration) -> Result<u64> {
    let (mut count, mut since) = (0, Instant::now());
    wait_until("the logins to pause", LONG_ENOUGH, || {
        if std::mem::replace(&mut count, logins(observer)?) != count {
            since = Instant::now();
        }
        ensure!(since.elapsed() > duration, "the probe logs in");
        Ok(count)
    })
}

/// Waits until another node leads and the history gives this cause.
fn await_replacement<'a>(cluster: &'a Cluster, old: &Node, cause: &str) -> Result<&'a Node> {
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    old.wait_log(0, &format!("DEMOTED: the leader {cause}"), LONG_ENOUGH)?;
    Ok(new)
}

#[test]
fn a_hung_postmaster_and_a_smart_shutdown_lose_no_commit() {
    run(test_name!(), builder(), &lines(&[]), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        let fault = Instant::now();
        old.signal(Signal::STOP)?;
        let second = await_replacement(cluster, old, "cannot start new sessions")?;
        figures.time("hung postmaster replaced after", fault.elapsed());
        old.signal(Signal::CONT)?;
        cluster.settle()?;

        let _pooled = Session::open(&second.address, "postgres", LONG_ENOUGH)?;
        let fault = Instant::now();
        second.signal(Signal::TERM)?;
        await_replacement(cluster, second, "cannot start new sessions")?;
        figures.time("smart shutdown replaced after", fault.elapsed());
        second.wait_gone(LONG_ENOUGH)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        second.start()?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn an_elected_node_whose_postmaster_hangs_gives_way() {
    run(test_name!(), builder(), &lines(&[]), |cluster, _| {
        let old = cluster.settle()?;
        let [hung, healthy] = cluster.others(old.id)[..] else { bail!("the cluster must have three nodes") };
        let point = PausePoint::arm(hung, "promotion")?;
        cluster.set_leader(old, hung.id)?;
        let agent = point.reached()?;
        // The next election needs the hung node's vote.
        old.kill_all()?;
        hung.signal(Signal::STOP)?;
        process::signal(agent, Signal::CONT)?;
        hung.wait_log(0, "the promotion failed: the postmaster does not respond", LONG_ENOUGH)?;
        healthy.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        hung.kill_all()
    });
}

/// A library in `session_preload_libraries` is missing, so each new session ends after its authentication.
#[test]
fn in_service_mode_the_failure_is_shown_and_a_follower_orders_the_switchover() {
    let missing = [
        expect("FATAL:  could not access file \"missing\"", "the fault"),
        expect("ERROR:  node * cannot start new sessions", "a switchover to that node is refused"),
    ];
    run(test_name!(), builder(), &lines(&missing), |cluster, _| {
        let old = cluster.leader()?;
        let follower = cluster.others(old.id)[0];
        old.biha("SELECT biha.service_mode(true)")?;
        old.set("session_preload_libraries", "missing")?;
        let shown = "SELECT coalesce(string_agg(probe_failure, ', '), '') FROM biha.status_v";
        let failure = format!("node {} cannot start new sessions", old.id);
        follower.wait_biha_value("the failure to be shown", shown, &failure, LONG_ENOUGH)?;
        for (path, status) in [("/primary", 503), ("/health", 503), ("/liveness", 200)] {
            ensure!(http::status(old, path)? == status, "{path} does not answer {status}");
        }
        ensure!(http::metric(old, "biha_probe_failing{check=\"sessions\"}")? == 1.0);

        let status =
            output(follower.runner.command(&cluster.bihactl).args(["status", "-D"]).arg(&follower.data))?;
        let said = String::from_utf8_lossy(&status.stderr);
        ensure!(status.status.code() == Some(1) && said.contains(&failure), "bihactl status says: {said}");

        let mut switchover = follower.runner.command(&cluster.bihactl);
        run_program(
            switchover.args(["switchover", "--to", &follower.id.to_string(), "-D"]).arg(&follower.data),
        )?;
        follower.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        follower.wait_biha_value("the failure of the former leader", shown, &failure, LONG_ENOUGH)?;
        let back = follower.biha(&format!("SELECT biha.set_leader({})", old.id));
        ensure!(
            back.is_err_and(|error| format!("{error:#}").contains(&failure)),
            "the failing node may lead"
        );
        Ok(())
    });
}

/// The logging collector hangs, as on a stalled volume. The probe's own sessions log nothing, so they still work.
#[test]
fn a_leader_whose_log_takes_no_output_is_replaced() {
    run(test_name!(), builder().setting("logging_collector", "on"), &lines(&[]), |cluster, figures| {
        let old = cluster.leader()?;
        let logger = wait_process(old, "logger", LONG_ENOUGH)?.pid;
        old.query("CREATE TABLE t AS SELECT 1 n")?;
        process::signal(logger, Signal::STOP)?;
        let fault = Instant::now();
        let flood = "DO $$ BEGIN RAISE LOG '%', repeat('x', 1000000); END $$";
        ensure!(
            query(&old.address, "postgres", flood, Duration::from_secs(1)).is_err(),
            "the log is not blocked"
        );
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("replaced after", fault.elapsed());
        ensure!(new.value("SELECT n FROM t")? == "1");
        process::signal(logger, Signal::CONT)?;
        cluster.settle().map(drop)
    });
}

/// A process is stopped while it holds the lock for writing WAL. `commit_delay` makes it sleep there.
#[test]
fn a_leader_whose_commits_hang_is_replaced() {
    let builder = builder().setting("fsync", "on").setting("commit_siblings", "0");
    run(test_name!(), builder, &lines(&[]), |cluster, figures| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE delayed (n int)")?;
        let oracle = Oracle::start(cluster, Load { workers: 1, ..Load::default() })?;
        let observer = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        let holder = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        let pid: i32 = single(holder.query("SELECT pg_backend_pid()")?)?.parse()?;
        holder.query("SET commit_delay = 100000")?;
        let fault = thread::scope(|scope| {
            // The loop ends with the leadership.
            scope.spawn(move || while holder.query("INSERT INTO delayed VALUES (1)").is_ok() {});
            let blocked =
                "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'WALWrite' AND backend_xid IS NOT NULL";
            let stop_in_delay = || {
                process::signal(pid, Signal::STOP)?;
                sleep(Duration::from_millis(200));
                if observer.query(&format!("{blocked} AND pid <> {pid}"))?.is_empty() {
                    process::signal(pid, Signal::CONT)?;
                    bail!("the process did not hold the lock");
                }
                Ok(Instant::now())
            };
            let replaced = wait_until("commits to hang", LONG_ENOUGH, stop_in_delay).and_then(|fault| {
                await_replacement(cluster, old, "does not complete commits").map(|_| fault)
            });
            process::signal(pid, Signal::TERM)?;
            process::signal(pid, Signal::CONT)?;
            replaced
        })?;
        figures.time("replaced after", fault.elapsed());
        oracle.wait_acks(20, LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn a_leader_behind_a_firewall_is_replaced_by_a_node_that_the_others_reach() {
    require(Need::Network);
    run(test_name!(), builder(), &lines(&[]), |cluster, figures| {
        let close = |node: &Node, packets: &str| {
            let rule = format!("iifname eth0 tcp dport {} {packets} drop", node.address.port);
            nft(
                node.runner.namespace.as_deref().context("no namespace")?,
                &format!("add rule ip biha losing {rule}\n"),
            )
        };
        let old = cluster.leader()?;
        let (also_closed, open) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(20, LONG_ENOUGH)?;

        // As most firewalls do, this one lets established connections continue.
        let fault = Instant::now();
        close(also_closed, "tcp flags syn")?;
        close(old, "tcp flags syn")?;
        open.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        figures.time("handed over after", fault.elapsed());
        old.wait_log(0, "DEMOTED: the leader is not reachable at its PostgreSQL port", LONG_ENOUGH)?;
        cluster.heal()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        cluster.settle()?;

        let fault = Instant::now();
        close(open, "")?;
        await_replacement(cluster, open, "is not reachable at its PostgreSQL port")?;
        cluster.heal()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        judge_failover(cluster, oracle, fault, figures)
    });
}

/// Overloads the leader in three ways, each for `duration`. The cluster must have a synchronous standby.
fn overload(leader: &Node, admin: &Session, duration: Duration) -> Result<()> {
    // Every login waits for this lock.
    admin.query("BEGIN; LOCK pg_authid")?;
    sleep(duration);
    admin.query("COMMIT")?;

    // All connections are taken, and wait in a lock queue.
    admin.query("CREATE TABLE IF NOT EXISTS waiting (n int)")?;
    let clients = fill(leader)?;
    admin.query("BEGIN; LOCK waiting")?;
    let insert = "INSERT INTO waiting VALUES (1)";
    let clients = query_meanwhile(clients, [insert].into_iter().cycle(), || {
        sleep(duration);
        admin.query("COMMIT").map(drop)
    })?;

    // A commit waits for standbys, a checkpoint does not end, and the other sessions keep the CPUs busy.
    let mut stopped = leader.freeze_walsenders()?;
    stopped.extend(leader.processes_titled("checkpointer").iter().map(|process| process.pid));
    stopped.iter().try_for_each(|pid| process::signal(*pid, Signal::STOP))?;
    let seconds = duration.as_secs();
    let spin = format!("DO $$ BEGIN WHILE clock_timestamp() < now() + '{seconds} s' LOOP END LOOP; END $$");
    let busy = std::iter::repeat_n(spin.as_str(), usize::try_from(seconds)?);
    let resume = || {
        sleep(duration);
        stopped.iter().try_for_each(|pid| process::signal(*pid, Signal::CONT))
    };
    query_meanwhile(clients, [insert, "CHECKPOINT"].into_iter().chain(busy), resume).map(drop)
}

/// Runs one statement in each session while `action` runs. Returns the sessions that have run one.
fn query_meanwhile<'a>(
    sessions: Vec<Session>,
    statements: impl Iterator<Item = &'a str>,
    action: impl FnOnce() -> Result<()>,
) -> Result<Vec<Session>> {
    thread::scope(|scope| {
        let start =
            |(session, sql): (Session, &'a str)| scope.spawn(move || session.query(sql).map(|_| session));
        let threads: Vec<_> = sessions.into_iter().zip(statements).map(start).collect();
        action()?;
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

/// The overload stops the WAL senders, so waiting commits and missing streams are real.
const ALARMS: &str = "SELECT code, detail FROM biha.problems() WHERE severity IN ('critical', 'error') AND code NOT IN ('commits_waiting', 'not_streaming')";

/// With the default timeouts, for `MINUTES` (60).
#[test]
#[ignore = "make soak SOAK=overload"]
fn an_hour_of_overload_raises_no_alarm() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &[CONNECTIONS_TAKEN], |cluster, figures| {
        let minutes: u64 = std::env::var("MINUTES").map_or(Ok(60), |text| text.parse())?;
        let leader = cluster.leader()?;
        let (term, begun) = (leader.own_status()?.term, Instant::now());
        let admin = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        let observer = Session::open(&leader.address, "biha_db", LONG_ENOUGH)?;
        observer.query(ALARMS)?;
        let mut cycles = 0;
        while begun.elapsed() < Duration::from_secs(60 * minutes) {
            let alarms = thread::scope(|scope| {
                let load = scope.spawn(|| overload(leader, &admin, Duration::from_secs(15)));
                let mut alarms = Vec::new();
                while !load.is_finished() {
                    alarms.extend(observer.query(ALARMS)?);
                    sleep(Duration::from_millis(500));
                }
                load.join().expect("no panic").map(|()| alarms)
            })?;
            ensure!(alarms.is_empty(), "{alarms:?}");
            ensure!(
                cluster.settle()?.own_status()?.term == term,
                "the leader was replaced in cycle {cycles}"
            );
            cycles += 1;
        }
        figures.note("cycles", cycles);
        Ok(())
    });
}

#[test]
fn overload_is_no_failure_and_the_probe_leaves_no_trace() {
    let mut builder = builder().sync_standbys(1);
    for name in ["log_connections", "log_disconnections", "log_duration"] {
        builder = builder.setting(name, "on");
    }
    let mut expected = failover_lines();
    expected.push(CONNECTIONS_TAKEN);
    run(test_name!(), builder.setting("log_statement", "all"), &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let term = leader.own_status()?.term;
        let admin = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        // New connections keep the server from being idle.
        let sessions = || logins(&Session::open(&leader.address, "postgres", LONG_ENOUGH)?);
        let (mark, before) = (leader.log_mark(), sessions()?);
        wait_until("three probes", LONG_ENOUGH, || {
            ensure!(sessions()? >= before + 3, "too few sessions");
            Ok(())
        })?;
        let log = leader.log_since(mark)?;
        ensure!(
            !log.contains("biha_replication_user") && !log.contains("fastpath"),
            "the probe is logged:\n{log}"
        );

        overload(leader, &admin, OVERLOAD)?;

        leader.prepend("pg_hba.conf", "host biha_db biha_replication_user all reject\n")?;
        admin.query("SELECT pg_reload_conf()")?;
        sleep(OVERLOAD);
        ensure!(leader.own_status()?.term == term, "the leader was replaced");
        ensure!(
            !leader.log_since(mark)?.contains("rejects connection"),
            "the refusal of the probe is logged"
        );
        Ok(())
    });
}

#[test]
fn the_probe_pauses_on_an_idle_server_until_a_client_leaves_a_trace() {
    // The probe looks for traces after each period, and logs in to an idle server after 18 periods.
    const PERIOD: Duration = Duration::from_secs(1);
    let builder =
        Cluster::builder().nodes(1).setting("biha.watchdog_timeout", "3s").setting("autovacuum", "off");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        // The checks would make the postmaster start a process.
        node.query("CREATE DATABASE shop IS_TEMPLATE true")?;
        let pooled = Session::open(&node.address, "shop", LONG_ENOUGH)?;
        pooled.query("ALTER DATABASE postgres IS_TEMPLATE true")?;
        let traces: [&dyn Fn() -> bool; 3] = [
            &|| pooled.query("SELECT 1 / 0").is_err(),
            &|| Session::open(&node.address, "shop", LONG_ENOUGH).is_ok(),
            &|| pooled.query("SET log_min_messages = panic").is_ok() && pooled.query("SELECT 1 / 0").is_err(),
        ];
        for leave_trace in traces {
            let before = await_pause(&pooled, 3 * PERIOD)?;
            ensure!(leave_trace());
            wait_for("the next login", 12 * PERIOD, || logins(&pooled).is_ok_and(|count| count != before))?;
        }
        Ok(())
    });
}

/// The setting is replicated, and leaves no trace on the idle followers.
#[test]
fn idle_followers_notice_a_fault_that_they_share_with_the_leader() {
    run(
        test_name!(),
        Cluster::builder().setting("biha.watchdog_timeout", "5s"),
        &fault_lines(),
        |cluster, _| {
            let leader = cluster.settle()?;
            let admin = Session::open(&leader.address, "biha_db", LONG_ENOUGH)?;
            let connect = |node: &Node| Session::open(&node.address, "postgres", LONG_ENOUGH);
            let observers = cluster.others(leader.id).into_iter().map(connect).collect::<Result<Vec<_>>>()?;
            observers
                .iter()
                .try_for_each(|observer| await_pause(observer, Duration::from_secs(4)).map(drop))?;
            admin.query("ALTER ROLE ALL SET session_preload_libraries = missing")?;
            ensure!(connect(leader).is_err());
            wait_for("all probes to fail", LONG_ENOUGH, || {
                admin.query("SELECT id FROM biha.probe_failures()").is_ok_and(|rows| rows.len() == 3)
            })?;
            // This fails if the leader has handed over.
            admin.query("ALTER ROLE ALL RESET ALL")?;
            cluster.settle().map(drop)
        },
    );
}

#[test]
fn the_probe_logs_in_where_the_rules_require_tls() {
    let missing = [expect("FATAL:  could not access file \"missing\"", "the fault")];
    run(test_name!(), builder().nodes(1).encrypted(), &lines(&missing), |cluster, _| {
        let node = cluster.leader()?;
        node.prepend("pg_hba.conf", "hostnossl all biha_replication_user all reject\n")?;
        node.set("session_preload_libraries", "missing")?;
        node.wait_log(0, "this server cannot start new sessions: could not access file", LONG_ENOUGH)
    });
}

/// The rules admit the probe without TLS, but clients can require TLS.
#[test]
fn a_server_that_completes_no_tls_handshake_fails_the_probe() {
    let builder = Cluster::builder().nodes(1).setting("biha.watchdog_timeout", "1s");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        shell(
            node,
            "openssl req -x509 -newkey rsa:2048 -nodes -keyout server.key -out server.crt -subj /CN=db; chmod 600 server.key",
        )?;
        node.set("ssl_max_protocol_version", "TLSv1.2")?;
        node.set("ssl_ciphers", "ECDHE-ECDSA-AES256-GCM-SHA384")?;
        node.set("ssl", "on")?;
        node.wait_log(0, "no TLS handshake succeeds", LONG_ENOUGH)?;
        wait_severity(node, Code::ProbeFailing, "critical", || Ok(()))?;
        // Only libpq has this cipher.
        node.set("ssl_ciphers", "ECDHE-RSA-AES256-SHA384")?;
        wait_severity(node, Code::ProbeFailing, "", || Ok(()))
    });
}

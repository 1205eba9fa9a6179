//! `bihactl verify` and `biha.verify()` find the node whose data differs, while clients write.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{IN_PLACE, LONG_ENOUGH, diverge, failover_lines};
use crate::membership::sites::bihactl;
use crate::monitoring::doctor::reload;
use crate::verification::verified_repairs::inject;

/// The exit statuses.
const EQUAL: i32 = 0;
const DIFFERENT: i32 = 1;
const FAILED: i32 = 2;
const INCOMPLETE: i32 = 4;

const PAGE: u64 = 8192;
/// The block that [`lose_write`] makes outdated.
const BLOCK: u64 = 2;
const ROWS: &str = "SELECT n, 0 AS version FROM generate_series(1, 2000) n";

/// The output of `bihactl verify`, which must end with this status.
fn verify(cluster: &Cluster, node: &Node, options: &[&str], status: i32) -> Result<String> {
    let (code, said) = bihactl(cluster, node, "verify", options)?;
    ensure!(code == Some(status), "verify {options:?} has ended with {code:?} instead of {status}:\n{said}");
    Ok(said)
}

fn first_line_as_json(said: &str) -> Result<Value> {
    serde_json::from_str(said.lines().next().unwrap_or_default()).with_context(|| said.to_owned())
}

/// Node, database, relation and block of each row that is not equal.
fn places(cluster: &Cluster, node: &Node, options: &[&str], status: i32) -> Result<Value> {
    let report = first_line_as_json(&verify(cluster, node, &[options, &["--json"]].concat(), status)?)?;
    let rows =
        report["rows"].as_array().context("there are no rows")?.iter().filter(|row| row["result"] != "equal");
    let mut places: Vec<Value> =
        rows.map(|row| json!([row["node"], row["database"], row["relation"], row["block"]])).collect();
    // An absent node has a row for each kind of item.
    places.dedup();
    Ok(places.into())
}

fn expect_doctor(cluster: &Cluster, node: &Node, check: &str, verdict: &str, text: &str) -> Result<()> {
    let all = first_line_as_json(&bihactl(cluster, node, "doctor", &["--json"])?.1)?;
    let found: Vec<&Value> =
        all.as_array().into_iter().flatten().filter(|finding| finding["check"] == check).collect();
    ensure!(
        found.iter().any(|finding| finding["verdict"] == verdict && finding.to_string().contains(text)),
        "{found:?}"
    );
    Ok(())
}

fn wait_metric(node: &Node, name: &str) -> Result<()> {
    wait_until(name, LONG_ENOUGH, || {
        ensure!(http::metric(node, name)? > 0.0, "it is 0");
        Ok(())
    })
}

/// Gives a follower an outdated page with a valid checksum, as a disk does that loses a write.
fn lose_write(cluster: &Cluster, follower: &Node, database: &str, table: &str) -> Result<()> {
    let leader = cluster.leader()?;
    let session = Session::open(&leader.address, database, LONG_ENOUGH)?;
    let path = single(session.query(&format!("SELECT pg_relation_filepath($${table}$$)"))?)?;
    session.query(&format!("VACUUM (FREEZE) {table}"))?;
    session.query("CHECKPOINT")?;
    let mut page = [0; PAGE as usize];
    File::open(leader.data.join(&path))?.read_exact_at(&mut page, BLOCK * PAGE)?;
    session.query(&format!("DELETE FROM {table} WHERE ctid = '({BLOCK},1)'"))?;
    // After this, neither a hint bit nor the follower's restart replaces the page with a full image.
    session.query(&format!("VACUUM (FREEZE) {table}"))?;
    session.query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    follower.stop(StopMode::Fast)?;
    OpenOptions::new().write(true).open(follower.data.join(&path))?.write_all_at(&page, BLOCK * PAGE)?;
    follower.start()?;
    cluster.settle().map(drop)
}

/// Changes rows, files and catalogs until `done` is set.
fn churn(leader: &Node, done: &AtomicBool) -> Result<()> {
    let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
    while !done.load(Ordering::Relaxed) {
        for statement in [
            "CREATE TABLE brief AS TABLE t",
            "CREATE INDEX ON brief (n)",
            "UPDATE t SET version = version + 1 WHERE n % 7 = 0",
            "BEGIN; DELETE FROM t WHERE n < 500; ROLLBACK",
            "DELETE FROM brief WHERE n > 100",
            "VACUUM t, brief",
            "VACUUM FULL brief",
            "TRUNCATE brief",
            "DROP TABLE brief",
        ] {
            session.query(statement)?;
        }
    }
    Ok(())
}

#[test]
fn nodes_are_equal_under_load_and_absent_nodes_are_not_compared() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query(&format!("CREATE TABLE t AS {ROWS}; CREATE INDEX ON t (version)"))?;
        let (oracle, done) = (Oracle::start(cluster, Load::default())?, AtomicBool::new(false));
        thread::scope(|scope| {
            let load = scope.spawn(|| churn(leader, &done));
            let verified = verify(cluster, leader, &[], EQUAL)
                .and_then(|_| verify(cluster, follower, &["--database=postgres"], EQUAL));
            done.store(true, Ordering::Relaxed);
            load.join().map_err(|_| anyhow!("the load has panicked"))?.and(verified)
        })?;
        oracle.stop()?;

        let locker = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK t IN ACCESS EXCLUSIVE MODE; DELETE FROM t")?;
        verify(cluster, leader, &["--table=t"], EQUAL)?;
        locker.query("ROLLBACK")?;

        follower.query("SELECT pg_wal_replay_pause()")?;
        follower.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        leader.query("UPDATE t SET version = -1")?;
        let said = verify(cluster, leader, &["--table=t", "--max-lag=1"], INCOMPLETE)?;
        ensure!(
            said.contains(&format!("NOT COMPARED: node {}", follower.id)) && !said.contains("is equal"),
            "{said}"
        );
        follower.stop(StopMode::Fast)?;
        let found = places(cluster, leader, &["--table=t"], INCOMPLETE)?;
        ensure!(found == json!([[follower.id, null, null, null]]), "{found}");
        Ok(())
    });
}

#[test]
fn an_outdated_page_is_found_on_a_follower_and_on_the_leader() {
    const PARTITION: &str = r#""Odd schema"."it's, ""a"".part""#;
    let lines = [
        failover_lines(),
        vec![IN_PLACE, expect("WARNING:  the nodes hold different data", "the background comparison")],
    ]
    .concat();
    run(test_name!(), http::with_http().setting("allow_in_place_tablespaces", "on"), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let [stale, third] = cluster.others(leader.id)[..] else {
            return Err(anyhow!("two followers are needed"));
        };
        leader.query("CREATE TABLESPACE space LOCATION ''")?;
        leader.query("CREATE DATABASE \"my shop\" STRATEGY file_copy")?;
        Session::open(&leader.address, "my shop", LONG_ENOUGH)?.query(&format!(
            "CREATE SCHEMA \"Odd schema\"; CREATE TABLE orders (n int, version int) PARTITION BY RANGE (n); \
             CREATE TABLE {PARTITION} PARTITION OF orders DEFAULT TABLESPACE space; \
             INSERT INTO orders {ROWS}; CREATE TABLE intact AS {ROWS}"
        ))?;
        lose_write(cluster, stale, "my shop", PARTITION)?;
        expect_doctor(cluster, leader, "verification", "not_checked", "not been compared")?;

        leader.set("biha.verify_interval", "1")?;
        wait_metric(third, "biha_verification_result{result=\"different\"}")?;
        leader.set("biha.verify_interval", "0")?;
        wait_metric(third, "biha_verification_timestamp_seconds")?;
        verify(cluster, leader, &["--table=intact"], EQUAL)?;
        expect_doctor(cluster, leader, "verification", "error", "my shop")?;

        let page_on = |node: Option<u32>| json!([node, "my shop", PARTITION, BLOCK]);
        for selection in [["--database", "my shop"], ["--table", "ORDERS"], ["--table", PARTITION]] {
            let found = places(cluster, third, &selection, DIFFERENT)?;
            ensure!(found == json!([page_on(Some(stale.id))]), "{selection:?}: {found}");
        }

        for (command, options) in [
            ("status", &[][..]),
            ("switchover", &["--to", &stale.id.to_string(), "--force", "--reason=a test"]),
        ] {
            let (_, said) = bihactl(cluster, leader, command, options)?;
            ensure!(
                said.contains("data_differs") || said.contains("the last verification found different data"),
                "{command}: {said}"
            );
        }
        cluster.settle()?;
        let said = verify(cluster, third, &["--table=orders"], DIFFERENT)?;
        let line = format!(
            "DIFFERENT: node {}, database \"my shop\", relation {PARTITION}, block {BLOCK}: ",
            stale.id
        );
        ensure!(said.starts_with(&line) && said.contains("bihactl switchover"), "{said}");

        third.stop(StopMode::Fast)?;
        let found = places(cluster, stale, &["--table=orders"], DIFFERENT)?;
        ensure!(found == json!([page_on(None), [third.id, null, null, null]]), "without a majority: {found}");
        Ok(())
    });
}

#[test]
fn the_comparison_is_throttled_canceled_and_refused() {
    let lines = [
        expect("ERROR:  *nowhere* does not exist", "an unknown database or table"),
        expect("ERROR:  invalid size", "an invalid rate"),
        expect("ERROR:  permission denied for function verify", "a role without rights"),
        expect("ERROR:  canceling statement due to user request", "Ctrl-C"),
        expect("FATAL:  connection to client lost", "the same"),
        expect("ERROR:  the verification was canceled", "the client can exit before its request arrives"),
    ];
    run(test_name!(), Cluster::builder().nodes(2).referee(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        leader.prepend("pg_hba.conf", "local all watcher,manager trust\n")?;
        reload(leader)?;
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 100000) n")?;
        verify(cluster, cluster.referee(), &["--table=t"], EQUAL)?;
        for option in ["--database=nowhere", "--table=nowhere", "--max-rate=nowhere"] {
            let report = first_line_as_json(&verify(cluster, leader, &[option, "--json"], FAILED)?)?;
            ensure!(
                report["result"] == "error" && report["error"].to_string().contains("nowhere"),
                "{report}"
            );
        }

        leader.query("CREATE ROLE watcher LOGIN IN ROLE biha_monitoring")?;
        let said = verify(cluster, leader, &["-U", "watcher"], FAILED)?;
        ensure!(said.contains("may not compare"), "{said}");
        let refusal = leader
            .biha("SET ROLE watcher; SELECT biha.verify()")
            .err()
            .context("the role may call the function")?;
        ensure!(sqlstate(&refusal).as_deref() == Some("42501"), "{refusal:#}");

        // The table has 3.5 MB, so the comparison outlasts the role's timeout. script(1) provides a terminal.
        leader.query("CREATE ROLE manager LOGIN IN ROLE \"BIHA_CLUSTER_MANAGEMENT_ROLE\"; ALTER ROLE manager SET statement_timeout = '2s'")?;
        let throttled = format!(
            "TERM=xterm {} verify -D {} -U manager -t t --max-rate 1MB",
            cluster.bihactl.display(),
            leader.data.display()
        );
        let started = Instant::now();
        let screen = run_program(leader.runner.command("script").args(["-qec", &throttled, "/dev/null"]))?;
        ensure!(started.elapsed() > Duration::from_secs(3), "the rate was exceeded");
        ensure!(screen.contains("\r[#") && screen.contains("the data is equal"), "{screen:?}");

        let mut endless = leader.runner.command(&cluster.bihactl);
        endless.args(["verify", "--max-rate=8kB", "-D"]).arg(&leader.data);
        let mut endless = Running::start(&mut endless, &cluster.directory.join("verify.out"))?;
        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE starts_with(query, 'SELECT * FROM biha.verify(') AND state = 'active'";
        leader.wait_value("the comparison", sessions, "1", LONG_ENOUGH)?;
        endless.signal(Signal::INT)?;
        ensure!(endless.0.wait()?.code() == Some(FAILED), "an interrupted comparison has a result");
        leader.wait_value("the cancellation", sessions, "0", LONG_ENOUGH)?;

        leader.biha("ALTER FUNCTION biha.verify RENAME TO absent")?;
        leader.biha("UPDATE pg_extension SET extversion = '0.4.0' WHERE extname = 'biha'")?;
        let said = verify(cluster, leader, &[], FAILED)?;
        ensure!(said.contains("ALTER EXTENSION biha UPDATE"), "{said}");
        Ok(())
    });
}

#[test]
fn status_doctor_and_metrics_show_a_pending_repair() {
    run(test_name!(), http::with_http(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let hold = inject(old, "hold-verification")?;
        diverge(old, 100)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        wait_metric(old, "biha_repair_verification_state{state=\"pending\"}")?;
        wait_until("the node to follow", LONG_ENOUGH, || {
            let (code, said) = bihactl(cluster, new, "status", &["--wait=0"])?;
            let warning = format!("the last repair of node {} is not verified yet", old.id);
            ensure!(
                code == Some(1) && said.contains(&warning) && said.contains("repair_unverified"),
                "{code:?}: {said}"
            );
            Ok(())
        })?;
        expect_doctor(cluster, new, "repair_verification", "warning", "not verified yet")?;

        std::fs::remove_file(hold)?;
        let (code, said) = bihactl(cluster, new, "status", &["--wait"])?;
        ensure!(code == Some(0), "{code:?}: {said}");
        expect_doctor(cluster, new, "repair_verification", "ok", "is verified")?;
        wait_metric(old, "biha_repair_verification_state{state=\"verified\"}")
    });
}

/// Each flag makes a deleted row visible or unreadable, although `wal_consistency_checking` ignores that flag.
#[test]
fn wrong_flags_of_a_deleted_row_are_found() {
    // The only row of a page takes its last 32 bytes. The offsets are those of `pd_flags` and `t_infomask`.
    const FLAGS: [(&str, usize, u16); 3] =
        [("all_visible", 10, 0x4), ("lock_only", 8180, 0x80), ("is_multi", 8180, 0x1000)];
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        for (table, ..) in FLAGS {
            leader.query(&format!("CREATE TABLE {table} AS SELECT 1; DELETE FROM {table}"))?;
        }
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        node.stop(StopMode::Fast)?;
        for (table, offset, flag) in FLAGS {
            let file = node.data.join(leader.value(&format!("SELECT pg_relation_filepath('{table}')"))?);
            let mut page = fs::read(&file)?;
            page[offset..].iter_mut().zip(flag.to_ne_bytes()).for_each(|(byte, bits)| *byte |= bits);
            fs::write(file, page)?;
        }
        for action in ["--disable", "--enable"] {
            run_program(node.program("pg_checksums").arg(action).arg(&node.data))?;
        }
        node.start()?;
        cluster.settle()?;
        let found = leader.biha_value(&format!(
            "SELECT string_agg(relation, ' ' ORDER BY relation) FROM biha.verify('{{postgres}}') WHERE result = 'different' AND node = {}",
            node.id
        ))?;
        ensure!(found == "public.all_visible public.is_multi public.lock_only", "{found}");
        Ok(())
    });
}

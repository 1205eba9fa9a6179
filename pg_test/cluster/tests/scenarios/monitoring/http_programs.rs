//! The examples in examples/ work with the real programs, through a switchover and a crash: HAProxy, Prometheus' checker, and
//! a browser that shows the status page.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::browser::Browser;
use biha_cluster_tests::client::{Address, query, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::{judges_times, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};

/// Longest pause of writes through HAProxy, which asks twice a second.
const OUTAGE: Duration = Duration::from_secs(3);

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(name)
}

/// The example with this cluster's addresses in the place of db1, db2 and db3.
fn haproxy_configuration(cluster: &Cluster) -> Result<PathBuf> {
    let mut text = fs::read_to_string(example("haproxy.cfg"))?;
    for node in cluster.nodes() {
        let place = format!("{}:{}", node.address.host, node.address.port);
        text = text.replace(&format!("db{}:5432", node.id), &place);
    }
    ensure!(!text.contains(":5432"), "the example has other nodes than db1, db2 and db3");
    let file = cluster.directory.join("haproxy.cfg");
    fs::write(&file, text)?;
    Ok(file)
}

#[test]
fn haproxy_leads_to_the_leader() {
    let name = test_name!();
    let haproxy = tools::program("haproxy");
    run(name, with_http(), &failover_lines(), |cluster, figures| {
        let mut command = Command::new(haproxy);
        command.arg("-db").arg("-f").arg(haproxy_configuration(cluster)?);
        let _haproxy = Running::start(&mut command, &cluster.directory.join("haproxy.log"))?;
        let at = |port| Address { host: "127.0.0.1".into(), port };
        let is_standby =
            |port| query(&at(port), "postgres", "SELECT pg_is_in_recovery()", LONG_ENOUGH).and_then(single);
        for (port, expected) in [(5000, "f"), (5001, "t")] {
            wait_until(&format!("port {port}"), LONG_ENOUGH, || {
                ensure!(is_standby(port)? == expected, "it leads to a server of the other kind");
                Ok(())
            })?;
        }
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.set_hosts(vec![at(5000)]);
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let old = cluster.leader()?;
        let switchover = Instant::now();
        cluster.set_leader(old, cluster.others(old.id)[0].id)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        let crash = Instant::now();
        old.kill_postmaster()?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(is_standby(5001)? == "t", "port 5001 leads to the leader");
        old.wait_gone(LONG_ENOUGH)?;
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let record = oracle.stop()?;
        for (what, outage) in
            [("switchover", record.outage_between(switchover, crash)), ("crash", record.outage(crash))]
        {
            figures.time(&format!("outage, {what}:"), outage);
            ensure!(outage < OUTAGE || !judges_times(), "{what}: no write came through for {outage:?}");
        }
        expect_no_loss(&judge(cluster, &record)?)
    });
}

/// The metrics of leader and follower, and the alerts.
#[test]
fn promtool_finds_nothing_to_say() {
    let name = test_name!();
    let promtool = tools::program("promtool");
    let alerts = fs::read_to_string(example("alerts.yml")).unwrap();
    let dashboard = fs::read_to_string(example("grafana-dashboard.json")).unwrap();
    run(
        name,
        with_http().setting("archive_mode", "on").setting("archive_command", "true"),
        &failover_lines(),
        |cluster, figures| {
            run_program(Command::new(&promtool).args(["test", "rules"]).arg(example("alerts.test.yml")))?;
            run_program(Command::new(&promtool).args(["check", "config"]).arg(example("prometheus.yml")))?;
            let old = cluster.leader()?;
            cluster.set_leader(old, cluster.others(old.id)[0].id)?;
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            leader.value("SELECT pg_create_physical_replication_slot('backup', true)")?;
            wait_until("the slot to be shown", LONG_ENOUGH, || {
                let answer = http::ask(http::address(leader)?, "GET", "/metrics")?;
                ensure!(answer.body.contains("biha_kept_slot_ready{"), "it is not");
                // This needs a rate of WAL, which the agent measures once a second.
                leader.query("SELECT pg_logical_emit_message(true, 'biha', 'more')")?;
                ensure!(answer.body.contains("biha_slot_left_seconds{"), "it has no forecast");
                Ok(())
            })?;
            let mut known = String::new();
            for node in cluster.nodes() {
                let answer = http::ask(http::address(node)?, "GET", "/metrics")?;
                let file = cluster.directory.join(format!("metrics{}", node.id));
                fs::write(&file, &answer.body)?;
                let said = run_program(
                    Command::new(&promtool).args(["check", "metrics"]).stdin(fs::File::open(&file)?),
                )?;
                ensure!(said.trim().is_empty(), "promtool says of node {}:\n{said}", node.id);
                known += &answer.body;
            }
            let is_name = |c: char| c.is_ascii_lowercase() || c == '_';
            let used = [alerts, dashboard].join(" ");
            let used = used.split(|c| !is_name(c)).filter(|word| word.starts_with("biha_"));
            for metric in used {
                ensure!(
                    known.contains(&format!("\n{metric}")) || known.starts_with(metric),
                    "there is no {metric}"
                );
            }
            let switchover = "biha_leader_change_seconds_sum{event=\"SWITCHOVER\",step=\"total\"}";
            figures.note("switchover by the metrics, s:", http::metric(leader, switchover)?);
            for (metric, expected) in [
                ("biha_primary", 1.0),
                ("biha_term", f64::from(leader.own_status()?.term)),
                ("biha_leader_id", f64::from(leader.id)),
                ("biha_voters_online", 3.0),
                ("biha_events_total{event=\"SWITCHOVER\"}", 1.0),
                ("biha_node_state{state=\"LEADER_RW\"}", 1.0),
                ("biha_node_state{state=\"FOLLOWER\"}", 0.0),
            ] {
                ensure!(http::metric(leader, metric)? == expected, "{metric} is not {expected}");
            }
            let sum = http::metric(leader, "biha_heartbeat_round_trip_seconds_sum")?;
            let count = http::metric(leader, "biha_heartbeat_round_trip_seconds_count")?;
            ensure!(count > 0.0 && sum > 0.0, "no heartbeat was timed");
            figures.note("mean round trip of heartbeats, ms:", format!("{:.2}", 1000.0 * sum / count));
            Ok(())
        },
    );
}

/// HTTPS shows the server's own certificate, a new one after a reload, and says nothing in the clear.
#[test]
fn curl_verifies_the_certificate() {
    let name = test_name!();
    let (curl, openssl) = (tools::program("curl"), tools::program("openssl"));
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  could not use \"*server.key\" for HTTPS", "what this is about"));
    run(name, with_http().nodes(1), &expected, |cluster, _| {
        let node = cluster.leader()?;
        let host = node.address.host.clone();
        let certificate = node.data.join("server.crt");
        let make_certificate = || {
            let mut command = node.runner.command(&openssl);
            command
                .args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=biha", "-days", "2"]);
            command.arg("-addext").arg(format!("subjectAltName=IP:{host}"));
            command.arg("-keyout").arg(node.data.join("server.key")).arg("-out").arg(&certificate);
            run_program(&mut command)
        };
        let ask_by = |newest: &str| {
            let mut command = Command::new(&curl);
            command
                .args([
                    "--silent",
                    "--show-error",
                    "--fail",
                    "--max-time",
                    "5",
                    "--tls-max",
                    newest,
                    "--cacert",
                ])
                .arg(&certificate);
            run_program(command.arg(format!("https://{host}:{}/primary", http::PORT)))
        };
        let ask = || ask_by("1.3");
        make_certificate()?;
        node.append("postgresql.conf", "biha.http_ssl = on\n")?;
        node.restart(StopMode::Fast)?;
        node.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let answer = wait_until("an answer over HTTPS", LONG_ENOUGH, ask)?;
        ensure!(answer.contains("\"role\":\"primary\""), "{answer}");
        ask_by("1.2").context("AWS's load balancers speak TLS 1.2")?;
        ensure!(http::status(node, "/primary").is_err(), "it answers in the clear");
        // biha itself reloads the configuration after a promotion, so a first renewal may take effect at once.
        wait_until("a renewal that has no effect without a reload", LONG_ENOUGH, || {
            make_certificate()?;
            ensure!(ask().is_err(), "the new certificate is already in use");
            Ok(())
        })?;
        node.query("SELECT pg_reload_conf()")?;
        wait_until("the new certificate", LONG_ENOUGH, ask)?;
        // A renewal that is only half done.
        let mark = node.log_mark();
        let mut renew = node.runner.command(&openssl);
        run_program(renew.args(["genrsa", "-out"]).arg(node.data.join("server.key")))?;
        node.query("SELECT pg_reload_conf()")?;
        node.wait_log(mark, "does not match the key", LONG_ENOUGH)?;
        ask().context("the former pair is not used any more")?;
        let mark = node.log_mark();
        fs::write(node.data.join("server.key"), "no key")?;
        node.query("SELECT pg_reload_conf()")?;
        node.wait_log(mark, "for HTTPS (biha.http_ssl)", LONG_ENOUGH)?;
        ask().context("the former certificate is not used any more").map(drop)
    });
}

/// What the page says in an element.
fn text(browser: &Browser, selector: &str) -> Result<String> {
    let text = browser.run(&format!("return document.querySelector('{selector}').textContent"))?;
    text.as_str().map(str::to_string).with_context(|| format!("no text in {selector}: {text}"))
}

#[test]
fn the_status_page_follows_a_failover() {
    let name = test_name!();
    let driver = tools::program("chromedriver");
    run(name, with_http(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let watched = cluster.others(old.id)[0];
        let browser = Browser::start(&driver, &cluster.directory)?;
        browser.open(&format!("http://{}/ui", http::address(watched)?))?;
        browser.run("window.untouched = true")?;
        wait_until("the page to show the leader", LONG_ENOUGH, || {
            let summary = text(&browser, "#summary")?;
            ensure!(summary == format!("Node {} is the leader", old.id), "{summary}");
            let estimate = text(&browser, "#failover-time")?;
            ensure!(estimate.contains("s after a crash"), "{estimate}");
            Ok(())
        })?;
        // BIHA_SCREENSHOTS names a directory for whoever wants to look.
        let pictures =
            env::var_os("BIHA_SCREENSHOTS").map_or_else(|| cluster.directory.clone(), PathBuf::from);
        browser.screenshot(1200, false, &pictures.join("healthy.png"))?;
        let fault = Instant::now();
        old.kill_postmaster()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        wait_until("the page to show the new leader", LONG_ENOUGH, || {
            let summary = text(&browser, "#summary")?;
            ensure!(summary.starts_with(&format!("Node {} is the leader", new.id)), "{summary}");
            Ok(())
        })?;
        figures.time("shown after", fault.elapsed());
        wait_until("the page to show its steps", LONG_ENOUGH, || {
            let change = text(&browser, "#change")?;
            ensure!(change.starts_with(&format!("Failover to node {}", new.id)), "{change}");
            let steps = text(&browser, "#steps")?;
            ensure!(steps.contains("detected") && steps.contains("promoted"), "{steps}");
            Ok(())
        })?;
        wait_until("the page to miss the old leader", LONG_ENOUGH, || {
            let members = text(&browser, "#members")?;
            ensure!(
                members.contains("offline") && text(&browser, "#problems")?.contains("member_offline"),
                "{members}"
            );
            Ok(())
        })?;
        browser.screenshot(1200, true, &pictures.join("failover-dark.png"))?;
        browser.screenshot(390, false, &pictures.join("failover-phone.png"))?;
        let wide = browser.run("return document.documentElement.scrollWidth > innerWidth")?;
        ensure!(wide == Value::Bool(false), "the page is wider than a phone");
        ensure!(browser.run("return window.untouched")? == Value::Bool(true), "the page was loaded again");
        // Whatever users could have typed is text.
        let hostile = "show({ node: 1, term: 2, events: [], change: null, name: '<img src=x>',
            problems: [{ code: 'slot_unused', severity: 'warning', detail: '<img src=x>', remedy: '<img src=x>' }],
            members: [{ id: 1, state: 'FOLLOWER', port: 1,
            host: '<img src=x onerror=document.title=1>', timeline: 1, lag: 0, silence_ms: null }] });
            return [document.querySelectorAll('img').length, document.querySelector('#members').textContent]";
        let shown = browser.run(hostile)?;
        ensure!(
            shown[0] == 0 && shown[1].as_str().is_some_and(|text| text.contains("<img src=x")),
            "{shown}"
        );
        Ok(())
    });
}

#[test]
fn a_metric_shows_that_commits_wait() {
    run(test_name!(), with_http().nodes(2).sync_standbys(1), &[], |cluster, _| {
        let leader = cluster.leader()?;
        let await_metric = |wanted| {
            wait_until("the metric", LONG_ENOUGH, || {
                ensure!(http::metric(leader, "biha_commits_waiting")? == wanted, "it is not {wanted}");
                Ok(())
            })
        };
        let senders = leader.freeze_walsenders()?;
        std::thread::scope(|scope| {
            let commit = scope.spawn(|| leader.query("CREATE TABLE t ()"));
            await_metric(1.0)?;
            senders.into_iter().try_for_each(|pid| signal(pid, Signal::CONT))?;
            commit.join().expect("no panic")
        })?;
        await_metric(0.0)
    });
}

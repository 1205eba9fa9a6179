//! Patroni's administrative requests work as curl sends them, and only for a role whose password the server has checked.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::output;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_until};
use serde_json::{Value, json};

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::bihactl;

const SUPERUSER: &str = "admin:first secret";
const MANAGER: &str = "boss:second:secret";
/// A superuser whom only a line below the cluster's rules admits.
const DEPUTY: &str = "deputy:fourth secret";
const STRANGER: &str = "nobody:third secret";
const ROLES: &str = "CREATE ROLE admin LOGIN SUPERUSER PASSWORD 'first secret';
    CREATE ROLE boss LOGIN PASSWORD 'second:secret' IN ROLE \"BIHA_CLUSTER_MANAGEMENT_ROLE\";
    ALTER ROLE boss SET default_transaction_isolation = serializable;
    ALTER ROLE admin SET default_transaction_read_only = on;
    CREATE ROLE deputy LOGIN SUPERUSER PASSWORD 'fourth secret';
    CREATE ROLE nobody LOGIN PASSWORD 'third secret'";
/// All other roles are trusted.
const RULE: &str = "host biha_db admin,boss,nobody samehost scram-sha-256\n";

/// Status and body. The status is 0 if there was no response.
type Answer = (u16, String);

fn send(mut curl: Command, url: &str, method: &str, options: &[&str]) -> Result<Answer> {
    curl.args(["-q", "-s", "--noproxy", "*", "-w", "\n%{http_code}", "-X", method, url]).args(options);
    let printed = String::from_utf8(output(&mut curl)?.stdout)?;
    let (body, status) = printed.rsplit_once('\n').context("curl has printed no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Sends a request such as `POST /reload` from the node's own host.
fn local(node: &Node, request: &str, options: &[&str]) -> Result<Answer> {
    let (method, path) = request.split_once(' ').context("no method")?;
    send(node.runner.command("curl"), &format!("http://127.0.0.1:{}{path}", http::PORT), method, options)
}

/// `POST /reload` from another host, as a manager.
fn remote_reload(node: &Node, scheme: &str) -> Result<Answer> {
    let url = format!("{scheme}://{}/reload", http::address(node)?);
    send(Command::new("curl"), &url, "POST", &["-k", "-u", MANAGER])
}

fn call(node: &Node, user: &str, request: &str, body: &Value) -> Result<Answer> {
    local(node, request, &["-u", user, "-d", &body.to_string()])
}

fn check(answer: Result<Answer>, status: u16, part: &str) -> Result<String> {
    let answer = answer?;
    ensure!(answer.0 == status && answer.1.contains(part), "expected {status} with {part:?}, got {answer:?}");
    Ok(answer.1)
}

/// For a request that restarts the node which answers it. The restart waits for the response only briefly.
fn check_before_restart(answer: Result<Answer>, part: &str) -> Result<()> {
    match answer? {
        (status, body) if !judges_times() && (status == 0 || body.starts_with("status unknown")) => Ok(()),
        answer => check(Ok(answer), 200, part).map(drop),
    }
}

fn name(node: &Node) -> String {
    format!("biha_node_{}", node.id)
}

#[test]
fn patronis_requests_administer_the_cluster() {
    require(Need::Program("curl".into()));
    let mut lines = failover_lines();
    lines.extend([
        expect("FATAL:  password authentication failed", "wrong passwords are tried"),
        expect("FATAL:  connection to client lost", "a login without a password check is abandoned"),
        expect("FATAL:  pg_hba.conf rejects connection", "a rule would lock out the caller"),
        expect("ERROR:  permission denied", "roles without the privilege try"),
        expect("ERROR:  invalid value for parameter", "a patch is wrong"),
        expect("ERROR:  *sync_standbys", "a patch is wrong"),
        expect("ERROR:  the scheduled time is in the past", "it is tried"),
        expect("ERROR:  date/time field value out of range", "it is tried"),
        expect("55000 ERROR:  *scheduled", "a second operation is scheduled"),
        expect("ERROR:  the leader cannot be re-cloned", "it is tried"),
        expect("ERROR:  the cluster would not accept writes while", "a follower is down"),
        expect("WARNING:  node * has not checked the parameters", "a trial start may be slow"),
        expect("WARNING:  acknowledged commits can be lost", "synchronous replication is changed"),
    ]);
    run(test_name!(), with_http(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        leader.query(ROLES)?;
        check(local(leader, "POST /reload", &["-u", SUPERUSER]), 405, "changes nothing over HTTP")?;
        for node in cluster.nodes() {
            node.prepend("pg_hba.conf", RULE)?;
            node.append("postgresql.conf", "biha.http_admin = on\n")?;
        }
        let (code, text) = bihactl(cluster, leader, "reload", &[])?;
        ensure!(code == Some(0), "{text}");
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            wait_until("the reload", LONG_ENOUGH, || {
                check(local(node, "POST /reload", &[]), 401, "no auth")
            })?;
        }
        only_a_checked_password_admits(leader)?;
        the_configuration_is_patched(cluster)?;
        operations_are_scheduled(cluster)?;
        the_leader_is_changed(cluster)?;
        a_follower_is_recloned(cluster)?;
        a_follower_is_restarted(cluster)?;
        for node in cluster.nodes() {
            let log = node.log_since(0)?;
            let mut requests = log.lines().filter(|line| line.contains("HTTP request"));
            ensure!(!requests.any(|line| line.contains("secret")), "node {} has logged a password", node.id);
        }
        Ok(())
    });
}

fn only_a_checked_password_admits(node: &Node) -> Result<()> {
    let reload = |options: &[&str]| local(node, "POST /reload", options);
    let mark = node.log_mark();
    check(reload(&["-u", MANAGER]), 202, "reload scheduled")?;
    node.wait_log(
        mark,
        "HTTP request POST /reload by role \"boss\" from 127.0.0.1: status 202",
        LONG_ENOUGH,
    )?;
    check(reload(&["-u", "postgres:anything"]), 401, "has not asked for the password")?;
    check(reload(&["-u", "boss:wrong secret"]), 401, "not authenticated")?;
    check(reload(&["-u", STRANGER]), 403, "permission denied")?;
    check(remote_reload(node, "http"), 403, "requires HTTPS")?;
    for field in ["Origin: http://127.0.0.1:8008", "Origin: null", "Sec-Fetch-Site: cross-site"] {
        check(reload(&["-u", MANAGER, "-H", field]), 403, "web pages")?;
    }
    check(reload(&["-u", MANAGER, "-H", "Content-Length: 65537"]), 413, "exceeds")?;
    check(reload(&["-u", MANAGER, "-d", &"[".repeat(60_000)]), 400, "not a JSON object")?;
    check(local(node, "PUT /config", &["-u", MANAGER]), 501, "unsupported")?;
    wait_until("the limit on failed logins", LONG_ENOUGH, || {
        reload(&["--interface", "127.0.0.2", "-u", "boss:guess"])?;
        check(reload(&["--interface", "127.0.0.2", "-u", STRANGER]), 429, "too many failed logins")
    })?;
    check(reload(&["-u", MANAGER]), 202, "").map(drop)
}

fn the_configuration_is_patched(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let follower = cluster.others(leader.id)[0];
    let patch = |node, user, body| call(node, user, "PATCH /config", &body);
    check(patch(leader, SUPERUSER, json!({ "synchronous_mode": false })), 200, "\"synchronous_mode\":false")?;
    let versions = || leader.biha_value("SELECT count(*) FROM biha.parameter_versions");
    let text = "it's \\ $1; --";
    let first = json!({ "synchronous_mode": true, "postgresql": {
        "parameters": { "work_mem": "7MB", "jit": false, "shop.motto": text },
        "pg_ident": ["ops alice app"],
    } });
    let mut wrong = first.clone();
    wrong["ttl"] = json!(20);
    check(patch(leader, SUPERUSER, wrong), 400, "\"ttl\" is not supported")?;
    let mut wrong = first.clone();
    wrong["postgresql"]["parameters"]["work_mem"] = json!("much");
    check(patch(leader, SUPERUSER, wrong), 400, "work_mem")?;
    let mut wrong = first.clone();
    wrong["synchronous_node_count"] = json!(3);
    check(patch(leader, SUPERUSER, wrong), 400, "sync_standbys")?;
    let lockout = json!({ "postgresql": { "pg_hba": ["host all deputy all reject"] } });
    check(patch(leader, DEPUTY, lockout), 400, "locked out")?;
    check(call(leader, DEPUTY, "POST /reload", &json!({})), 202, "reload")?;
    check(patch(leader, MANAGER, first.clone()), 403, "permission denied")?;
    check(patch(follower, SUPERUSER, first.clone()), 503, &name(leader))?;
    let standbys = leader.value("SHOW biha.sync_standbys")?;
    ensure!(versions()? == "0" && standbys == "0", "a refused patch has changed something");

    check(patch(leader, SUPERUSER, first), 200, "\"synchronous_node_count\":1")?;
    follower.wait_value("the parameter", "SELECT current_setting('shop.motto', true)", text, LONG_ENOUGH)?;
    let second = json!({ "postgresql": { "parameters": { "WORK_MEM": null } } });
    let config: Value = serde_json::from_str(&check(patch(leader, SUPERUSER, second), 200, "")?)?;
    let left = json!({ "parameters": { "jit": "off", "shop.motto": text }, "pg_hba": [], "pg_ident": ["ops alice app"] });
    ensure!(config["postgresql"] == left && versions()? == "2", "{config}");
    let public = http::ask(http::address(leader)?, "GET", "/config")?.body;
    ensure!(!public.contains("motto"), "parameters are shown without a login: {public}");

    leader.biha_value("SELECT biha.set_durability('node')")?;
    check(patch(leader, SUPERUSER, json!({ "synchronous_mode": true })), 200, "ttl")?;
    let level = leader.biha_value("SELECT level FROM biha.durability()")?;
    ensure!(level == "node", "an unchanged synchronous_mode has changed the level to \"{level}\"");

    for (on, shown) in [(true, "on"), (false, "off")] {
        check(patch(follower, MANAGER, json!({ "pause": on })), 200, "ttl")?;
        leader.wait_value("service mode", "SHOW biha.service_mode", shown, LONG_ENOUGH)?;
    }
    Ok(())
}

fn operations_are_scheduled(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let node = cluster.others(leader.id)[0];
    let switchover = json!({ "leader": name(leader), "candidate": name(node) });
    for (operation, key, mut body) in [
        ("switchover", "scheduled_at", switchover),
        ("restart", "schedule", json!({ "restart_pending": true })),
    ] {
        for (time, status, part) in [
            ("2001-01-01T00:00Z", 422, "past"),
            ("2099-13-01T00:00Z", 422, "out of range"),
            ("2099-01-01T03:00:00.5+03:00", 202, "scheduled"),
            ("2099-01-02T00:00Z", 409, ""),
        ] {
            body[key] = json!(time);
            check(call(node, MANAGER, &format!("POST /{operation}"), &body), status, part)?;
        }
        let sql = format!(
            "SELECT node FROM biha.scheduled_v WHERE operation = '{operation}' AND at = '2099-01-01 0:0:0.5Z'"
        );
        leader.wait_biha_value("the schedule", &sql, &node.id.to_string(), LONG_ENOUGH)?;
        let cancel = || local(node, &format!("DELETE /{operation}"), &["-u", MANAGER]);
        if operation == "restart" {
            check(local(leader, "DELETE /restart", &["-u", MANAGER]), 404, "of this node")?;
        }
        check(cancel(), 200, "deleted")?;
        check(cancel(), 404, "is scheduled")?;
    }
    Ok(())
}

fn the_leader_is_changed(cluster: &Cluster) -> Result<()> {
    let old = cluster.settle()?;
    let target = cluster.others(old.id)[0];
    let switchover = |body| call(target, MANAGER, "POST /switchover", &body);
    check(switchover(json!({ "candidate": name(target) })), 400, "leader")?;
    check(switchover(json!({ "leader": name(target) })), 412, "leader name does not match")?;
    check(switchover(json!({ "leader": name(old), "candidate": "db9" })), 412, "not a member")?;
    check(switchover(json!({ "leader": name(old), "scheduled_at": "2099-01-01T00:00" })), 400, "time zone")?;
    let failover = json!({ "candidate": name(target) });
    check(call(target, STRANGER, "POST /failover", &failover), 403, "permission denied")?;
    check(call(target, MANAGER, "POST /failover", &failover), 200, "Successfully failed over")?;

    let old = cluster.settle()?;
    ensure!(old.id == target.id, "node {} leads", old.id);
    check_before_restart(
        call(old, MANAGER, "POST /switchover", &json!({ "leader": name(old) })),
        "Switching over",
    )?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;

    let old = cluster.settle()?;
    check_before_restart(local(old, "POST /restart", &["-u", MANAGER]), "by a switchover")?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH).map(drop)
}

fn a_follower_is_recloned(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let (follower, other) = (cluster.others(leader.id)[0], cluster.others(leader.id)[1]);
    let reinitialize = |node| local(node, "POST /reinitialize", &["-u", MANAGER]);
    check(reinitialize(leader), 503, "the leader cannot be re-cloned")?;
    leader.query("CREATE TABLE kept AS SELECT 42 AS answer")?;
    let wait_for_copy = |node: &Node, mark| {
        node.wait_log(mark, "the data directory was replaced", LONG_ENOUGH)?;
        cluster.settle()?;
        node.wait_value("the table", "TABLE kept", "42", LONG_ENOUGH)
    };
    let mark = follower.log_mark();
    check_before_restart(reinitialize(follower), "reinitialize started")?;
    wait_for_copy(follower, mark)?;

    let id = other.id.to_string();
    let reclone = || bihactl(cluster, other, "reclone", &["--id", &id, "--yes"]);
    follower.stop(StopMode::Fast)?;
    let is_online = format!("SELECT online FROM biha.status_v WHERE id = {}", follower.id);
    other.wait_biha_value("the stop to be noticed", &is_online, "f", LONG_ENOUGH)?;
    let (code, text) = reclone()?;
    ensure!(code == Some(1) && text.contains("would not accept writes"), "{text}");
    follower.start()?;
    cluster.settle()?;
    other.wait_biha_value("the start to be noticed", &is_online, "t", LONG_ENOUGH)?;
    let mark = other.log_mark();
    let (code, text) = reclone()?;
    ensure!(code == Some(0), "{text}");
    wait_for_copy(other, mark)
}

/// The setting that waits for the restart turns on HTTPS, which admits other hosts.
fn a_follower_is_restarted(cluster: &Cluster) -> Result<()> {
    let node = cluster.others(cluster.settle()?.id)[0];
    let restart = |body| call(node, MANAGER, "POST /restart", &body);
    let if_pending = json!({ "restart_pending": true, "role": "replica", "postgres_version": "99.0" });
    for body in [if_pending.clone(), json!({ "role": "primary" }), json!({ "postgres_version": "15.0" })] {
        check(restart(body), 503, "restart conditions are not satisfied")?;
    }
    check(restart(json!({ "force": true })), 400, "unknown key")?;
    let https = "biha.http_ssl = on\nssl_cert_file = 'pg_biha/node.crt'\nssl_key_file = 'pg_biha/secrets/pgsql_tmp/node.key'\n";
    node.append("postgresql.conf", https)?;
    check(local(node, "POST /reload", &["-u", MANAGER]), 202, "")?;
    wait_until("a pending restart", LONG_ENOUGH, || {
        check(local(node, "GET /patroni", &[]), 200, "pending_restart")
    })?;
    check_before_restart(restart(if_pending), "restart initiated")?;
    wait_until("a request over HTTPS", LONG_ENOUGH, || check(remote_reload(node, "https"), 202, "")).map(drop)
}

//! A HAProxy that verifies the certificates of Patroni's REST API, and the differences that a conversion refuses.

use std::fs;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Cluster, Replication};
use biha_cluster_tests::entry_points::{HAPROXY, expect_behind};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::address;
use biha_cluster_tests::run::{Runner, both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{LONG_ENOUGH, wait_until};

use super::deployment::{Deployment, Member, file_of};
use super::{PAGE, PAUSE, hosts};
use crate::common::fault_lines;
use crate::documentation::manual;

/// Defines `issue NAME ISSUER EXTENSION`, which writes NAME.crt and NAME.key.
const ISSUE: &str = "issue() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=$1 -keyout $1.key \
                     -out $1.crt ${2:+-CA $2.crt -CAkey $2.key} ${3:+-addext $3}; }";

/// Runs a script as the servers' user, in the cluster's directory.
fn script(cluster: &Cluster, text: &str) -> Result<String> {
    let mut shell = Runner::default().command("sh");
    run_program(shell.current_dir(&cluster.directory).args(["-ec", &format!("{ISSUE}\n{text}")]))
}

/// The first member leaves its chain to `cafile`, the second has a single file, and the third requires client certificates.
fn members(cluster: &Cluster) -> Result<[Member; 3]> {
    let leaves = (1..=3).map(|id| format!("issue db{id} middle subjectAltName=IP:{}\n", address(id)));
    script(
        cluster,
        &format!(
            "issue root; issue middle root; cat middle.crt root.crt >authorities.crt\n{}\
             cat db2.key db2.crt middle.crt >db2.pem; cat middle.crt >>db3.crt
             openssl pkey -in db1.key -aes128 -passout pass:never-printed -out locked.key",
            String::from_iter(leaves)
        ),
    )?;
    let directory = cluster.directory.display();
    let restapi = [
        format!("certfile: {directory}/db1.crt, keyfile: {directory}/db1.key"),
        format!("certfile: {directory}/db2.pem"),
        format!("certfile: {directory}/db3.crt, keyfile: {directory}/db3.key, verify_client: required"),
    ];
    Ok(restapi.map(|keys| Member {
        restapi: format!("{keys}, cafile: {directory}/authorities.crt"),
        ..Member::default()
    }))
}

fn expect_failure(
    cluster: &Cluster,
    patroni: &Deployment,
    id: u32,
    command: &str,
    status: i32,
    texts: &[&str],
) -> Result<()> {
    let result = output(&mut patroni.shell(cluster, id, command))?;
    let said = both_streams(&result);
    eprintln!("db{id}$ {command}\n{said}");
    ensure!(
        result.status.code() == Some(status) && texts.iter().all(|text| said.contains(text)),
        "{texts:?}: {said}"
    );
    ensure!(!said.contains("never-printed"), "a password is printed");
    ensure!(
        cluster.node(id).data.join("pg_biha").exists() == (status != 1),
        "only a refusal changes nothing"
    );
    Ok(())
}

/// Each of these edits of Patroni's file is refused by the dry run.
fn expect_edits_refused(cluster: &Cluster, patroni: &Deployment, dry_run: &str) -> Result<()> {
    let file = file_of(cluster.node(1));
    let original = fs::read_to_string(&file)?;
    for (edited, texts) in [
        (
            original.replace("db1.key", "locked.key, keyfile_password: never-printed"),
            ["has a passphrase", "--accept certificate"],
        ),
        (original.replace("/db1.", "/db3."), ["shows another certificate", "--accept certificate"]),
        (original.replace(":8008", ":8009"), ["could not send the health checks", "--accept unchecked"]),
        (original.clone() + "tags: {nofailover: never}", ["\"nofailover\"", "neither true nor false"]),
    ] {
        fs::write(&file, edited)?;
        expect_failure(cluster, patroni, 1, dry_run, 1, &texts)?;
    }
    Ok(fs::write(file, original)?)
}

/// The command that the primary's conversion has printed, with this standby's number, host and paths.
fn hinted_command(cluster: &Cluster, said: &str, id: u32) -> Result<String> {
    let (_, hint) =
        said.lines().find_map(|line| line.split_once("NUMBER and HOST: ")).context("there is no hint")?;
    let (primary, standby) = (cluster.node(1), cluster.node(id));
    Ok(hint
        .replace(&*primary.data.to_string_lossy(), &standby.data.to_string_lossy())
        .replace("NUMBER", &id.to_string())
        .replace("HOST", &standby.address.host))
}

#[test]
fn the_certificates_are_kept_and_differences_are_refused() {
    require(Need::Program("openssl".into()));
    require(Need::Program("curl".into()));
    run(test_name!(), hosts(), &fault_lines(), |cluster, _| {
        let (members, [root, client]) =
            (members(cluster)?, ["root.crt", "db2.pem"].map(|name| cluster.directory.join(name)));
        let mut patroni = Deployment::start_members(cluster, "", &members, Some((root, client)))?;
        let commands = manual::commands(PAGE, "## Converting the cluster");
        let (dry_run, pause, conversion) = (&commands[0].1, &commands[PAUSE].1, &commands[PAUSE + 1].1);
        patroni.type_command(
            cluster,
            1,
            "patronictl -c /etc/patroni.yml edit-config --force -q -s slots.db2.type=physical",
        )?;
        patroni.type_command(cluster, 1, pause)?;

        expect_failure(
            cluster,
            &patroni,
            1,
            conversion,
            1,
            &["intermediate certificates", "--accept certificate"],
        )?;
        script(cluster, "cat middle.crt >>db1.crt")?;
        expect_edits_refused(cluster, &patroni, dry_run)?;
        expect_failure(
            cluster,
            &patroni,
            1,
            &format!("{dry_run} --http-listen 127.0.0.1:8008"),
            1,
            &["--accept address"],
        )?;
        let said = patroni.type_command(cluster, 1, conversion)?;
        patroni.wait_check(cluster.node(1), "/primary")?;
        let advice = both_streams(&output(&mut patroni.shell(cluster, 1, "bihactl doctor -D /data/pg"))?);
        eprintln!("{advice}");
        ensure!(advice.contains("logical slot \"events\"") && !advice.contains("wal_level="), "{advice}");

        // Only the checks after the conversion can find this difference.
        let second = hinted_command(cluster, &said, 2)?;
        cluster.node(2).append("postgresql.auto.conf", "biha.flw_ro = off\n")?;
        let texts = ["/replica has status 503 instead of 200", "the permanent slot \"db2\" is kept"];
        expect_failure(cluster, &patroni, 2, &format!("{second} --timeout 15"), 2, &texts)?;
        cluster.node(2).edit("postgresql.auto.conf", |text| text.replace("biha.flw_ro = off", ""))?;
        patroni.type_command(cluster, 2, "pg_ctl -D /data/pg reload")?;
        patroni.type_command(cluster, 2, &second)?;

        let third = hinted_command(cluster, &said, 3)?;
        expect_failure(cluster, &patroni, 3, &third, 1, &["--accept client-certificate"])?;
        patroni.type_command(cluster, 3, &format!("{third} --accept client-certificate"))?;
        cluster.builder.replication = Replication::Biha;
        let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots WHERE slot_name ~ '^db'";
        ensure!(cluster.settle()?.value(slots)? == "db2", "only the permanent slot must remain");

        let renewal = format!(
            "issue new middle subjectAltName=IP:{}; cat new.crt middle.crt new.key >db2.pem",
            address(2)
        );
        script(cluster, &renewal)?;
        cluster.node(2).query("SELECT pg_reload_conf()")?;
        wait_until("the renewed certificate", LONG_ENOUGH, || {
            script(
                cluster,
                &format!("openssl s_client -connect {}:8008 </dev/null | grep 'subject=.*new'", address(2)),
            )
        })?;
        cluster.node(1).kill_all()?;
        let next = cluster.wait_leader_other_than(1, LONG_ENOUGH)?;
        patroni.wait_check(next, "/primary")?;
        wait_until("HAProxy to find the next leader", LONG_ENOUGH, || expect_behind(HAPROXY, "f"))
    });
}

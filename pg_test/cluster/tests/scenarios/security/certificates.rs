//! A node's new certificate is used from the next reload on. One that cannot be used changes nothing.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};

/// As docs/configure/security.md says.
const NEW_CERTIFICATE: &str = "openssl x509 -x509toreq -in node.crt -signkey secrets/pgsql_tmp/node.key -copy_extensions copy |
    openssl x509 -req -CA ca.crt -CAkey secrets/pgsql_tmp/ca.key -copy_extensions copy -days 30 -out node.new && mv node.new node.crt";

#[test]
fn a_new_certificate_needs_no_restart() {
    let mut expected = failover_lines();
    expected.push(expect(
        "WARNING:  biha's certificates cannot be used",
        "a file is no certificate, or has expired",
    ));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        let directory = node.data.join("pg_biha");
        let certificate = directory.join("node.crt");
        let old = fs::read(&certificate)?;

        let mark = node.log_mark();
        let reload = |text: &str| -> Result<()> {
            node.query("SELECT pg_reload_conf()")?;
            node.wait_log(mark, text, LONG_ENOUGH)
        };
        // The next reload must take effect even if the controller has not yet finished this one.
        reload("received SIGHUP")?;
        fs::write(&certificate, "no certificate")?;
        reload("the previous certificates stay in use")?;
        let issue = |script: &str| {
            fs::write(&certificate, &old)?;
            run_program(node.runner.command("sh").args(["-c", script]).current_dir(&directory))
        };
        issue(&NEW_CERTIFICATE.replace("-days 30", "-days 0"))?;
        let trial = "SELECT biha.check_start() LIKE '%certificate has expired%'";
        node.wait_biha_value("the trial start to name the certificate", trial, "t", LONG_ENOUGH)?;
        reload("stay in use: certificate has expired")?;
        issue(NEW_CERTIFICATE)?;
        ensure!(fs::read(&certificate)? != old, "it is the old certificate");
        reload("new connections use the new certificate")?;

        // The others verify it when they connect anew.
        leader.kill_titled("biha controller")?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

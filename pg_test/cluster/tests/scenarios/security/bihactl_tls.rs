//! With libpq's TLS parameters, variables and service files, bihactl is admitted and refused where psql is.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{both_streams, make_directory, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::LONG_ENOUGH;

/// As in PostgreSQL's manual, `n1` and `client` have no extensions, so OpenSSL before 3.2 makes them of version 1. `n2` has an
/// alternative name. The arguments are the addresses of the two nodes.
const CERTIFICATES: &str = r#"
set -e; umask 077
ec='ec -pkeyopt ec_paramgen_curve:P-256'
request() { openssl req -new -nodes -newkey $3 -subj "/CN=$2" -keyout $1.key -out $1.csr; }
sign() { name=$1; shift; openssl x509 -req -in $name.csr -days 2 -out $name.crt "$@"; }
echo basicConstraints=critical,CA:true >ca.ext
echo "subjectAltName=IP:$2" >n2.ext
for name in root stranger; do request $name root "$ec"; sign $name -signkey $name.key -extfile ca.ext; done
request middle middle "$ec"; sign middle -CA root.crt -CAkey root.key -set_serial 1 -extfile ca.ext
request n1 "$1" rsa:2048; sign n1 -CA middle.crt -CAkey middle.key -set_serial 2; cat middle.crt >>n1.crt
request n2 other "$ec"; sign n2 -CA root.crt -CAkey root.key -set_serial 3 -extfile n2.ext
request client holder "$ec"; sign client -CA root.crt -CAkey root.key -set_serial 4
cp client.key open.key; chmod 644 open.key
"#;

const ROLES: &str = "CREATE ROLE either LOGIN PASSWORD 'secret' IN ROLE biha_monitoring;
    CREATE ROLE encrypted LOGIN PASSWORD 'secret' IN ROLE biha_monitoring;
    CREATE ROLE unencrypted LOGIN PASSWORD 'secret' IN ROLE biha_monitoring;
    CREATE ROLE holder LOGIN SUPERUSER";

const RULES: &str = "host all either all scram-sha-256\n\
                     hostssl all holder all cert\n\
                     hostssl all encrypted all scram-sha-256\n\
                     hostnossl all unencrypted all scram-sha-256\n\
                     host all holder,encrypted,unencrypted all reject\n";

/// A client machine, whose home and working directory contains the certificates.
struct Laptop<'a> {
    cluster: &'a Cluster,
    home: PathBuf,
}

impl Laptop<'_> {
    /// `variables` has the form `NAME=value NAME=value`.
    fn prepare<'c>(&self, command: &'c mut Command, variables: &str) -> &'c mut Command {
        command.current_dir(&self.home).env("HOME", &self.home).env("PGPASSWORD", "secret");
        command.envs(variables.split_whitespace().filter_map(|variable| variable.split_once('=')))
    }

    fn psql(&self, variables: &str, conninfo: &str) -> Result<Output> {
        let mut command = self.cluster.node(1).program("psql");
        let conninfo = format!("dbname=biha_db {conninfo}");
        output(self.prepare(&mut command, variables).args(["-Xwc", "SELECT", "-d", &conninfo]))
    }

    fn bihactl(&self, variables: &str, args: &[&str]) -> Result<Output> {
        let mut command = self.cluster.node(1).runner.command(&self.cluster.bihactl);
        output(self.prepare(&mut command, variables).args(args))
    }

    /// Both programs must connect if `refusal` is empty. Otherwise both must fail, and bihactl must give that reason.
    fn expect(&self, variables: &str, conninfo: &str, refusal: &str) -> Result<()> {
        let psql = self.psql(variables, conninfo)?;
        let bihactl = self.bihactl(variables, &["cluster", "show-config", "-d", conninfo])?;
        let (case, said) = (format!("{variables} {conninfo}"), both_streams(&bihactl));
        ensure!(psql.status.success() == refusal.is_empty(), "psql, {case}: {}", both_streams(&psql));
        ensure!(bihactl.status.success() == refusal.is_empty() && said.contains(refusal), "{case}: {said}");
        Ok(())
    }
}

fn at(node: &Node) -> String {
    format!("host={} port={}", node.address.host, node.address.port)
}

fn enable_tls(laptop: &Laptop<'_>, node: &Node) -> Result<()> {
    let (home, id) = (laptop.home.display(), node.id);
    node.prepend("pg_hba.conf", RULES)?;
    let files = format!("ssl_cert_file = '{home}/n{id}.crt'\nssl_key_file = '{home}/n{id}.key'\n");
    node.append("postgresql.conf", &format!("{files}ssl_ca_file = '{home}/root.crt'\nssl = on\n"))?;
    node.query("SELECT pg_reload_conf()")?;
    wait_until("TLS to be enabled", LONG_ENOUGH, || {
        let psql = laptop.psql("", &format!("{} user=encrypted sslmode=require", at(node)))?;
        ensure!(psql.status.success(), "{}", both_streams(&psql));
        Ok(())
    })
}

fn check_modes(laptop: &Laptop<'_>, node: &Node) -> Result<()> {
    let misnamed = format!("host=wrong.invalid hostaddr={}", node.address.host);
    for (variables, parameters, refusal) in [
        ("", "user=encrypted", ""),
        ("", "user=unencrypted", ""),
        ("", "user=encrypted sslmode=allow", ""),
        ("PGSSLMODE=disable", "user=encrypted", "pg_hba.conf rejects"),
        ("PGSSLMODE=disable", "user=encrypted sslmode=require", ""),
        ("PGREQUIRESSL=1", "user=unencrypted", "pg_hba.conf rejects"),
        ("PGSSLMODE=verify-ca", "", "root.crt\" does not exist"),
        ("PGSSLMODE=verify-full PGSSLROOTCERT=root.crt", "", ""),
        ("PGSSLMAXPROTOCOLVERSION=TLSv1.2", "sslmode=verify-full sslrootcert=root.crt", ""),
        ("", "sslmode=require sslrootcert=stranger.crt", "certificate was rejected"),
        ("", &format!("{misnamed} sslmode=verify-ca sslrootcert=root.crt"), ""),
        ("", &format!("{misnamed} sslmode=verify-full sslrootcert=root.crt"), "does not match host name"),
        ("", "user=encrypted sslrootcert=stranger.crt", "certificate was rejected"),
        ("", "sslrootcert=stranger.crt", ""),
        ("", "channel_binding=require", ""),
        ("PGCHANNELBINDING=require", "user=unencrypted", "channel binding"),
        ("", "user=holder sslmode=require", "requires a valid client certificate"),
        ("PGSSLCERT=client.crt PGSSLKEY=client.key", "user=holder", ""),
        ("PGSSLCERT=client.crt PGSSLKEY=open.key", "user=holder", "group or world access"),
    ] {
        laptop.expect(variables, &format!("{} user=either {parameters}", at(node)), refusal)?;
    }
    // Unlike psql, bihactl does not let a client certificate that is meant for other servers prevent a login while TLS is optional.
    let foreign = "PGSSLCERT=stranger.crt PGSSLKEY=stranger.key PGUSER=encrypted";
    let shown = laptop.bihactl(foreign, &["cluster", "show-config", "-d", &at(node)])?;
    ensure!(shown.status.success(), "{}", both_streams(&shown));
    Ok(())
}

/// A service and the default files in the home directory apply to the node that the service names, and to the other members.
fn check_service(laptop: &Laptop<'_>, one: &Node, two: &Node) -> Result<()> {
    let defaults = "mkdir .postgresql && cp root.crt .postgresql && cp client.crt .postgresql/postgresql.crt && \
                    cp client.key .postgresql/postgresql.key";
    run_program(one.runner.command("sh").args(["-c", defaults]).current_dir(&laptop.home))?;
    let service = format!(
        "[prod]\n{}\nuser=holder\ndbname=postgres\nsslmode=verify-full\n",
        at(one).replace(' ', "\n")
    );
    fs::write(laptop.home.join(".pg_service.conf"), service)?;
    laptop.expect("PGSSLMODE=disable PGPORT=1 PGUSER=nobody", "service=prod", "")?;
    laptop.expect("PGSERVICE=prod", "sslmode=disable", "pg_hba.conf rejects")?;
    laptop.expect("PGSERVICE=missing", &at(one), "service \"missing\" not found")?;
    // This command queries every member.
    let ask_all = || laptop.bihactl("PGSERVICE=prod", &["repair", "--dry-run"]);
    let asked = ask_all()?;
    ensure!(asked.status.success(), "{}", both_streams(&asked));

    two.set("ssl_key_file", &laptop.home.join("stranger.key").to_string_lossy())?;
    two.set("ssl_cert_file", &laptop.home.join("stranger.crt").to_string_lossy())?;
    wait_until("the other certificate to be in use", LONG_ENOUGH, || {
        laptop.expect("PGSERVICE=prod", &at(two), "certificate was rejected")
    })?;
    laptop.expect(
        "PGSERVICE=prod",
        &format!("{} sslmode=verify-ca sslrootcert=stranger.crt", at(two)),
        "",
    )?;
    let asked = ask_all()?;
    let said = both_streams(&asked);
    ensure!(!asked.status.success() && said.contains("certificate was rejected"), "{said}");

    // The members' role connects as the members do, whatever the environment and the home directory contain.
    let own = ["cluster", "show-config", "-D", &one.data.to_string_lossy(), "--host", &two.address.host];
    let port = two.address.port.to_string();
    let shown =
        laptop.bihactl("PGSERVICE=missing PGSSLMODE=verify-full", &[&own[..], &["-p", &port]].concat())?;
    ensure!(shown.status.success(), "{}", both_streams(&shown));
    Ok(())
}

#[test]
fn bihactl_connects_as_psql_does() {
    let expected = [
        expect("FATAL:  pg_hba.conf rejects connection", "the wrong kind of connection is tried"),
        expect("FATAL:  connection requires a valid client certificate", "a login without one is tried"),
    ];
    run(test_name!(), Cluster::builder().nodes(2), &expected, |cluster, _| {
        let (one, two) = (cluster.node(1), cluster.node(2));
        let laptop = Laptop { cluster, home: cluster.directory.join("home") };
        make_directory(&laptop.home)?;
        let script = ["-c", CERTIFICATES, "sh", &one.address.host, &two.address.host];
        run_program(one.runner.command("sh").args(script).current_dir(&laptop.home))?;
        cluster.leader()?.query(ROLES)?;
        cluster.settle()?;
        let without_tls = format!("{} user=postgres", at(one));
        laptop.expect("", &without_tls, "")?;
        laptop.expect(
            "PGSSLMODE=verify-full PGSSLROOTCERT=root.crt",
            &without_tls,
            "does not support TLS",
        )?;
        for node in [one, two] {
            enable_tls(&laptop, node)?;
            check_modes(&laptop, node)?;
        }
        check_service(&laptop, one, two)
    });
}

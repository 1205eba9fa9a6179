//! Each driver of docs/configure/drivers.md, with the text that `bihactl generate client` prints, writes again after every kind of change of
//! leader and loses no acknowledged row. `make test EXTRA=drivers` runs this, with the programs in pg_test/drivers.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{query, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};

#[derive(Clone, Copy)]
enum Language {
    Python,
    JavaScript,
    Ruby,
    Go,
    Java,
}

const DRIVERS: [(&str, Language); 9] = [
    ("psycopg", Language::Python),
    ("sqlalchemy", Language::Python),
    ("django", Language::Python),
    ("asyncpg", Language::Python),
    ("node-postgres", Language::JavaScript),
    ("postgres.js", Language::JavaScript),
    ("rails", Language::Ruby),
    ("pgx", Language::Go),
    ("jdbc", Language::Java),
];

/// These names have the special characters of every language and of connection strings.
const DATABASE: &str = "shop \"'\\ a=b,c/d?e&f+%41 <%= 1 %> #{x} ä😀\n;";
const ROLE: &str = "app \"'\\ @a:b&c=d+%41 <%= 1 %> ${x} ü";
const PASSWORD: &str = "not printed";
/// A writer ends after this many attempts, which take at least 20 minutes.
const ATTEMPTS: &str = "12000";
const JARS: &str = "/usr/share/java/postgresql.jar:/usr/share/java/HikariCP.jar:/usr/share/java/slf4j-api.jar:\
                    /usr/share/java/slf4j-nop.jar";

/// A driver's program, in a directory with the printed text.
struct Application {
    driver: &'static str,
    directory: PathBuf,
    command: Vec<String>,
    text: String,
}

impl Application {
    fn build(
        directory: PathBuf,
        driver: &'static str,
        language: Language,
        text: String,
    ) -> Result<Application> {
        let installed = tools::external("drivers").display().to_string();
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../drivers");
        let source = |name: &str| fs::read_to_string(sources.join(name));
        let write = |name: &str, content: &str| fs::write(directory.join(name), content);
        let copy = |name: &str| write(name, &source(name)?);
        fs::create_dir_all(&directory)?;
        let command: &[&str] = match language {
            Language::Python => {
                write("printed.py", &text)?;
                copy("writer.py")?;
                &[&format!("{installed}/python/bin/python"), "writer.py"]
            }
            Language::JavaScript => {
                write("printed.mjs", &text)?;
                copy("writer.mjs")?;
                symlink(format!("{installed}/node_modules"), directory.join("node_modules"))?;
                &["node", "writer.mjs"]
            }
            Language::Ruby => {
                write("database.yml", &text)?;
                copy("writer.rb")?;
                &["/usr/bin/ruby", "writer.rb"]
            }
            Language::Go => {
                write("writer.go", &(source("writer.go")? + &text))?;
                let mut go = Command::new(format!("{installed}/go/bin/go"));
                go.args(["build", "writer.go"]).current_dir(&directory);
                // Debian installs libraries for builds without modules.
                go.env("GO111MODULE", "off")
                    .env("GOPATH", format!("{installed}/pgx/usr/share/gocode"))
                    .env("CGO_ENABLED", "0");
                run_program(go.env("GOCACHE", format!("{installed}/go-cache")))?;
                &[&directory.join("writer").display().to_string()]
            }
            Language::Java => {
                write("hikari.properties", &text)?;
                copy("Writer.java")?;
                run_program(
                    Command::new("javac").args(["-cp", JARS, "Writer.java"]).current_dir(&directory),
                )?;
                &["java", "-XX:TieredStopAtLevel=1", "-cp", &format!(".:{JARS}"), "Writer"]
            }
        };
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        Ok(Application { driver, directory, command, text })
    }

    /// Starts a process that writes rows under the driver's name with this suffix.
    fn start(&self, suffix: &str) -> Result<Writer> {
        let name = format!("{}{suffix}", self.driver);
        let log = self.directory.join(format!("{name}.log"));
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).args([self.driver, &name, ATTEMPTS]).current_dir(&self.directory);
        // Variables such as PGSSLMODE would add to the printed text.
        command.env_clear().env("PATH", env::var("PATH")?).env("HOME", &self.directory);
        command.env("LC_ALL", "C.UTF-8").env("PGPASSWORD", PASSWORD);
        Ok(Writer { process: Running::start(&mut command, &log)?, name, log })
    }
}

/// A process that inserts the numbers from 1 on, and retries each until it is acknowledged.
struct Writer {
    name: String,
    log: PathBuf,
    process: Running,
}

impl Writer {
    fn acknowledged(&self) -> Result<usize> {
        Ok(fs::read_to_string(&self.log)?.lines().filter(|line| line.starts_with("acknowledged ")).count())
    }

    fn last_lines(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}

/// Builds the programs of all drivers, with the text that bihactl prints for these options.
fn build_all(cluster: &Cluster, directory: &str, options: &[&str]) -> Result<Vec<Application>> {
    let node = cluster.leader()?;
    let build = |(driver, language)| {
        let mut command = node.runner.command(&cluster.bihactl);
        let printed = output(
            command.args(["config", "client", "--driver", driver, "-D"]).arg(&node.data).args(options),
        )?;
        ensure!(printed.status.success() && printed.stderr.is_empty(), "{}", both_streams(&printed));
        let directory = cluster.directory.join(directory).join(driver);
        Application::build(directory, driver, language, String::from_utf8(printed.stdout)?)
    };
    DRIVERS.into_iter().map(build).collect()
}

fn start_all(applications: &[Application], suffix: &str) -> Result<Vec<Writer>> {
    applications.iter().map(|application| application.start(suffix)).collect()
}

/// Runs the command that the texts name in a comment, with further options.
fn start_proxy(cluster: &Cluster, applications: &[Application], options: &str) -> Result<Running> {
    let mut lines = applications.iter().flat_map(|application| application.text.lines());
    let (_, arguments) =
        lines.find_map(|line| line.split_once(": bihactl ")).context("no text names the proxy")?;
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec \"$0\" {arguments} {options}")]).arg(&cluster.bihactl);
    Running::start(&mut shell, &cluster.directory.join("proxy.log"))
}

fn value(node: &Node, sql: &str) -> Result<String> {
    single(query(&node.address, DATABASE, sql, LONG_ENOUGH)?)
}

/// Creates the application's database. Its role must log in with a password and with TLS.
fn prepare(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let [database, role] = [DATABASE, ROLE].map(|name| format!("\"{}\"", name.replace('"', "\"\"")));
    leader.query(&format!("CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'"))?;
    leader.query(&format!("CREATE DATABASE {database} OWNER {role}"))?;
    let table = format!(
        "CREATE TABLE written (writer text, n int, at timestamptz DEFAULT clock_timestamp(), PRIMARY KEY (writer, n));
         ALTER TABLE written OWNER TO {role}"
    );
    query(&leader.address, DATABASE, &table, LONG_ENOUGH)?;
    for node in cluster.nodes() {
        let rules = "host all postgres samenet trust\nhostnossl all all all reject\nhostssl all all all scram-sha-256\n";
        node.prepend("pg_hba.conf", rules)?;
        // Unlike pg_reload_conf(), this waits for the reload.
        node.set("log_checkpoints", "off")?;
    }
    Ok(())
}

/// Waits until each writer has ten more rows acknowledged. A former leader acknowledges none by now.
fn expect_writes(writers: &mut [Writer], after: &str) -> Result<()> {
    let before = writers.iter().map(Writer::acknowledged).collect::<Result<Vec<_>>>()?;
    for (writer, before) in writers.iter_mut().zip(before) {
        let ended = wait_until(&format!("writes of {} after {after}", writer.name), LONG_ENOUGH, || {
            let ended = writer.process.0.try_wait()?;
            ensure!(ended.is_some() || writer.acknowledged()? >= before + 10, "{}", writer.last_lines());
            Ok(ended)
        })?;
        ensure!(ended.is_none(), "{} has ended after {after}:\n{}", writer.name, writer.last_lines());
    }
    Ok(())
}

/// Checks that the leader has every row that was acknowledged to the writers.
fn expect_nothing_lost(leader: &Node, writers: &[Writer]) -> Result<()> {
    for writer in writers {
        let (name, acknowledged) = (&writer.name, writer.acknowledged()?);
        let found = value(
            leader,
            &format!("SELECT count(*) FROM written WHERE writer = '{name}' AND n <= {acknowledged}"),
        )?;
        ensure!(
            found == acknowledged.to_string(),
            "{name}: {found} of {acknowledged} acknowledged rows exist"
        );
    }
    Ok(())
}

/// Causes a fault on node 1, which leads and is the first host of every list. Returns when all write to another leader.
fn survive<'a>(
    cluster: &'a Cluster,
    writers: &mut [Writer],
    figures: &mut Figures,
    name: &str,
    fault: impl FnOnce(&Node) -> Result<()>,
) -> Result<&'a Node> {
    make_leader(cluster, 1)?;
    let old = cluster.settle()?;
    ensure!(old.id == 1, "node {} leads", old.id);
    expect_writes(writers, "node 1 became the leader")?;
    let began = old.value("SELECT now()")?;
    fault(old)?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    expect_writes(writers, name)?;
    let pauses = format!(
        "SELECT string_agg(writer || ' ' || round(extract(epoch FROM pause), 1), ', ' ORDER BY writer)
         FROM (SELECT writer, max(pause) AS pause
               FROM (SELECT writer, at, at - lag(at) OVER (PARTITION BY writer ORDER BY n) AS pause FROM written) AS rows
               WHERE at > '{began}' GROUP BY writer) AS longest"
    );
    figures.note(&format!("\nseconds without writes after {name}:"), value(new, &pauses)?);
    Ok(new)
}

#[test]
fn every_driver_writes_again_after_each_fault() {
    let builder = with_http().encrypted().sync_standbys(1).initdb("--encoding=UTF8");
    let mut expected = failover_lines();
    expected.push(expect(
        "FATAL:  pg_hba.conf rejects connection",
        "pgx tries a read-only node again without TLS",
    ));
    for line in ["refuses clients while it has no quorum", "cannot confirm that it is still the leader"] {
        expected.push(expect(line, "the drivers still reach the partitioned leader"));
    }
    require(Need::External("drivers".into()));
    run(test_name!(), builder, &expected, |cluster, figures| {
        prepare(cluster)?;
        let applications = build_all(cluster, "default", &[])?;
        let proxy = start_proxy(cluster, &applications, "")?;

        // Every driver can use a proxy. This one listens on IPv6, which the network between the namespaces lacks.
        let ipv6_proxy =
            start_proxy(cluster, &applications, "--listen ::1 --leader-port 6000 --follower-port off")?;
        let mut writers = start_all(&build_all(cluster, "ipv6", &["--proxy", "[::1]:6000"])?, " over IPv6")?;
        let new = survive(cluster, &mut writers, figures, "a partition, through the proxy", |old| {
            cluster.partition(old.id)
        })?;
        expect_nothing_lost(new, &writers)?;
        cluster.heal()?;
        drop((writers, ipv6_proxy));

        let mut writers = start_all(&applications, "")?;
        survive(cluster, &mut writers, figures, "a switchover", |old| cluster.set_leader(old, 2))?;

        survive(cluster, &mut writers, figures, "a crash", Node::kill_all)?;
        cluster.node(1).wait_gone(LONG_ENOUGH)?;
        cluster.node(1).start()?;

        let new = survive(cluster, &mut writers, figures, "a silent host", |old| cluster.silence(old.id))?;
        expect_nothing_lost(new, &writers)?;

        // A new application, and its new proxy, must get past the silent first host.
        drop((writers, proxy));
        let _proxy = start_proxy(cluster, &applications, "")?;
        let mut writers = start_all(&applications, " started later")?;
        expect_writes(&mut writers, "a start beside a silent host")?;
        expect_nothing_lost(new, &writers)?;
        cluster.heal()?;

        // The clients keep their sessions with the old leader, which refuses writes. A synchronous commit would wait there for as
        // long as the partition lasts.
        cluster.settle()?.biha_value("SELECT biha.set_durability('async')")?;
        survive(cluster, &mut writers, figures, "a partition", |old| cluster.partition(old.id))?;
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

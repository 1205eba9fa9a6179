//! Random settings, rules, file permissions and stopped processes, while a client works: the list of problems must agree with that
//! client. The cluster has one node, so that no failover ends a state. `SEED=` and `STATES=` change the run.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use super::variable;
use crate::common::{LONG_ENOUGH, fault_lines};

/// The verdict must agree with the client within this time.
const DEADLINE: Duration = Duration::from_secs(15);
/// The client's last results that make up its experience, and its pause between two attempts.
const WINDOW: usize = 3;
const PAUSE: Duration = Duration::from_millis(400);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Few of all settings can stop a client, so half of the settings are drawn from this list.
const RISKY: [(&str, &str); 8] = [
    ("default_transaction_read_only", "on"),
    ("default_transaction_read_only", "off"),
    ("statement_timeout", "5"),
    ("log_min_messages", "panic"),
    ("session_preload_libraries", "missing"),
    ("session_preload_libraries", "plpgsql"),
    ("session_preload_libraries", "a,b"),
    ("local_preload_libraries", "plpgsql"),
];
/// Each setting that a session can change, with each of its extreme values.
const EXTREMES: &str = "\
SELECT name, unnest(CASE vartype WHEN 'bool' THEN '{on,off}' WHEN 'enum' THEN enumvals ELSE ARRAY[min_val, max_val] END)
FROM pg_settings WHERE context IN ('user', 'superuser') AND vartype <> 'string' AND name !~ '^transaction_[dir]' ORDER BY 1, 2";

#[derive(Debug)]
enum Change {
    Setting {
        scope: &'static str,
        name: String,
        value: String,
    },
    /// A statement, and the statement that undoes it.
    Catalog(&'static str, &'static str),
    Rule(String),
    Permissions(PathBuf),
    Stop(&'static str),
}

struct Subject<'a> {
    node: &'a Node,
    /// A session that was opened before all changes.
    admin: Session,
    settings: Vec<(String, String)>,
    /// All files of the client's database, and those of its table.
    files: [Vec<PathBuf>; 2],
}

fn choose<T: Clone>(random: &mut Random, list: &[T]) -> T {
    list[random.index(list.len())].clone()
}

impl Subject<'_> {
    fn new(node: &Node) -> Result<Subject<'_>> {
        node.query("CREATE DATABASE shop")?;
        node.prepend("pg_hba.conf", "host all app all trust\n")?;
        let shop = Session::open(&node.address, "shop", LONG_ENOUGH)?;
        shop.query("CREATE ROLE app LOGIN; CREATE ROLE other; CREATE TABLE t (n float PRIMARY KEY); GRANT ALL ON t TO app")?;
        let paths = |query| -> Result<Vec<PathBuf>> {
            Ok(shop.query(query)?.into_iter().flatten().flatten().map(|path| node.data.join(path)).collect())
        };
        let files = [
            paths(
                "SELECT format('base/%s/%s', oid, pg_ls_dir('base/' || oid)) FROM pg_database WHERE datname = 'shop' ORDER BY 1",
            )?,
            paths("SELECT pg_relation_filepath('t'), pg_relation_filepath('t_pkey')")?,
        ];
        let admin = Session::open(&node.address, "biha_db", LONG_ENOUGH)?;
        let settings =
            admin.query(EXTREMES)?.into_iter().filter_map(|row| row[0].clone().zip(row[1].clone())).collect();
        // The session keeps its present values, whatever the server's settings become.
        admin.query(&format!(
            "SELECT set_config(name, current_setting(name), false) FROM ({EXTREMES}) settings"
        ))?;
        admin.query("CHECKPOINT; SELECT pg_reload_conf()")?;
        Ok(Subject { node, admin, settings, files })
    }

    fn draw(&self, random: &mut Random) -> Change {
        let scope = choose(
            random,
            &[
                "SYSTEM",
                "DATABASE shop",
                "DATABASE postgres",
                "ROLE ALL",
                "ROLE other",
                "ROLE postgres IN DATABASE shop",
            ],
        );
        let setting = |(name, value)| Change::Setting { scope, name, value };
        match random.index(9) {
            0 | 1 => setting(choose(random, &self.settings)),
            2 | 3 => setting(choose(random, &RISKY.map(|(name, value)| (name.to_owned(), value.to_owned())))),
            4 => {
                let statements = [
                    (
                        "ALTER DATABASE shop ALLOW_CONNECTIONS false",
                        "ALTER DATABASE shop ALLOW_CONNECTIONS true",
                    ),
                    ("ALTER DATABASE shop CONNECTION LIMIT 0", "ALTER DATABASE shop CONNECTION LIMIT -1"),
                    (
                        "ALTER DATABASE postgres CONNECTION LIMIT 0",
                        "ALTER DATABASE postgres CONNECTION LIMIT -1",
                    ),
                    (
                        "REVOKE CONNECT ON DATABASE shop FROM PUBLIC",
                        "GRANT CONNECT ON DATABASE shop TO PUBLIC",
                    ),
                ];
                let (apply, undo) = choose(random, &statements);
                Change::Catalog(apply, undo)
            }
            5 => {
                let fields = [
                    ["host", "hostnossl", "hostssl"],
                    ["all", "shop", "postgres"],
                    ["all", "app", "other"],
                    ["all reject", "all trust", "all invalid"],
                ];
                Change::Rule(fields.map(|values| choose(random, &values)).join(" ") + " # generated\n")
            }
            kind @ (6 | 7) => Change::Permissions(choose(random, &self.files[kind - 6])),
            _ => Change::Stop(choose(
                random,
                &["checkpointer", "background writer", "walwriter", "logical replication launcher"],
            )),
        }
    }

    fn set(&self, change: &Change, is_applied: bool) -> Result<()> {
        match change {
            Change::Setting { scope, name, value } if is_applied => {
                // PostgreSQL refuses some extreme values, which leaves the state as it is.
                drop(self.admin.query(&format!("ALTER {scope} SET {name} = '{value}'")));
            }
            Change::Setting { scope, name, .. } => {
                drop(self.admin.query(&format!("ALTER {scope} RESET {name}"))?)
            }
            Change::Catalog(apply, undo) => drop(self.admin.query(if is_applied { apply } else { undo })?),
            Change::Rule(rule) if is_applied => self.node.prepend("pg_hba.conf", rule)?,
            Change::Rule(rule) => self.node.edit("pg_hba.conf", |rules| rules.replace(rule, ""))?,
            Change::Permissions(file) => {
                fs::set_permissions(file, Permissions::from_mode(if is_applied { 0 } else { 0o600 }))?
            }
            Change::Stop(title) => {
                let pid = self.node.processes_titled(title).pop().context("no such process")?.pid;
                process::signal(pid, if is_applied { Signal::STOP } else { Signal::CONT })?;
            }
        }
        Ok(())
    }

    fn set_all(&self, changes: &[Change], are_applied: bool) -> Result<()> {
        // A stopped process may hold a lock that a statement needs.
        let (first, last): (Vec<_>, Vec<_>) =
            changes.iter().partition(|change| matches!(change, Change::Stop(_)) != are_applied);
        first.into_iter().chain(last).try_for_each(|change| self.set(change, are_applied))?;
        self.admin.query("SELECT pg_reload_conf()").map(drop)
    }

    fn write(&self) -> Result<()> {
        let session = Session::open_as("app", &self.node.address, "shop", CLIENT_TIMEOUT)?;
        session.query("INSERT INTO t SELECT random() FROM pg_sleep(0.02)").map(drop)
    }

    /// The details of the critical problems, and of the clients' failures whose origin is unknown.
    fn verdict(&self) -> Result<String> {
        single(self.admin.query(
            "SELECT coalesce(string_agg(detail, '; '), '') FROM biha.problems()
             WHERE severity = 'critical' OR severity = 'error' AND subject LIKE '%/clients of shop'",
        )?)
    }

    /// Returns the client's error if all its last attempts have failed, and the verdict. A healthy verdict counts only after all checks
    /// have run, and after the probe has had the time to fail.
    fn observe(&self) -> Result<(Option<String>, String)> {
        let (began, mut results, mut has_checked) = (Instant::now(), Vec::new(), false);
        loop {
            results.push(self.write().err().map(|error| format!("{error:#}")));
            let error =
                results.last_chunk::<WINDOW>().and_then(|last| last.iter().cloned().reduce(Option::and)?);
            let verdict = self.verdict()?;
            let agrees = if error.is_some() {
                !verdict.is_empty()
            } else {
                verdict.is_empty() && has_checked && began.elapsed() > DEADLINE / 3
            };
            if agrees || began.elapsed() + PAUSE > DEADLINE {
                return Ok((error, verdict));
            }
            if error.is_none() && results.len() > WINDOW && !std::mem::replace(&mut has_checked, true) {
                self.admin.query("SELECT biha.run_checks()")?;
            }
            sleep(PAUSE);
        }
    }

    fn wait_healthy(&self) -> Result<()> {
        wait_until("a healthy node", LONG_ENOUGH, || {
            self.write()?;
            self.admin.query("SELECT biha.run_checks()")?;
            let verdict = self.verdict()?;
            ensure!(verdict.is_empty(), "{verdict}");
            Ok(())
        })
    }
}

#[test]
fn the_verdict_agrees_with_the_client() -> Result<()> {
    let (seed, states): (u64, usize) = (variable("SEED", 1)?, variable("STATES", 200)?);
    // A checkpoint that cannot open a file would restart the server.
    let builder = Cluster::builder()
        .nodes(1)
        .setting("checkpoint_timeout", "1d")
        .setting("biha.watchdog_timeout", "3s");
    let lines = [fault_lines(), vec![expect(" XX000 ", "the states are arbitrary")]].concat();
    run(test_name!(), builder, &lines, |cluster, figures| {
        let (subject, mut random) = (Subject::new(cluster.leader()?)?, Random::new(seed));
        let (mut outages, mut false_healthy, mut false_critical) = (0, 0, 0);
        subject.wait_healthy()?;
        for number in 1..=states {
            let changes: Vec<Change> = (0..=random.index(3)).map(|_| subject.draw(&mut random)).collect();
            subject.set_all(&changes, true)?;
            let began = Instant::now();
            let (error, verdict) = subject.observe()?;
            eprintln!(
                "{number}: {changes:?}: after {} ms, client {error:?}, verdict {verdict:?}",
                began.elapsed().as_millis()
            );
            outages += usize::from(error.is_some());
            false_healthy += usize::from(error.is_some() && verdict.is_empty());
            false_critical += usize::from(error.is_none() && !verdict.is_empty());
            subject.set_all(&changes, false)?;
            subject.wait_healthy()?;
        }
        let counts = format!(
            "{states}, with {outages} outages, {false_healthy} falsely healthy and {false_critical} falsely critical"
        );
        figures.note("states", &counts);
        ensure!(false_healthy == 0 && false_critical * 50 <= states, "{counts}; SEED={seed} repeats the run");
        Ok(())
    });
    Ok(())
}

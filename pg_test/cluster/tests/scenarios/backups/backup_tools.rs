//! Barman and pgBackRest back a cluster up as the documentation says, and what they have is restored to the last row after a change of
//! leader. `make test EXTRA=backups` runs these.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision::bihactl;
use biha_cluster_tests::run::{
    both_streams, give_to_server_user, make_directory, output, run as run_program,
};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::{Archive, restore};
use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::documentation::manual::{self, recipe};
use crate::membership::sites::{give_up_north, place};

/// Restores a backup beside `host` with `bihactl restore`, and gives the rows of table `t`. `options` has the commands of the backup tool.
fn rows_restored(
    cluster: &mut Cluster,
    host: &Node,
    mut restore: Command,
    options: &[&str],
) -> Result<String> {
    let look = cluster.next_node()?;
    restore.arg("restore").args(options).args(["--username", "postgres"]);
    restore.arg(format!("--port={}", look.address.port)).arg("-D").arg(&look.data);
    run_program(restore.arg("--bindir").arg(&look.bindir))?;
    let mut psql = host.program("psql");
    psql.args(["-XAtq", "-h", "127.0.0.1", "-U", "postgres", &format!("--port={}", look.address.port)]);
    let rows = run_program(psql.args(["-c", "SELECT string_agg(id::text, ',' ORDER BY id) FROM t"]));
    look.kill_all()?;
    Ok(rows?.trim().to_owned())
}

/// Requires that a rehearsal with these commands of the backup tool finds the data equal.
fn rehearse(cluster: &Cluster, mut bihactl: Command, options: &[&str]) -> Result<()> {
    bihactl.args(["restore", "--verify", "--username", "postgres"]).args(options);
    let address = &cluster.leader()?.address;
    bihactl.arg(format!("--cluster=host={} port={} user=postgres", address.host, address.port));
    run_program(
        bihactl
            .arg("-D")
            .arg(cluster.directory.join("rehearsal"))
            .arg("--bindir")
            .arg(&cluster.node(1).bindir),
    )
    .map(drop)
}

/// Barman's server, beside a node.
struct Barman {
    program: PathBuf,
    node: Node,
    place: PathBuf,
}

impl Barman {
    /// Sets it up as the printed file says.
    fn set_up(program: PathBuf, cluster: &Cluster, options: &str) -> Result<Barman> {
        let leader = cluster.leader()?;
        let print = recipe("barman-setup").commands()[0].1.replace("ssh db1 ", "");
        let print = print.replace("| sudo tee /etc/barman.d/pg.conf", &format!("-D /data/pg {options}"));
        let printed = output(&mut manual::shell(cluster, leader, &print))?;
        ensure!(printed.status.success(), "{}", both_streams(&printed));
        let printed = String::from_utf8(printed.stdout)?;
        let steps: Vec<&str> = printed.lines().filter_map(|line| line.strip_prefix(";   ")).collect();
        let step = |begin: &str| steps.iter().find(|step| step.starts_with(begin)).context(begin.to_owned());
        leader.query(&step("CREATE ROLE")?.replace("'PASSWORD'", "'secret'"))?;
        leader.query(step("GRANT")?)?;
        for node in cluster.nodes() {
            node.prepend("pg_hba.conf", &format!("{}\n", step("host")?.replace("ADDRESS/32", "samenet")))?;
            node.query("SELECT pg_reload_conf()")?;
        }
        let place = cluster.directory.join("barman");
        make_directory(&place)?;
        let barman = Barman { program, node: leader.clone(), place };
        let place = barman.place.display();
        let own = format!(
            "[barman]\nbarman_user = postgres\nbarman_home = {place}\nbarman_lock_directory = {place}\n\
             log_file = {place}/log\npath_prefix = {}\nimmediate_checkpoint = true\ncheck_timeout = 0\n{printed}",
            barman.node.bindir.display()
        );
        let pgpass = step("*:*:*:barman:")?.replace("PASSWORD", "secret");
        for (name, text) in [("conf", own), ("pgpass", pgpass)] {
            let file = barman.place.join(name);
            fs::write(&file, text)?;
            fs::set_permissions(&file, Permissions::from_mode(0o600))?;
            give_to_server_user(&file)?;
        }
        Ok(barman)
    }

    /// A command line of Barman.
    fn typed(&self, arguments: &str) -> String {
        format!("{} -c {}/conf {arguments}", self.program.display(), self.place.display())
    }

    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = self.node.runner.command(program);
        command.env("PGPASSFILE", self.place.join("pgpass"));
        command
    }

    fn run(&self, arguments: &str) -> Result<String> {
        run_program(self.command("sh").args(["-c", &self.typed(arguments)]))
    }

    /// Runs commands of the manual. Before a switch or a backup, the service has started the receiver, and the leader has made a checkpoint.
    fn follow(&self, cluster: &Cluster, commands: &[(u32, String)]) -> Result<()> {
        for (_, command) in commands {
            let (leader, arguments) =
                (cluster.leader()?, command.strip_prefix("barman ").context("no command of Barman")?);
            if arguments.starts_with("switch-wal") || arguments.starts_with("backup") {
                self.receive(leader)?;
                leader.query("CHECKPOINT")?;
                cluster.wait_caught_up(LONG_ENOUGH)?;
            }
            self.run(arguments)?;
        }
        self.archive(cluster.leader()?)
    }

    /// Starts the receiver, as its service does each minute.
    fn receive(&self, leader: &Node) -> Result<()> {
        let active = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^barman' AND active";
        wait_until("Barman's receiver", LONG_ENOUGH, || {
            self.run("cron")?;
            leader.wait_value("it to connect", active, "1", Duration::from_secs(10))
        })
    }

    /// Ends the present WAL file, and waits until Barman has it.
    fn archive(&self, leader: &Node) -> Result<()> {
        let segment = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        let file = self.place.join("pg/wals").join(&segment[..16]).join(&segment);
        wait_until(&format!("{segment} in Barman's archive"), LONG_ENOUGH, || {
            self.run("archive-wal pg")?;
            ensure!(file.exists(), "it is not there");
            Ok(())
        })
    }
}

impl Drop for Barman {
    /// Its receiver runs on by itself.
    fn drop(&mut self) {
        self.run("receive-wal --stop pg").ok();
    }
}

fn barman_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("replication slot \"barman", "Barman asks before its slot is there"));
    lines
}

/// Makes a table `t` with one row, and Barman's first backup. Clients write from then on.
fn first_backup(cluster: &Cluster, options: &str) -> Result<(Barman, Oracle)> {
    let program = tools::external("barman").join("bin/barman");
    let barman = Barman::set_up(program, cluster, options)?;
    let leader = cluster.leader()?;
    leader.query("CREATE TABLE t AS SELECT 1 AS id")?;
    // Barman archives a WAL file only when the next one has begun, for which it waits.
    let load = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
    barman.follow(cluster, &recipe("barman-setup").commands()[1..])?;
    Ok((barman, load))
}

/// The Barman of site south loses its node for a while, and then the other site. The forced change skips timeline numbers. Barman continues,
/// and restores to the latest timeline without bihactl.
#[test]
fn barman_restores_over_a_site_that_was_given_up() {
    require(Need::External("barman".into()));
    require(Need::Program("rsync".into()));
    require(Need::Program("pgbackrest".into()));
    let mut expected = barman_lines();
    expected.extend([
        expect("WARNING:  commits that only node * had are lost", "the command says so"),
        expect("WARNING:  terminating connection while its commit waits for another site", "north is lost"),
        expect("WARNING:  durability node is not in force", "only one node is left"),
    ]);
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let old = make_leader(cluster, 1)?;
        place(cluster, &["north", "north", "south"])?;
        old.biha("SELECT biha.set_sync_sites(1)")?;
        let (barman, load) = first_backup(cluster, "--site south")?;
        old.biha("SELECT biha.set_sync_sites(0)")?;
        cluster.node(3).kill_all()?;
        old.query("INSERT INTO t VALUES (2)")?;
        barman.archive(old)?;
        ensure!(barman.run("backup pg").is_err(), "a node of the other site was backed up");
        cluster.node(3).start()?;
        cluster.settle()?.biha("SELECT biha.set_sync_sites(1)")?;
        cluster.settle()?;
        let before = old.timeline()?;
        let south = give_up_north(cluster)?;
        south.query("INSERT INTO t VALUES (3)")?;
        figures.note("timelines", format!("{before} to {}", south.timeline()?));
        barman.receive(south)?;
        barman.archive(south)?;
        barman.run("backup pg")?;
        load.stop()?;
        barman.run("archive-wal pg")?;
        barman.run("show-backup pg first")?;
        let restored = cluster.directory.join("restored");
        barman.run(&format!("restore --target-tli latest pg first {}", restored.display()))?;
        let (rows, _) = restore(south, &restored, &restored.join("barman_wal"))?;
        ensure!(rows == "3", "{rows} of 3 rows are restored");
        Ok(())
    });
}

#[test]
fn barman_goes_on_with_the_printed_configuration() {
    require(Need::External("barman".into()));
    require(Need::Program("rsync".into()));
    require(Need::Program("pgbackrest".into()));
    run(test_name!(), Cluster::builder(), &barman_lines(), |cluster, figures| {
        let (begun, old) = (Instant::now(), cluster.leader()?);
        let (barman, load) = first_backup(cluster, "")?;
        figures.time("backup", begun.elapsed());

        old.query("INSERT INTO t VALUES (2)")?;
        cluster.set_leader(old, cluster.others(old.id)[0].id)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.query("INSERT INTO t VALUES (3)")?;
        barman.receive(leader)?;
        barman.run("check pg")?;
        barman.archive(leader)?;
        figures.time("WAL of the new leader", begun.elapsed());

        // Without the timeline's number bihactl looks for newer ones, and Barman needs a second to say that there is none.
        let from = format!("restore --get-wal --target-tli {} pg first %d", leader.timeline()?);
        let (from, fetch) = (barman.typed(&from), barman.typed("get-wal -P pg %f > %p"));
        let restore = barman.command(&cluster.bihactl);
        let options = ["--from-backup", &from, "--restore-command", &fetch];
        let rows = rows_restored(cluster, &barman.node, restore, &options)?;
        figures.time("restored", begun.elapsed());
        ensure!(rows == "1,2,3", "the rows: {rows}");

        // The receiver ends with its connection, as when PostgreSQL invalidates its slot.
        cluster.leader()?.query(
            "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = 'barman'",
        )?;
        let is_free = "SELECT NOT active FROM pg_replication_slots WHERE slot_name = 'barman'";
        cluster.leader()?.wait_value("the receiver's end", is_free, "t", LONG_ENOUGH)?;
        barman.follow(cluster, &recipe("barman-reset").commands())?;
        let from = from.replace("pg first", "pg latest");
        rehearse(
            cluster,
            barman.command(&cluster.bihactl),
            &["--from-backup", &from, "--restore-command", &fetch],
        )?;
        load.stop().map(drop)
    });
}

/// The nodes share one repository. The leader is killed after the backup, and a follower is backed up, too. Then all nodes are lost.
fn bring_back_with_pgbackrest(name: &str, option: &str) {
    require(Need::External("barman".into()));
    require(Need::Program("rsync".into()));
    require(Need::Program("pgbackrest".into()));
    let repository = Archive::make().expect("the repository's directory");
    let place = repository.path().display().to_string();
    let mut expected = failover_lines();
    expected.push(expect("archiving is not configured", "pgBackRest's stanza has to be there first"));
    let builder = Cluster::builder().setting("archive_mode", "on");
    run(name, builder, &expected, |cluster, figures| {
        let begun = Instant::now();
        let paths =
            format!("{place}\nlog-path={place}\nlock-path={place}/lock\nspool-path={place}/spool\n{option}");
        let configuration = recipe("pgbackrest-configuration").text.replace("/backup/pgbackrest", &paths);
        let file = repository.path().join("pgbackrest.conf");
        fs::write(&file, &configuration)?;
        let tool = format!("pgbackrest --config={} --stanza=main", file.display());
        // The data directories differ, because all nodes are on one machine.
        let type_on = |cluster: &Cluster, node: &Node, command: &str| {
            let own = format!("{tool} --pg1-path=/data/pg --pg1-port=$PGPORT --pg1-socket-path=$PGHOST");
            let command = command
                .replace("pgbackrest --stanza=main archive", &format!("{tool} --pg1-path=$PWD archive"))
                .replace("pgbackrest --stanza=main info", &format!("{tool} info"))
                .replace("pgbackrest --stanza=main --pg1-path", &format!("{tool} --pg1-path"));
            let script = format!(
                "PATH=$PATH:{}; {}",
                std::env::var("PATH")?,
                command.replace("pgbackrest --stanza=main", &own)
            );
            run_program(manual::shell(cluster, node, &script).env("PGUSER", "postgres"))
        };
        let on = |cluster: &Cluster, node: &Node, command: &str| {
            type_on(cluster, node, &format!("pgbackrest --stanza=main {command}"))
        };
        let load = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
        for (_, command) in recipe("pgbackrest-setup").commands() {
            type_on(cluster, cluster.settle()?, &command)?;
        }
        let first = cluster.settle()?;
        on(cluster, first, "check")?;
        first.query("CREATE TABLE t AS SELECT 1 AS id")?;
        let job = recipe("pgbackrest-cron").text.splitn(6, ' ').last().context("no command")?;
        cluster.nodes().iter().try_for_each(|node| type_on(cluster, node, job).map(drop))?;
        figures.time("backup", begun.elapsed());
        let said = type_on(cluster, first, &recipe("pgbackrest-check").script())?;
        ensure!(said.contains("full backup: ") && said.contains("the archive is unbroken from "), "{said}");

        first.query("INSERT INTO t VALUES (2)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        first.kill_all()?;
        let leader = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?.clone();
        leader.query("INSERT INTO t VALUES (3)")?;
        on(cluster, &leader, "check")?;
        figures.time("WAL of the new leader", begun.elapsed());
        first.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        // A socket replaces SSH.
        let stanza = cluster.nodes().iter().fold(
            recipe("pgbackrest-follower").text.to_owned(),
            |stanza, Node { id, address, data, .. }| {
                let socket = format!(
                    "pg{id}-port={}\npg{id}-socket-path={}/sockets",
                    address.port,
                    cluster.directory.display()
                );
                stanza.replace(&format!("pg{id}-host=db{id}"), &socket).replacen(
                    "/var/lib/postgresql/15/main",
                    &data.display().to_string(),
                    1,
                )
            },
        );
        let of_host = repository.path().join("host.conf");
        fs::write(&of_host, configuration.split("[main]").next().unwrap_or_default().to_owned() + &stanza)?;
        type_on(
            cluster,
            &leader,
            &format!("pgbackrest --config={} --stanza=main backup", of_host.display()),
        )?;
        ensure!(
            fs::read_to_string(repository.path().join("backup/main/latest/backup.manifest"))?
                .contains("option-backup-standby=true")
        );
        rehearse(
            cluster,
            leader.runner.command(&cluster.bihactl),
            &["--from-backup", &format!("{tool} --pg1-path=%d restore")],
        )?;
        load.stop()?;
        figures.time("second backup", begun.elapsed());
        leader.query("INSERT INTO t VALUES (4)")?;
        on(cluster, &leader, "check")?;

        // The first backup, which needs the WAL of both leaders.
        let mut info = leader.runner.command("sh");
        let info = run_program(info.args(["-c", &format!("{tool} info --output=json")]))?;
        let info: serde_json::Value = serde_json::from_str(&info)?;
        let label = info[0]["backup"][0]["label"].as_str().context("the first backup")?;
        let from = format!("{tool} --pg1-path=%d --set={label} restore");

        cluster.kill_servers()?;
        for id in 1..=3 {
            cluster.clear_away(id)?;
            cluster.forget(id)?;
        }
        let node = cluster.next_node()?;
        let mut restore = bihactl(cluster, "init", &node);
        restore.args(["--from-backup", &from, "--username", "postgres"]);
        run_program(restore.args(["--start", "--log"]).arg(&node.log))?;
        let node = cluster.adopt(node)?.clone();
        figures.time("the lost cluster is back", begun.elapsed());
        let rows = node.value("SELECT string_agg(id::text, ',' ORDER BY id) FROM t")?;
        ensure!(rows == "1,2,3,4", "the rows: {rows}");
        on(cluster, &node, "check").map(drop)
    });
}

#[test]
fn pgbackrest_brings_a_cluster_back() {
    bring_back_with_pgbackrest(test_name!(), "archive-async=n");
}

#[test]
fn pgbackrest_brings_a_cluster_back_from_an_asynchronous_archive() {
    bring_back_with_pgbackrest(test_name!(), "archive-async=y");
}

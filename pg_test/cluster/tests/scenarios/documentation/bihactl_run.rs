//! `bihactl run` on each node, as in containers: nobody types anything else, whatever happens to servers and volumes.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{self, Address};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, make_directory, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{wait_for, wait_until};

use crate::backups::archive::Archive;
use crate::backups::restore_in_place::{Mistake, RESTORED, expect_rows, restore_lines};
use crate::commits::default_level::wait_durability;
use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};
use crate::migrations::in_place_upgrade::commands::{Commands, allow_earlier_release, expect_version};
use crate::switchovers::under_lag;
use biha_cluster_tests::scenario::judge;

/// Log lines of a scenario that ends by stopping all containers in turn.
fn stopping_lines() -> Vec<Expected> {
    let aborted = expect(
        "ERROR:  the switchover was aborted: the target",
        "a new leader is stopped before its last follower streams",
    );
    [failover_lines(), vec![aborted]].concat()
}

/// The first script records the process ID of each run, and waits for as long as there is a file "hold". It changes the configuration, as scripts
/// for the official image do.
const SCRIPT: &str = r#"
echo $$ >>"$DIRECTORY/runs"
while [ -e "$DIRECTORY/hold" ]; do sleep 0.05; done
echo "host all postgres $CLIENTS trust" >"$PGDATA/pg_hba.conf"
echo "local all all trust" >>"$PGDATA/pg_hba.conf"
echo "lock_timeout = 1h" >"$PGDATA/more.conf"
cat >>"$PGDATA/postgresql.conf" <<END
log_line_prefix = '%m [%p] %b %e '
log_min_error_statement = panic
shared_buffers = 64MB
shared_preload_libraries = 'auto_explain'
include '$PGDATA/more.conf'
END
"${psql[@]}" -c "CREATE TABLE made AS SELECT current_setting('work_mem') AS setting"
"#;

/// The port of a node's machine that leads to the leader.
fn to_the_leader(node: &Node) -> Address {
    Address { port: node.address.port + 5, ..node.address.clone() }
}

fn start(cluster: &Cluster, node: &Node, more: &[(&str, &str)]) -> Result<Running> {
    Running::start(container(cluster, node).envs(more.iter().copied()), &node.log)
}

/// The first process of a node's container.
fn container(cluster: &Cluster, node: &Node) -> Command {
    let nodes: Vec<_> =
        cluster.nodes().iter().map(|node| format!("{}:{}", node.address.host, node.address.port)).collect();
    let port = |offset: u16| (node.address.port + offset).to_string();
    let mut command = node.runner.command(&cluster.bihactl);
    command.arg("run").args(["-c", "work_mem=5MB", "-k"]).arg(cluster.directory.join("sockets"));
    command
        .env("PGDATA", &node.data)
        .env("DIRECTORY", &cluster.directory)
        .env("CLIENTS", provision::client_addresses(cluster));
    command.env("BIHA_NODES", nodes.join(" ")).env("BIHA_NODE_ID", node.id.to_string());
    command
        .env("POSTGRES_PASSWORD", "not for everybody")
        .env("BIHA_INITDB_DIR", cluster.directory.join("scripts"));
    command.env("BIHA_LEADER_PORT", port(5)).env("BIHA_FOLLOWER_PORT", port(6));
    command.env("BIHA_HTTP_LISTEN", format!("127.0.0.1:{}", port(7)));
    command
}

/// Writes the scripts, and chooses the addresses of three nodes.
fn prepare(cluster: &mut Cluster) -> Result<&Cluster> {
    let scripts = cluster.directory.join("scripts");
    make_directory(&scripts)?;
    fs::write(scripts.join("1.sh"), SCRIPT)?;
    fs::write(scripts.join("2.sql"), "INSERT INTO made VALUES ('sql');")?;
    for _ in 1..=3 {
        let node = cluster.next_node()?;
        cluster.adopt(node)?;
    }
    Ok(cluster)
}

/// Begins to make the first node, and kills that half-way.
fn interrupted_start(cluster: &Cluster, node: &Node) -> Result<()> {
    let (hold, runs) = (cluster.directory.join("hold"), cluster.directory.join("runs"));
    fs::write(&hold, "")?;
    let first = start(cluster, node, &[])?;
    let script = wait_until("the first script to begin", LONG_ENOUGH, || {
        anyhow::Ok(fs::read_to_string(&runs)?.trim().parse()?)
    })?;
    // The temporary server keeps running.
    drop(first);
    wait_for("the script to end with bihactl", LONG_ENOUGH, || !process::alive(script))?;
    ensure!(node.data.join("pg_biha/bihactl.unfinished").exists(), "an incomplete node is not marked");
    Ok(fs::remove_file(hold)?)
}

#[test]
fn nodes_look_after_themselves() {
    let builder = Cluster::builder().nodes(0).network(Network::Loopback);
    run(test_name!(), builder, &stopping_lines(), |cluster, figures| {
        let cluster = prepare(cluster)?;
        // Only together can they begin.
        let mut running = Vec::new();
        for node in &cluster.nodes()[1..] {
            running.push(start(cluster, node, &[])?);
        }
        let first = cluster.node(1);
        interrupted_start(cluster, first)?;
        running.insert(0, start(cluster, first, &[])?);
        let begun = Instant::now();
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("made", begun.elapsed());
        wait_durability(leader, "node continue node")?;
        let made = leader.value("SELECT string_agg(setting, ' ' ORDER BY setting) FROM made")?;
        ensure!(made == "5MB sql", "the scripts were not run once with the server's options: {made}");
        for node in cluster.nodes() {
            let settings = node.value(
                "SELECT current_setting('shared_preload_libraries') || current_setting('lock_timeout')",
            )?;
            ensure!(
                settings == "biha, auto_explain1h",
                "node {} lacks the script's settings: {settings}",
                node.id
            );
        }
        ensure!(
            fs::read_to_string(cluster.directory.join("runs"))?.lines().count() == 2,
            "nothing was interrupted"
        );
        ensure!(leader.value("SHOW work_mem")? == "5MB", "the server's options are lost");

        // A node streams before it votes, and without the leader both others must.
        let voters = "SELECT count(*) FROM biha.config() WHERE can_vote AND NOT joining";
        for node in cluster.nodes() {
            node.wait_biha_value("three voters", voters, "3", LONG_ENOUGH)?;
        }

        // Clients know one address of node 3, whoever leads.
        let hosts = vec![to_the_leader(cluster.node(3))];
        let oracle = Oracle::start(
            cluster,
            Load { hosts, connect_limit: Duration::from_secs(10), ..Load::default() },
        )?;
        let killed = leader.postmaster().context("the leader runs")?;
        leader.kill_postmaster()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        let second = cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(!process::alive(killed) && leader.postmaster().is_some(), "it did not come back in place");

        // The leader's container is stopped. It may be node 3, whose clients would have to go elsewhere.
        let stopped = if second.id == 3 {
            cluster.set_leader(second, 1)?;
            cluster.wait_leader_other_than(3, LONG_ENOUGH)?
        } else {
            second
        };
        cluster.wait_healthy(LONG_ENOUGH)?;
        let index = usize::try_from(stopped.id)? - 1;
        running[index].end()?;
        let third = cluster.wait_leader_other_than(stopped.id, LONG_ENOUGH)?;
        ensure!(
            third.biha_value("SELECT event FROM biha.history() WHERE event IN ('SWITCHOVER', 'FAILOVER') ORDER BY at DESC LIMIT 1")?
                == "SWITCHOVER",
            "it did not hand over"
        );
        oracle.wait_acks(20, LONG_ENOUGH)?;

        // Its volume is replaced by an empty one.
        fs::remove_dir_all(&stopped.data)?;
        make_directory(&stopped.data)?;
        running[index] = start(cluster, stopped, &[])?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        // It is removed from the cluster, and started again later.
        running[index].end()?;
        wait_until("the removal", LONG_ENOUGH, || {
            cluster
                .leader_among(&cluster.others(stopped.id))?
                .biha_value(&format!("SELECT biha.remove_node({})", stopped.id))
        })?;
        running[index] = start(cluster, stopped, &[("BIHA_REJOIN", "on")])?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(stopped.data.with_extension("removed").exists(), "the old data directory is gone");

        let verdict = judge(cluster, &oracle.stop()?)?;
        figures.note("lost", verdict.lost.len());
        expect_no_loss(&verdict)?;
        for node in cluster.nodes() {
            let log = fs::read_to_string(&node.log)?;
            ensure!(!log.contains("not for everybody"), "the log of node {} has the password", node.id);
        }
        running.iter_mut().try_for_each(Running::end)
    });
}

/// Runs a container that must exit, and returns its messages.
fn refusal(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    ensure!(!output.status.success(), "it was not refused: {}", both_streams(&output));
    Ok(both_streams(&output))
}

#[test]
fn the_operators_files_and_arguments_never_displace_biha() {
    let builder = Cluster::builder().nodes(0).network(Network::Loopback);
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  password authentication failed", "node 2 has an old password at first"));
    lines.push(expect("FATAL:  pg_hba.conf rejects connection", "the test waits for a new rule"));
    run(test_name!(), builder, &lines, |cluster, _| {
        for _ in 1..=2 {
            let node = cluster.next_node()?;
            cluster.adopt(node)?;
        }
        let cluster = &*cluster;
        let (first, second) = (cluster.node(1), cluster.node(2));
        let path = |name: &str| cluster.directory.join(name);
        // These files belong to the harness, as mounted ones belong to root.
        let settings = "log_line_prefix = '%m [%p] %b %e '\nwal_level = logical\nport = 1\nmax_wal_senders = 1\n\
                        shared_preload_libraries = 'auto_explain'\nshared_buffers = 16MB\nautovacuum = off\nhba_file = '/overridden'\n";
        fs::write(path("my.conf"), settings)?;
        let rules = "host all @admins all trust\nhost all all all scram-sha-256\n";
        fs::write(path("my_hba.conf"), rules)?;
        fs::write(path("admins"), "postgres\n")?;
        fs::write(path("password"), "secret\n")?;
        fs::write(path("old_password"), "old\n")?;
        make_directory(&path("scripts"))?;
        let container = |node: &Node, password: &str| {
            let mut command = container(cluster, node);
            command.arg(format!("--config-file={}", path("my.conf").display()));
            command.arg(format!("-chba_file={}", path("my_hba.conf").display()));
            command.args(["-c", "restore_command=false\n# of the operator", "-c", "shared_buffers=20MB"]);
            command.env_remove("POSTGRES_PASSWORD").env("POSTGRES_PASSWORD_FILE", path(password));
            command
                .env("POSTGRES_USER", "owner")
                .env("POSTGRES_INITDB_WALDIR", path(&format!("wal{}", node.id)));
            command
        };
        let alone = || {
            let mut command = container(first, "password");
            command.env("BIHA_NODES", format!("{}:{}", first.address.host, first.address.port));
            command
        };

        // A failed script leaves nothing, and a sourced one may restart the server with a library that it has configured.
        fs::write(path("scripts/1.sql"), "CREATE ROLE postgres SUPERUSER LOGIN; SELECT 1/0;")?;
        let said = refusal(&mut alone())?;
        ensure!(said.contains("1.sql\" failed"), "{said}");
        for server in [first.bindir.join("postgres"), "postmaster".into()] {
            let mut by_path = first.runner.command(&cluster.bihactl);
            by_path.arg("run").arg(server).arg("-cbiha.id=0");
            let said = refusal(by_path.env("PGDATA", &first.data))?;
            ensure!(said.contains("biha.id is not allowed"), "the server was run directly: {said}");
        }
        for (name, value) in
            [("POSTGRES_HOST_AUTH_METHOD", "scram"), ("POSTGRES_USER", "biha_replication_user")]
        {
            let said = refusal(alone().env(name, value))?;
            ensure!(said.contains(&format!("{name} is \"{value}\"")), "{said}");
        }
        ensure!(
            fs::read_dir(&first.data)?.count() + fs::read_dir(path("wal1"))?.count() == 0,
            "files are left"
        );
        fs::write(path("scripts/1.sql"), "CREATE ROLE postgres SUPERUSER LOGIN;")?;
        fs::write(
            path("scripts/2.sh"),
            r#"[ "$POSTGRES_PASSWORD" = secret ]
[ "$PGDATABASE" = owner ]
psql -c "ALTER SYSTEM SET shared_preload_libraries = 'pg_stat_statements'"
pg_ctl restart
docker_process_sql -c "CREATE EXTENSION pg_stat_statements" -c "SELECT pg_stat_statements_reset()"
"#,
        )?;
        let mut leader = Running::start(&mut alone(), &first.log)?;
        first.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let said = refusal(alone().env("BIHA_LEADER_PORT", "off").env("BIHA_FOLLOWER_PORT", "off"))?;
        ensure!(said.contains("is in use"), "{said}");

        // A node waits for the right password, and then joins with the operator's rules.
        let mut follower = Running::start(&mut container(second, "old_password"), &second.log)?;
        second.wait_log(0, "POSTGRES_PASSWORD must be", LONG_ENOUGH)?;
        fs::write(path("old_password"), "secret\n")?;
        cluster.settle()?;
        for node in cluster.nodes() {
            let shown = node.value(
                "SELECT string_agg(setting, '|' ORDER BY name) FROM pg_settings \
                 WHERE name IN ('max_wal_senders', 'shared_preload_libraries', 'wal_level')",
            )?;
            ensure!(shown == "10|biha, auto_explain|logical", "node {} has {shown}", node.id);
            ensure!(
                fs::read_link(node.data.join("pg_wal"))? == path(&format!("wal{}", node.id)),
                "the WAL is elsewhere"
            );
        }
        let source = second.value("SELECT source FROM pg_settings WHERE name = 'restore_command'")?;
        ensure!(source == "configuration file", "biha cannot override restore_command: {source}");
        let command = "false\n# of the operator";
        cluster.leader()?.wait_value(
            "the operator's command",
            "SHOW restore_command",
            command,
            LONG_ENOUGH,
        )?;
        let doctor = both_streams(&output(
            first.runner.command(&cluster.bihactl).args(["doctor", "-D"]).arg(&first.data),
        )?);
        ensure!(doctor.contains("checks passed") && !doctor.contains("wait for a restart"), "{doctor}");
        let (mut http, mut status) =
            (TcpStream::connect(("127.0.0.1", second.address.port + 7))?, String::new());
        http.write_all(b"GET /patroni HTTP/1.0\r\n\r\n")?;
        http.read_to_string(&mut status)?;
        ensure!(status.contains("\"role\"") && !status.contains("pending_restart"), "{status}");

        // Changes of both files arrive.
        fs::write(path("my.conf"), format!("{settings}lock_timeout = 1h\n"))?;
        fs::write(path("my_hba.conf"), format!("host template1 all all reject\n{rules}"))?;
        second.wait_value("the new setting", "SHOW lock_timeout", "1h", LONG_ENOUGH)?;
        wait_for("the new rule", LONG_ENOUGH, || {
            let answer = client::query(&second.address, "template1", "SELECT 1", LONG_ENOUGH);
            answer.is_err_and(|error| format!("{error:#}").contains("rejects"))
        })?;

        // The volume is given to a group, and biha is edited out of its files.
        follower.end()?;
        fs::set_permissions(&second.data, fs::Permissions::from_mode(0o2770))?;
        second.edit("postgresql.conf", |text| text.replace("include 'postgresql.biha.conf'", ""))?;
        second.append("postgresql.auto.conf", "shared_preload_libraries = 'pg_stat_statements'\n")?;
        follower = Running::start(&mut container(second, "password"), &second.log)?;
        cluster.settle()?;
        let libraries = second.value("SHOW shared_preload_libraries")?;
        ensure!(libraries == "biha, pg_stat_statements", "node 2 has {libraries}");

        // A promotion by hand forces a restart in place without a trial start, with files that lack biha.
        let standby = cluster.others(cluster.leader()?.id)[0];
        let mark = standby.log_mark();
        standby.append("postgresql.auto.conf", "shared_preload_libraries = ''\n")?;
        // pg_ctl must not wait for the promotion, because biha may undo it before pg_ctl sees it.
        let asked = output(standby.program("pg_ctl").args(["promote", "-W", "-D"]).arg(&standby.data))?;
        ensure!(asked.status.success(), "pg_ctl promote failed: {asked:?}");
        standby.wait_log(mark, "added biha to shared_preload_libraries", LONG_ENOUGH)?;
        standby.wait_value(
            "biha to be loaded again",
            "SHOW shared_preload_libraries",
            "biha",
            LONG_ENOUGH,
        )?;
        cluster.settle()?;
        follower.end()?;
        leader.end()
    });
}

#[test]
fn containers_get_a_durability_level_and_lose_nothing_at_sigterm_under_lag() {
    let builder = Cluster::builder().nodes(0).network(Network::Namespaces);
    run(test_name!(), builder, &stopping_lines(), |cluster, _| {
        let cluster = prepare(cluster)?;
        let start = |(node, site)| start(cluster, node, &[("BIHA_DURABILITY", "site"), ("BIHA_SITE", site)]);
        let nodes = cluster.nodes().iter().zip(["north", "north", "south"]);
        let mut running = nodes.map(start).collect::<Result<Vec<_>>>()?;
        let leader = cluster.settle()?;
        leader.wait_biha_value("the level", "SELECT in_force FROM biha.durability()", "site", LONG_ENOUGH)?;

        leader.biha("SELECT biha.set_durability('async')")?;
        cluster.settle()?;
        under_lag::load(cluster, leader, &cluster.others(leader.id), under_lag::RATE / 2)?;
        running[usize::try_from(leader.id)? - 1].end()?;
        under_lag::expect_loads(cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?, 1)?;
        cluster.heal()?;
        running.iter_mut().try_for_each(Running::end)
    });
}

#[test]
fn containers_outlast_a_major_upgrade() {
    require(Need::LaterPostgres);
    run(
        test_name!(),
        Cluster::builder().nodes(0).network(Network::Loopback),
        &crate::common::fault_lines(),
        |cluster, _| {
            let cluster = prepare(cluster)?;
            let mut running =
                cluster.nodes().iter().map(|node| start(cluster, node, &[])).collect::<Result<Vec<_>>>()?;
            allow_earlier_release(cluster.settle()?)?;
            Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
            expect_version(cluster, true)?;
            let insert = "INSERT INTO made VALUES (current_setting('work_mem')) RETURNING setting";
            ensure!(
                client::single(client::query(
                    &to_the_leader(cluster.node(3)),
                    "postgres",
                    insert,
                    LONG_ENOUGH
                )?)? == "5MB"
            );
            running[0].end()?;
            ensure!(cluster.node(1).postmaster().is_none(), "the new server is not supervised");
            running[0] = start(cluster, cluster.node(1), &[])?;
            expect_version(cluster, true).map(drop)
        },
    );
}

#[test]
fn containers_outlast_a_restore_in_place() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = Cluster::builder().nodes(0).network(Network::Loopback);
    run(test_name!(), builder, &restore_lines(), |cluster, _| {
        let cluster = prepare(cluster)?;
        let archive_command = format!("archive_command=cp %p {}/%f", archive.path().display());
        let restore_command = format!("restore_command={}", archive.restore_command());
        let start = |node: &Node| {
            let options = ["-c", "archive_mode=on", "-c", &archive_command, "-c", &restore_command];
            Running::start(container(cluster, node).args(options), &node.log)
        };
        let mut running = cluster.nodes().iter().map(start).collect::<Result<Vec<_>>>()?;
        let leader = cluster.settle()?;
        leader.prepend("pg_hba.conf", "host replication postgres 127.0.0.1/32 trust\n")?;
        leader.query("SELECT pg_reload_conf()")?;
        let mistake = Mistake::make(cluster)?;
        mistake.restore(cluster, cluster.settle()?, &["--yes"], 0)?;
        let leader = expect_rows(cluster, RESTORED)?;
        for container in &mut running {
            ensure!(container.0.try_wait()?.is_none(), "a container has ended");
        }
        let index = usize::try_from(leader.id)? - 1;
        running[index].end()?;
        running[index] = start(leader)?;
        expect_rows(cluster, RESTORED)?;
        running.iter_mut().try_for_each(Running::end)
    });
}

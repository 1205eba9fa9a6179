//! A copy of a member that is started beside it is refused, and `bihactl clone` makes a separate cluster of it.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_pgdata::paths;

use crate::commits::default_level::wait_durability;
use crate::common::{LONG_ENOUGH, base_backup, failover_lines};

#[test]
fn a_copy_with_an_address_of_its_own_is_refused_and_can_be_cloned() {
    require(Need::Network);
    let lines = [failover_lines(), vec![expect("node.key", "the base backup has no key")]].concat();
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let mut copy = cluster.next_node()?;
        let leader = cluster.leader()?;
        let machine = std::mem::replace(&mut copy.id, leader.id);
        leader.query("CREATE TABLE copied AS SELECT 42 AS answer")?;
        for name in ["archive_command", "restore_command"] {
            leader.biha(&format!("SELECT biha.set_parameter('{name}', 'false original')"))?;
        }
        leader.wait_value("the parameters", "SHOW biha.parameters_version", "2", LONG_ENOUGH)?;
        run_program(&mut base_backup(leader, &copy.data))?;
        let port = copy.address.port;
        copy.append("postgresql.biha.conf", &format!("port = {port}\nbiha.port = {}\n", copy.control_port))?;
        let timeline = leader.timeline()?;
        copy.start()?;
        copy.wait_log(0, "A base backup has no private key", LONG_ENOUGH)?;
        copy.stop(StopMode::Fast)?;
        // A snapshot has the secrets too.
        let secrets = leader.data.join(paths::SECRETS_PARENT);
        run_program(Command::new("cp").arg("-a").arg(secrets).arg(copy.data.join(paths::DIR)))?;
        copy.start()?;
        copy.wait_biha_value(
            "the refusal",
            "SELECT type FROM biha.error_details()",
            "MEMORY_OLDER",
            LONG_ENOUGH,
        )?;
        ensure!(
            cluster.wait_healthy(LONG_ENOUGH)?.timeline()? == timeline,
            "the copy has caused an election"
        );
        let bihactl = |words: &[&str]| {
            let mut command = copy.runner.command(&cluster.bihactl);
            output(command.args(words).args(["-U", "postgres", "-D"]).arg(&copy.data))
        };
        let said = both_streams(&bihactl(&["rejoin"])?);
        ensure!(said.contains("this server is a copy of it"), "{said}");

        // The copy does not take the place of the member while that is down.
        leader.stop(StopMode::Fast)?;
        copy.restart(StopMode::Fast)?;
        copy.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        let bindir = copy.bindir.display().to_string();
        let (runner, host, data) = (copy.runner.clone(), copy.address.host.clone(), copy.data.clone());
        let clone_at = |host: &str, port: u16| {
            let mut command = runner.command(&cluster.bihactl);
            command.args(["clone", "--if-not-exists", "--host", host, "-p", &port.to_string()]);
            output(command.args(["--bindir", &bindir, "-U", "postgres", "-D"]).arg(&data))
        };
        let clone = |port| clone_at(&host, port);
        let said = both_streams(&clone(port)?);
        ensure!(said.contains("a server is running"), "{said}");
        copy.stop(StopMode::Immediate)?;
        let said = both_streams(&clone_at(&leader.address.host, leader.address.port)?);
        ensure!(said.contains("is the address of node"), "{said}");
        // A plain copy has the port of the original, which is in use on this machine.
        copy.append("postgresql.biha.conf", &format!("port = {}\n", leader.address.port))?;
        let bind = || Ok(TcpListener::bind(("0.0.0.0", leader.address.port))?);
        let _in_use = cluster.network()?.inside(machine, bind)?;
        let cloned = clone(port)?;
        let said = both_streams(&cloned);
        ensure!(cloned.status.success() && said.contains("settings set archive_command="), "{said}");
        copy.id = 1;
        copy.start()?;
        copy.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        wait_durability(&copy, "node continue async")?;
        let workers = "SHOW max_worker_processes";
        ensure!(copy.value(workers)? == leader.value(workers)?, "biha's workers were added again");
        let said = both_streams(&clone(port)?);
        ensure!(said.contains("bihactl: unchanged"), "{said}");
        copy.wait_value("the parameters", "SHOW biha.parameters_version", "2", LONG_ENOUGH)?;
        let in_force = "SELECT string_agg(setting, ',' ORDER BY name) FROM pg_file_settings \
                        WHERE applied AND name IN ('archive_mode', 'restore_command')";
        ensure!(copy.value(in_force)? == "off,", "the clone uses the original's archive");
        ensure!(
            copy.value("UPDATE copied SET answer = answer + 1 RETURNING answer")? == "43",
            "the data differs"
        );
        ensure!(
            copy.value("SELECT count(*) FROM pg_replication_slots")? == "0",
            "the original's slots are left"
        );
        for secret in [paths::PASSFILE, paths::CA_KEY] {
            ensure!(
                fs::read(copy.data.join(secret))? != fs::read(leader.data.join(secret))?,
                "{secret} is the same"
            );
        }
        copy.stop(StopMode::Immediate)
    });
}

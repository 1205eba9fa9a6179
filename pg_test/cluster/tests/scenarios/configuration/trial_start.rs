//! A planned change of the leader is refused where its server would not start again.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{both_streams, find_bihactl, output};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};

/// The lines that keep a server from starting, in postgresql.conf, and a part of the reason that must be named.
const MISTAKES: [(&str, &str); 10] = [
    ("shared_buffers = '900GB'", "shared_buffers is 921600 MB"),
    ("shared_preload_libraries = 'biha, gone'", "could not access file \"gone\""),
    ("shared_preload_libraries = ''", "would start without biha"),
    ("data_directory = '/nowhere'", "/nowhere"),
    ("logging_collector = on\nlog_filename = '%Y/%m.log'", "(log_filename)"),
    ("unix_socket_group = 'no such group'", "(unix_socket_group)"),
    ("logging_collector = on\nlog_directory = '/nowhere/log'", "\"/nowhere/log\" (log_directory)"),
    ("unix_socket_directories = '/nowhere'", "\"/nowhere\" (unix_socket_directories)"),
    (
        "ssl = on\nssl_cert_file = 'pg_biha/node.crt'\nssl_key_file = 'open.key'",
        "private key file \"open.key\"",
    ),
    ("include 'gone.conf'", "gone.conf"),
];

/// The error with which a node refuses this command.
fn refusal(node: &Node, command: &str) -> Result<String> {
    let error = node.biha(command).err().with_context(|| format!("\"{command}\" was not refused"))?;
    Ok(format!("{error:#}"))
}

#[test]
fn a_server_that_would_stay_down_goes_on_leading() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  *the server would *start * its present files", "what the refusals say"));
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let before = (leader.postmaster(), follower.postmaster());
        for node in [leader, follower] {
            let key = node.data.join("open.key");
            fs::copy(node.data.join("pg_biha/secrets/pgsql_tmp/node.key"), &key)?;
            fs::set_permissions(&key, Permissions::from_mode(0o644))?;
        }
        let hand_over = format!("SELECT biha.set_leader({})", follower.id);
        let expect_refused = |reason: &str| {
            for (node, command) in [(leader, hand_over.as_str()), (follower, "SELECT biha.restart()")] {
                let text = refusal(node, command)?;
                ensure!(text.contains(reason), "{command}: \"{reason}\" is missing in: {text}");
            }
            Ok(())
        };
        for (lines, reason) in MISTAKES {
            let files = [leader, follower].map(|node| node.data.join("postgresql.conf"));
            let texts = files.iter().map(fs::read_to_string).collect::<Result<Vec<_>, _>>()?;
            [leader, follower]
                .iter()
                .try_for_each(|node| node.append("postgresql.conf", &format!("{lines}\n")))?;
            expect_refused(reason)?;
            for (file, text) in files.iter().zip(texts) {
                fs::write(file, text)?;
            }
        }
        // Kubernetes gives a volume such rights for fsGroup.
        let give_rights = |mode| {
            [leader, follower]
                .iter()
                .try_for_each(|node| fs::set_permissions(&node.data, Permissions::from_mode(mode)))
        };
        give_rights(0o2770)?;
        expect_refused("has invalid permissions")?;
        give_rights(0o700)?;
        for node in [leader, follower] {
            node.prepend("pg_hba.conf", "local all all truts\n")?;
        }
        expect_refused("truts")?;
        for node in [leader, follower] {
            node.edit("pg_hba.conf", |text| text.replacen("local all all truts\n", "", 1))?;
        }
        ensure!(before == (leader.postmaster(), follower.postmaster()), "a server was restarted");

        cluster.set_leader(leader, follower.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(before == (leader.postmaster(), follower.postmaster()), "not restarted in place");
        Ok(())
    });
}

#[test]
fn a_server_that_would_stay_down_is_not_converted() {
    run(test_name!(), Cluster::builder().nodes(1).plain(), &[], |cluster, _| {
        let bihactl = find_bihactl()?;
        let node = cluster.node(1);
        let postmaster = node.postmaster();
        let (data, port) = (node.data.display().to_string(), node.address.port.to_string());
        let convert = || {
            let mut command = node.runner.command(&bihactl);
            command.args(["init", "--convert", "--dry-run", "-U", "postgres", "-D", &data, "-p", &port]);
            output(command.args(["--host", &node.address.host]).arg("--bindir").arg(&node.bindir))
        };
        node.query("ALTER SYSTEM SET shared_buffers = '900GB'")?;
        let refused = convert()?;
        let text = both_streams(&refused);
        ensure!(refused.status.code() == Some(1) && text.contains("shared_buffers is 921600 MB"), "{text}");
        node.query("ALTER SYSTEM RESET shared_buffers")?;
        let accepted = convert()?;
        ensure!(accepted.status.success(), "{}", both_streams(&accepted));
        ensure!(node.postmaster() == postmaster, "it was restarted");
        Ok(())
    });
}

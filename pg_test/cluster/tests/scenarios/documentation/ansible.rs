//! With the inventory of version 0.6.0, which names no package, the playbook of examples/ansible creates and configures a cluster, changes
//! nothing in a second run, and rebuilds a lost first node as a follower. `make test EXTRA=ansible` runs this and scripts/test/hosts.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::process::kill_below;
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/ansible/.");
const INVENTORY: &str = include_str!("../../../../hosts/inventory-0.6.0.yml");

/// Puts the inventory's three hosts on this machine.
const LOCAL: &str = r#"
ansible_connection: local
ansible_python_interpreter: "{{ ansible_playbook_python }}"
biha_user: "{{ lookup('pipe', 'id -un') }}"
biha_host: 127.0.0.1
biha_port: "{{ 6000 + 10 * biha_node_id }}"
biha_pgdata: "{{ playbook_dir }}/{{ inventory_hostname }}"
biha_durability: node
"#;

fn run_playbook(cluster: &Cluster, directory: &Path) -> Result<()> {
    let ansible = tools::external("ansible").join("bin/ansible-playbook").display().to_string();
    make_directory(directory)?;
    run_program(Command::new("cp").args(["-r", EXAMPLE]).arg(directory))?;
    for (name, content) in [("inventory.yml", INVENTORY), ("local.yml", LOCAL)] {
        fs::write(directory.join(name), content)?;
    }
    let node = cluster.node(1);
    let bihactl = cluster.bihactl.parent().context("bihactl has no directory")?;
    let path = format!("{}:{}:/usr/bin:/bin", bihactl.display(), node.bindir.display());
    let shell = |script: &str| {
        let mut command = node.runner.command("sh");
        command.args(["-ec", script]).current_dir(directory).env("PATH", &path).env("HOME", directory);
        run_program(command.env("ANSIBLE_REMOTE_TMP", directory.join("tmp")))
    };
    let play =
        |options: &str| shell(&format!("{ansible} -vv -i inventory.yml -e @local.yml cluster.yml {options}"));
    let expect_changes = |expected: [&str; 3]| {
        let printed = play("")?;
        let changes: Vec<_> =
            printed.split_whitespace().filter_map(|word| word.strip_prefix("changed=")).collect();
        ensure!(changes == expected, "{printed}");
        let password = fs::read_to_string(directory.join("db2/pg_biha/secrets/pgsql_tmp/pgpass"))?;
        let password = password.trim().rsplit(':').next().unwrap_or_default();
        let magic = shell("psql -XAt -p 6020 biha_db -c 'SELECT biha.get_magic_string()'")?;
        ensure!(
            !printed.contains(password) && !printed.contains(&magic[..60]),
            "a secret is shown: {printed}"
        );
        Ok(())
    };
    // The first node is created, gets the settings, and restarts the servers for max_connections.
    expect_changes(["3", "1", "1"])?;
    expect_changes(["0", "0", "0"])?;

    shell("bihactl switchover -D db1 --to 2 && bihactl status -D db2 --wait=120")?;
    fs::write(directory.join("inventory.yml"), INVENTORY.replace("'8MB'", "'9MB'"))?;
    expect_changes(["0", "1", "0"])?;
    let shown = shell("psql -XAt -p 6020 postgres -c 'SHOW max_connections' -c 'SHOW work_mem'")?;
    ensure!(shown.split_whitespace().eq(["120", "9MB"]), "{shown}");
    shell("psql -X -p 6020 postgres -c 'CREATE TABLE kept AS SELECT 7'")?;
    shell("pg_ctl stop -D db1 && rm -r db1")?;
    for (options, reason) in [("--limit db1", "Do not use --limit"), ("", "node 1 is already a member")] {
        let refusal = play(options).err().context("the playbook has succeeded")?.to_string();
        ensure!(refusal.contains(reason) && !directory.join("db1").exists(), "{refusal}");
    }
    shell("bihactl remove -D db2 --id 1")?;
    expect_changes(["1", "0", "0"])?;
    ensure!(shell("psql -XAt -p 6010 postgres -c 'TABLE kept'")?.trim() == "7", "node 1 lacks the data");
    Ok(())
}

#[test]
fn the_playbook_creates_a_cluster_and_can_be_repeated() {
    require(Need::External("ansible".into()));
    // The harness's server is not used. Its network namespace keeps the playbook's ports free.
    let builder = Cluster::builder().nodes(1).network(Network::Namespaces);
    run(test_name!(), builder, &[], |cluster, _| {
        let directory = cluster.directory.join("ansible");
        let played = run_playbook(cluster, &directory);
        kill_below(&directory)?;
        played
    });
}

//! Nodes that join while others do, over connections that break, or from the wrong address.

#[allow(dead_code, reason = "each test crate uses a part of it")]
use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::{World, ports, text};
use biha_core::{ClusterConfig, NodeId, image};

type Ports = (String, String);

/// A leader that runs, and whose configuration names node 2, as a controller would do when it is added.
struct Leader {
    world: World,
    ports: Ports,
}

impl Leader {
    fn new() -> Leader {
        let (world, ports) = (World::new(), ports());
        let data = world.path("n1").display().to_string();
        // The stand-in for the extension offers no TLS.
        let mut args = vec!["init", "--no-encryption", "--start", "--magic-file", "magic", "-t", "30"];
        args.extend(world.node(&data, &ports));
        args.push("--options=--no-sync --auth-local=trust --auth-host=trust");
        assert!(world.bihactl(&args).status.success());
        let path = world.path("n1/pg_biha/biha.conf");
        let mut config: ClusterConfig =
            image::decode_config(&fs::read(&path).expect("read")).expect("decodes");
        let member = config.members[&NodeId(1)].clone();
        config.members.insert(NodeId(2), member);
        fs::write(&path, image::encode_config(&config).expect("encodes")).expect("written");
        Leader { world, ports }
    }

    fn sql(&self, query: &str) -> String {
        let args = ["-qAtX", "-h", "127.0.0.1", "-p", &self.ports.0, "biha_db", "-c", query];
        self.world.tool("psql", &args).trim().to_owned()
    }

    /// `bihactl add` of node 2 in this directory; no controller runs that could dial it.
    fn add(&self, name: &str, ports: &Ports, more: &[&str]) -> Child {
        let data = self.world.path(name).display().to_string();
        let mut args = vec!["add", "--no-network-check", "-I", "2", "--magic-file", "magic"];
        args.extend(self.world.node(&data, ports));
        args.extend(more);
        let mut command = self.world.command(&self.world.path("bihactl"));
        command.args(args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("bihactl runs")
    }

    fn added(&self, name: &str, more: &[&str]) -> Output {
        let output = self.add(name, &ports(), more).wait_with_output().expect("ends");
        eprintln!("{}", text(&output));
        output
    }

    /// `bihactl add` is refused, names the reasons, and leaves nothing.
    fn refuses(&self, name: &str, more: &[&str], named: &[&str]) {
        let output = self.added(name, more);
        assert_eq!(output.status.code(), Some(1));
        for word in named {
            assert!(text(&output).contains(word), "{word}");
        }
        assert_eq!(self.sql("SELECT count(*) FROM biha.member"), "0", "nobody was entered");
    }
}

/// Reads a child's output until it contains this text.
fn read_until(child: &mut Child, wanted: &str) -> String {
    let (mut said, mut byte) = (Vec::new(), [0]);
    let pipe = child.stderr.as_mut().expect("piped");
    while !String::from_utf8_lossy(&said).contains(wanted) {
        assert_eq!(pipe.read(&mut byte).expect("read"), 1, "it ended: {}", String::from_utf8_lossy(&said));
        said.extend(byte);
    }
    String::from_utf8(said).expect("text")
}

#[test]
fn a_connection_that_ends_during_the_copy_costs_nothing() {
    let leader = Leader::new();
    let mut child = leader.add("n2", &ports(), &["--backup-options=--max-rate=12M"]);
    read_until(&mut child, "copying the leader");
    // As a firewall or idle_session_timeout would: bihactl's own session, not the copy's.
    let ended = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                 WHERE application_name = 'bihactl' AND backend_type = 'client backend'";
    assert_eq!(leader.sql(ended), "1");
    let output = child.wait_with_output().expect("ends");
    assert!(output.status.success(), "{}", text(&output));
    assert!(text(&output).contains("reconnecting"));
    assert!(leader.world.path("n2/pg_biha/node.crt").exists());
}

/// Copying it again may take hours, and what keeps a server from starting is mostly a setting.
#[test]
fn a_copy_whose_server_does_not_start_stays() {
    let leader = Leader::new();
    leader.world.script_pg_ctl("start*n2.log*) echo 'no room' >&2; exit 1;;");
    let output = leader.added("n2", &["--start"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output).contains("no room") && text(&output).contains("nothing has to be copied again"));
    let there = |name| leader.world.path("n2").join(name).exists();
    assert!(there("PG_VERSION") && there("standby.signal") && there("pg_biha/biha.conf"));
    assert!(!there("pg_biha/bihactl.unfinished"), "a later run would empty it");
    assert_eq!(leader.sql("SELECT count(*) FROM biha.member"), "1", "it is a member");
}

#[test]
fn a_node_waits_for_its_turn() {
    let leader = Leader::new();
    leader.sql("INSERT INTO biha.member VALUES (9, 'db9', 1, 2, 'regular', true)");
    let refused = leader.added("n2", &["--no-wait"]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("node 9 is still joining") && text(&refused).contains("remove --id 9"));
    let timed_out = leader.added("n2", &["--timeout", "1"]);
    assert_eq!(timed_out.status.code(), Some(1));
    assert!(text(&timed_out).contains("timed out without progress: node 9"), "{}", text(&timed_out));
    assert!(!leader.world.path("n2").exists());

    let mut child = leader.add("n2", &ports(), &[]);
    read_until(&mut child, "waiting: node 9 is still joining");
    leader.sql("UPDATE biha.member SET joining = false");
    let output = child.wait_with_output().expect("ends");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn a_signal_ends_every_wait() {
    let leader = Leader::new();
    leader.sql("INSERT INTO biha.member VALUES (9, 'db9', 1, 2, 'regular', true)");
    let mut turn = leader.add("n2", &ports(), &[]);
    read_until(&mut turn, "waiting");
    // A server that accepts connections, and never answers.
    let silent = TcpListener::bind(("127.0.0.1", 0)).expect("bound");
    let port = silent.local_addr().expect("address").port().to_string();
    let mut command = leader.world.command(&leader.world.path("bihactl"));
    command.args(["status", "--host", "127.0.0.1", "-p", &port]).stderr(Stdio::piped());
    let status = command.spawn().expect("runs");
    let _held = silent.accept().expect("it has connected");
    for child in [turn, status] {
        let start = Instant::now();
        leader.world.run("kill", &["-TERM", &child.id().to_string()]);
        let output = child.wait_with_output().expect("ends");
        assert!(text(&output).contains("interrupted"), "{}", text(&output));
        assert!(start.elapsed() < Duration::from_secs(10), "at once, not at the limit");
    }
}

#[test]
fn what_would_break_the_copy_is_named_before_it_begins() {
    let leader = Leader::new();
    let world = &leader.world;
    let (file, space) = (world.path("n1/id_rsa"), world.path("space"));
    fs::write(&file, "a key").expect("written");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).expect("mode");
    fs::create_dir(world.path("n1/lost+found")).expect("made");
    fs::set_permissions(world.path("n1/lost+found"), fs::Permissions::from_mode(0o000)).expect("mode");
    world.run("mkdir", &[space.to_str().expect("a path")]);
    leader.sql(&format!("CREATE TABLESPACE space LOCATION '{}'", space.display()));
    leader.refuses(
        "n2",
        &[],
        &["\"id_rsa\" in the leader's", "\"lost+found\" in the leader's", "is not empty"],
    );
    assert!(!world.path("n2").exists());

    fs::remove_file(&file).expect("removed");
    fs::remove_dir(world.path("n1/lost+found")).expect("removed");
    let mapping = format!("--backup-options=--tablespace-mapping={0}={0}2", space.display());
    assert!(leader.added("n2", &[&mapping]).status.success());
    assert_eq!(fs::read_dir(world.path("space2")).expect("the copied tablespace").count(), 1);
}

/// PostgreSQL keeps a new standby closed while such a transaction is open, and says the same of one that lacks WAL.
#[test]
fn a_standby_that_lets_nobody_in_is_told_from_one_that_is_down() {
    let leader = Leader::new();
    let batch = "DO $$ BEGIN FOR i IN 1..100 LOOP BEGIN CREATE TEMP TABLE t (); DROP TABLE t; EXCEPTION WHEN others THEN NULL; \
                 END; END LOOP; RAISE WARNING 'all are open'; PERFORM pg_sleep(600); END $$";
    let mut psql = leader.world.command("psql".as_ref());
    psql.args(["-qX", "-h", "127.0.0.1", "-p", &leader.ports.0, "biha_db", "-c", batch]);
    let mut batch = psql.stderr(Stdio::piped()).spawn().expect("psql runs");
    read_until(&mut batch, "all are open");
    assert!(leader.added("n2", &[]).status.success());

    let data = |name| leader.world.path(name).display().to_string();
    let conf = leader.world.path("n2/postgresql.conf");
    let follows =
        format!("primary_conninfo = 'host=127.0.0.1 port={} application_name=biha_node_2'\n", leader.ports.0);
    fs::write(&conf, fs::read_to_string(&conf).expect("read") + &follows).expect("written");
    // Every server that has biha loaded has this file.
    fs::write(leader.world.path("n2/pg_biha/server.conf"), "").expect("written");
    leader.world.tool("pg_ctl", &["start", "-W", "-D", &data("n2"), "-l", &data("n2.log")]);
    let has_all_wal =
        "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn = sent_lsn";
    let start = Instant::now();
    while leader.sql(has_all_wal) != "1" {
        assert!(start.elapsed() < Duration::from_secs(60), "it does not stream");
    }
    let doctor = leader.world.bihactl(&["doctor", "-D", &data("n1")]);
    assert!(
        text(&doctor).contains("It runs, votes and can lead, but accepts no connections"),
        "{}",
        text(&doctor)
    );

    // Where biha runs it writes into this file that the server is a standby, once it lacks nothing else.
    let status = || text(&leader.world.bihactl(&["status", "-D", &data("n2")]));
    assert!(!status().contains("votes and can lead"), "it may lack WAL");
    let pid_file = leader.world.path("n2/postmaster.pid");
    let lines = fs::read_to_string(&pid_file).expect("read").replace("starting", "standby ");
    fs::write(&pid_file, lines).expect("written");
    assert!(status().contains("votes and can lead"), "{}", status());
    drop(leader);
    batch.wait().expect("its server has ended");
}

#[test]
fn the_top_of_a_file_system_is_no_data_directory() {
    let leader = Leader::new();
    leader.world.run("mkdir", &["-p", leader.world.path("disk/lost+found").to_str().expect("a path")]);
    let inside = leader.world.path("disk/data").display().to_string();
    leader.refuses("disk", &[], &["is the root of a file system", &inside]);
}

#[test]
fn a_magic_file_of_any_editor_is_read_and_a_dead_node_in_it_is_named() {
    let leader = Leader::new();
    let magic = leader.world.path("magic");
    let string = fs::read_to_string(&magic).expect("read");
    let wide = format!("\u{feff}{}\r\n", string.trim())
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect::<Vec<_>>();
    fs::write(&magic, wide).expect("written");
    assert!(text(&leader.added("n2", &["--dry-run"])).contains("not in ASCII or UTF-8"));
    fs::write(&magic, format!("\u{feff}{}\r\n", string.trim())).expect("written");
    assert!(leader.added("n2", &["--dry-run"]).status.success());

    leader.world.stop(&leader.world.path("n1").display().to_string());
    let output = leader.added("n2", &[]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output).contains("get_magic_string") && text(&output).contains(&leader.ports.0));

    fs::write(&magic, "").expect("written");
    assert!(text(&leader.added("n2", &[])).contains("it is empty"));
}

#[test]
fn any_password_opens_the_cluster() {
    let leader = Leader::new();
    let password = r#"a'b\c d"e%f:@/?#ü"#;
    leader.sql(&format!("CREATE ROLE boss LOGIN PASSWORD '{}'", password.replace('\'', "''")));
    leader.sql("GRANT \"BIHA_CLUSTER_MANAGEMENT_ROLE\" TO boss");
    let hba = leader.world.path("n1/pg_hba.conf");
    let rules = fs::read_to_string(&hba).expect("read");
    fs::write(&hba, format!("host all boss all scram-sha-256\n{rules}")).expect("written");
    leader.sql("SELECT pg_reload_conf()");
    let quoted = password.replace('\\', "\\\\").replace('\'', "\\'");
    let escaped: String = password.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let port = &leader.ports.0;
    for conninfo in [
        format!("host=127.0.0.1 port={port} user=boss password='{quoted}' dbname=biha_db"),
        format!("postgresql://boss:{escaped}@127.0.0.1:{port}/biha_db"),
    ] {
        let output = leader.world.bihactl(&["status", "-d", &conninfo]);
        assert!(output.status.success(), "{}", text(&output));
    }
    let output = leader.world.bihactl(&["status", "--host", "127.0.0.1", "-p", port, "-U", "boss"]);
    assert!(text(&output).contains("-D DATADIR"), "{}", text(&output));
}

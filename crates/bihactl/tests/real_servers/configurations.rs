//! Servers as people have them: encodings, mistakes, settings that wait for a restart, environments.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::{World, ports, text};

/// An ordinary server that runs.
struct Server {
    world: World,
    data: String,
    ports: (String, String),
}

impl Server {
    fn new(more: &[u8]) -> Server {
        let (world, ports) = (World::new(), ports());
        let data = world.path("n1").display().to_string();
        world.tool("initdb", &["-D", &data, "-U", "postgres", "--no-sync", "--auth=trust"]);
        let server = Server { world, data, ports };
        let own = format!(
            "unix_socket_directories = '{}'\nlisten_addresses = '127.0.0.1'\nport = {}\nfsync = off\n",
            server.world.dir.path().display(),
            server.ports.0
        );
        server.append("postgresql.conf", own.as_bytes());
        server.append("postgresql.conf", more);
        server.start(&[]);
        server
    }

    fn start(&self, more: &[&str]) {
        let log = format!("{}.log", self.data);
        let mut args = vec!["start", "-w", "-D", &self.data, "-l", &log];
        args.extend(more);
        self.world.tool("pg_ctl", &args);
    }

    fn append(&self, file: &str, more: &[u8]) {
        self.write(file, &[&self.read(file), more].concat());
    }

    fn read(&self, file: &str) -> Vec<u8> {
        fs::read(self.world.path("n1").join(file)).expect("read")
    }

    fn write(&self, file: &str, content: &[u8]) {
        fs::write(self.world.path("n1").join(file), content).expect("written");
    }

    fn query(&self, query: &str) -> String {
        let host = self.world.dir.path().display().to_string();
        let args = ["-qAtXh", &host, "-p", &self.ports.0, "-U", "postgres", "postgres", "-c", query];
        self.world.tool("psql", &args).trim().to_owned()
    }

    fn bihactl(&self, args: &[&str]) -> Output {
        let mut command = self.world.command(&self.world.path("bihactl"));
        // Variables for libpq are not meant for this server, so bihactl must ignore them.
        for (name, value) in
            [("PGPORT", "1"), ("PGSERVICE", "x"), ("PGOPTIONS", "-c x"), ("PGSSLMODE", "require")]
        {
            command.env(name, value);
        }
        let output = command.args(args).output().expect("bihactl runs");
        eprintln!("$ bihactl {}\n{}", args.join(" "), text(&output));
        output
    }

    /// The port is left to bihactl to find.
    fn convert_args<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        let node = self.world.node(&self.data, &self.ports);
        let port = node.iter().position(|arg| *arg == "--port").expect("there");
        let mut args = vec!["init", "--convert", "--username", "postgres", "--magic-file", "magic"];
        args.extend(
            node.iter().enumerate().filter(|(n, _)| !(port..port + 2).contains(n)).map(|(_, arg)| *arg),
        );
        args.extend(more);
        args
    }

    fn convert(&self, more: &[&str]) -> Output {
        self.bihactl(&self.convert_args(more))
    }

    fn leave(&self, more: &[&str]) -> Output {
        let bindir = self.world.node(&self.data, &self.ports)[9].to_owned();
        let mut args = vec!["remove", "-D", &self.data, "--bindir", &bindir];
        args.extend(more);
        self.bihactl(&args)
    }

    /// The conversion is refused with exit code 1 and these words, and nothing was changed or stopped.
    fn expect_refused(&self, words: &[&str]) {
        self.expect_refused_with(&[], words);
    }

    /// The same, with more options.
    fn expect_refused_with(&self, more: &[&str], words: &[&str]) {
        let state = || {
            let files =
                ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf"].map(|file| self.read(file));
            (files, fs::read(self.world.path("n1/postmaster.pid")).ok())
        };
        let before = state();
        let output = self.convert(more);
        assert_eq!(output.status.code(), Some(1), "{}", text(&output));
        for word in words {
            assert!(text(&output).contains(word), "\"{word}\" is missing");
        }
        assert!(state() == before && !self.world.path("n1/pg_biha").exists());
    }
}

#[test]
fn what_would_keep_the_server_from_starting_is_named_before_it_is_stopped() {
    let server = Server::new(b"");
    let conf = server.read("postgresql.conf");
    let last = conf.iter().filter(|byte| **byte == b'\n').count() + 1;
    for (more, words) in [
        (
            "shared_buffers = '12 potatoes'",
            &["invalid value for parameter \"shared_buffers\"", "line LAST"][..],
        ),
        ("shared_bufers = 1", &["unrecognized configuration parameter \"shared_bufers\"", "line LAST"]),
        ("shared_preload_libraries = 'none_such'", &["could not access file \"none_such\""]),
        ("ssl = on", &["could not load server certificate file"]),
        ("recovery_target_xid = '7'", &["recovery_target_xid is set", "line LAST", "remove the line"]),
    ] {
        server.write("postgresql.conf", &[&conf, more.as_bytes(), b"\n"].concat());
        let words: Vec<_> = words.iter().map(|word| word.replace("LAST", &last.to_string())).collect();
        server.expect_refused(&words.iter().map(String::as_str).collect::<Vec<_>>());
    }
    server.write("postgresql.conf", &[b"\xef\xbb\xbf", &conf[..]].concat());
    server.expect_refused(&["byte-order mark"]);
    server.write("postgresql.conf", &conf);

    let hba = server.read("pg_hba.conf");
    server.write("pg_hba.conf", b"local all all trust\nhost all all 10.0.0.0/33 md5\n");
    server.expect_refused(&["pg_hba.conf\", line 2: ", "10.0.0.0/33"]);
    server.world.stop(&server.data);
    server.expect_refused(&["pg_hba.conf\", line 2: ", "10.0.0.0/33"]);
    server.write("pg_hba.conf", &hba);

    server.start(&["-o", "-c shared_preload_libraries=auto_explain -c max_connections=50"]);
    // An operator who restarts the server would give it the same options again.
    server.expect_refused_with(&["--no-restart"], &["shared_preload_libraries=auto_explain", "command line"]);
    assert!(server.convert(&[]).status.success());
    for (name, value) in [("shared_preload_libraries", "biha, auto_explain"), ("max_connections", "50")] {
        assert_eq!(server.query(&format!("SHOW {name}")), value, "{name}");
    }
}

/// Everything that the operator has set stays, and comes into force with the restart. Settings that are meant for
/// other users do not disturb bihactl.
#[test]
fn an_old_and_much_edited_server_is_converted_and_leaves_again() {
    let server = Server::new(b"# R\xe9glage de la m\xe9moire\r\nmax_slot_wal_keep_size = -1\r\n");
    server.query("CREATE ROLE nobody; GRANT EXECUTE ON FUNCTION pg_promote TO PUBLIC");
    server.query("CREATE DATABASE \"it's a \"\"b\\ad\"\" one\"");
    server.query("CREATE DATABASE closed ALLOW_CONNECTIONS false");
    server.append("postgresql.conf", b"shared_preload_libraries = 'auto_explain'\nmax_wal_senders = 40\n");
    server.append(
        "postgresql.auto.conf",
        b"recovery_target_time = '2020-01-01'\nrestore_command = 'cp /x/%f %p'\n",
    );
    server.append("pg_hba.conf", b"# f\xfcr M\xfcller\n");
    // postgresql.conf is a link to a file in a directory that cannot be written.
    let (etc, link) = (server.world.path("etc"), server.world.path("n1/postgresql.conf"));
    server.world.run("mkdir", &[&etc.display().to_string()]);
    server.world.run("mv", &[&link.display().to_string(), &format!("{}/main.conf", etc.display())]);
    symlink(etc.join("main.conf"), &link).expect("linked");
    fs::set_permissions(&etc, fs::Permissions::from_mode(0o555)).expect("mode");
    let before = (server.read("postgresql.conf"), server.read("pg_hba.conf"));
    server.query(
        "ALTER ROLE ALL SET search_path = ''; ALTER ROLE ALL SET lock_timeout = 1;
         ALTER ROLE ALL SET default_transaction_isolation = 'serializable';
         ALTER DATABASE postgres SET role = nobody; ALTER ROLE ALL SET default_transaction_read_only = on",
    );
    // From now on commits wait for a standby that is away. Those of bihactl must not.
    server.append("postgresql.conf", b"synchronous_standby_names = 'away'\n");
    server.world.tool("pg_ctl", &["reload", "-D", &server.data]);
    let reloaded = Instant::now();
    while server.query("SHOW synchronous_standby_names") != "away" {
        assert!(reloaded.elapsed() < Duration::from_secs(60), "it was not reloaded");
    }

    let refusal = server.convert(&[]);
    assert!(
        !refusal.status.success() && String::from_utf8_lossy(&refusal.stderr).contains("--durability node")
    );
    assert_eq!(server.read("pg_hba.conf"), before.1);
    assert!(server.convert(&["--durability=node,continue"]).status.success());
    for (name, value) in [
        ("shared_preload_libraries", "biha, auto_explain"),
        ("max_wal_senders", "40"),
        ("max_slot_wal_keep_size", "-1"),
        ("restore_command", "cp /x/%f %p"),
        ("port", &server.ports.0),
    ] {
        assert_eq!(server.query(&format!("SET ROLE NONE; SHOW {name}")), value, "{name}");
    }
    assert_eq!(
        server.query("SELECT has_function_privilege('public', 'pg_promote(bool, int)', 'EXECUTE')"),
        "f"
    );
    let contains = |file: &str, text: &[u8]| server.read(file).windows(text.len()).any(|part| part == text);
    assert!(contains("postgresql.conf", b"R\xe9glage") && contains("pg_hba.conf", b"f\xfcr M\xfcller"));

    // pg_rewind and copies log in as the members' own role.
    let member = format!(
        "host={} port={} user=biha_replication_user dbname=biha_db passfile={}/pg_biha/secrets/pgsql_tmp/pgpass",
        server.world.dir.path().display(),
        server.ports.0,
        server.data
    );
    let query = "SELECT current_user, current_setting('default_transaction_isolation')";
    let answer = server.world.tool("psql", &["-qAtX", "-d", &member, "-c", query]);
    assert_eq!(answer.trim(), "biha_replication_user|read committed");

    // A leader has this file when it ends while other nodes could still lead.
    server.world.stop(&server.data);
    server.write("standby.signal", b"");
    assert!(server.leave(&[]).status.success());
    assert!(!server.world.path("n1/standby.signal").exists(), "it led last, and is the only one");
    let after = server.read("postgresql.conf");
    assert!(
        after.ends_with(b"synchronous_standby_names = 'away'\n"),
        "nothing comes after the operator's lines"
    );
    let kept = &after[..after.len() - before.0.len()];
    assert!(!String::from_utf8_lossy(kept).contains("shared_preload_libraries"), "it is as it was");
    assert_eq!(server.read("pg_hba.conf"), before.1);
    server.append("postgresql.conf", b"max_replication_slots = 17\n");
    server.start(&[]);
    assert_eq!(server.query("SELECT pg_is_in_recovery()"), "f");
    assert_eq!(server.query("SET ROLE NONE; SHOW shared_preload_libraries"), "auto_explain");
    assert_eq!(server.query("SHOW max_replication_slots"), "17", "what is written later wins");
}

/// pg_upgrade keeps biha's database, but not the rights that the extension gave on PostgreSQL's own functions. The server's
/// administrator has also taken rights away from PUBLIC that initdb had given.
#[test]
fn a_server_that_came_through_pg_upgrade_can_be_rewound_against() {
    let (world, ports) = (World::new(), ports());
    let [old, new, host] = ["old", "n1", ""].map(|name| world.path(name).display().to_string());
    let bindir = world.node(&old, &ports)[9].to_owned();
    let mut init = vec!["init", "--magic-file", "magic", "--options=--auth=trust"];
    init.extend(world.node(&old, &ports));
    assert!(world.bihactl(&init).status.success());
    assert!(world.bihactl(&["remove", "-D", &old, "--bindir", &bindir]).status.success());

    let socket = format!("-c listen_addresses= -c unix_socket_directories={host}");
    world.tool("pg_ctl", &["start", "-w", "-D", &old, "-l", &format!("{old}.log"), "-o", &socket]);
    let revoke =
        "REVOKE CONNECT ON DATABASE biha_db FROM PUBLIC; REVOKE USAGE ON SCHEMA pg_catalog FROM PUBLIC";
    world.tool("psql", &["-qX", "-h", &host, "-p", &ports.0, "biha_db", "-c", revoke]);
    world.stop(&old);
    world.tool("initdb", &["-D", &new, "--data-checksums", "--locale=C.UTF-8", "--auth=trust"]);
    world.tool("pg_upgrade", &["-b", &bindir, "-B", &bindir, "-d", &old, "-D", &new, "-s", &host]);

    let mut convert = vec!["init", "--convert", "--start", "--magic-file", "magic", "-t", "30"];
    convert.extend(world.node(&new, &ports));
    assert!(world.bihactl(&convert).status.success());
    let member = format!(
        "host=127.0.0.1 port={} user=biha_replication_user dbname=biha_db passfile={new}/pg_biha/secrets/pgsql_tmp/pgpass",
        ports.0
    );
    // These are the functions that pg_rewind calls.
    let read =
        "SELECT count(pg_read_binary_file(name, 0, 1, true)), count(pg_read_binary_file(name)) = count(size)
                FROM pg_ls_dir('.', true, false) name, pg_stat_file(name, true) WHERE name = 'PG_VERSION'";
    assert_eq!(world.tool("psql", &["-qAtX", "-d", &member, "-c", read]).trim(), "1|t");
}

#[test]
fn a_signal_ends_a_wait_for_a_lock_and_undoes_everything() {
    let server = Server::new(b"");
    server.query("GRANT EXECUTE ON FUNCTION pg_promote TO PUBLIC");
    let host = server.world.dir.path().display().to_string();
    let mut psql = server.world.command("psql".as_ref());
    psql.args(["-qAtXh", &host, "-p", &server.ports.0, "-U", "postgres", "postgres"]);
    let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("runs");
    let lock = b"BEGIN; LOCK TABLE pg_authid IN SHARE MODE;\n";
    std::io::Write::write_all(psql.stdin.as_mut().expect("piped"), lock).expect("written");
    let waits = |query: &str| {
        let start = Instant::now();
        while server.query(query) != "t" {
            assert!(start.elapsed() < Duration::from_secs(120), "{query}");
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    waits("SELECT count(*) = 1 FROM pg_locks WHERE relation = 'pg_authid'::regclass AND mode = 'ShareLock'");
    let mut command = server.world.command(&server.world.path("bihactl"));
    let bihactl = command.args(server.convert_args(&[])).stderr(Stdio::piped()).spawn().expect("runs");
    waits(
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'bihactl' AND wait_event_type = 'Lock'",
    );
    server.world.run("kill", &["-TERM", &bihactl.id().to_string()]);
    // bihactl stops waiting for the lock at once. It can undo what it made only when the lock is released.
    waits(
        "SELECT count(*) = 0 FROM pg_stat_activity WHERE application_name = 'bihactl' AND query LIKE 'CREATE%'",
    );
    drop(psql.stdin.take());
    psql.wait().expect("ends");
    let output = bihactl.wait_with_output().expect("ends");
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    assert!(text(&output).contains("interrupted"));
    assert_eq!(server.query("SELECT count(*) FROM pg_database WHERE datname = 'biha_db'"), "0");
    assert_eq!(server.query("SELECT count(*) FROM pg_roles WHERE rolname ILIKE 'biha%'"), "0");
    assert_eq!(
        server.query("SELECT has_function_privilege('public', 'pg_promote(bool, int)', 'EXECUTE')"),
        "t"
    );
}

#[test]
fn commits_wait_for_standbys_between_a_conversion_and_the_restart() {
    let server = Server::new(b"");
    let reload = || {
        let before = server.query("SELECT pg_conf_load_time()");
        server.world.tool("pg_ctl", &["reload", "-D", &server.data]);
        let signaled = Instant::now();
        while server.query("SELECT pg_conf_load_time()") == before {
            assert!(signaled.elapsed() < Duration::from_secs(60), "it was not reloaded");
        }
    };
    server.query("ALTER SYSTEM SET synchronous_standby_names = 'away'");
    reload();
    assert!(server.convert(&["--durability=node", "--no-restart"]).status.success());
    reload();
    assert_eq!(server.query("SHOW synchronous_standby_names"), "away");
}

#[test]
fn a_conversion_opens_only_the_address_of_its_host() {
    let server = Server::new(b"listen_addresses = '127.0.0.2'\n");
    let mut args = server.convert_args(&[]);
    let option = args.iter().position(|arg| *arg == "--listen-addresses").expect("there");
    args.drain(option..option + 2);
    assert!(server.bihactl(&args).status.success());
    assert_eq!(server.query("SHOW listen_addresses"), "127.0.0.2, 127.0.0.1");
}

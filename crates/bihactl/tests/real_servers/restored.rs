//! Servers that come back from a backup and an archive.

use std::fs;
use std::process::Output;
use std::time::{Duration, Instant};

use crate::setup::{add_to_configuration, check_node, init};
use crate::support::{World, ports, text};

/// A node with an archive, a backup of it, and rows that were written after that.
struct Lost {
    world: World,
    ports: (String, String),
}

impl Lost {
    /// The backup has row 1. Rows 2 and 3 are in the archive only, each in a file of its own.
    fn new() -> Lost {
        let (world, ports) = (World::new(), ports());
        let data = world.path("n1").display().to_string();
        assert!(init(&world, &data, &ports, &[]).status.success());
        world.run("mkdir", &["archive"]);
        let conf = world.path("n1/postgresql.conf");
        let archive = world.path("archive").display().to_string();
        let settings = fs::read_to_string(&conf).expect("read");
        let archiving = format!("archive_mode = on\narchive_command = 'cp %p {archive}/%f'\n");
        fs::write(&conf, archiving + &settings).expect("written");
        world.tool("pg_ctl", &["start", "-w", "-D", &data, "-l", &format!("{data}.log")]);
        let lost = Lost { world, ports };
        lost.sql(&lost.ports.0, "CREATE TABLE t AS SELECT 1 AS id, now() AS at");
        let conninfo = format!("host=127.0.0.1 port={}", lost.ports.0);
        lost.world.tool("pg_basebackup", &["-D", "backup", "-d", &conninfo, "-c", "fast"]);
        for id in [2, 3] {
            lost.sql(&lost.ports.0, &format!("INSERT INTO t SELECT {id}, clock_timestamp()"));
            lost.archive();
        }
        lost
    }

    fn sql(&self, port: &str, query: &str) -> String {
        let args = ["-qAtX", "-h", "127.0.0.1", "-p", port, "postgres", "-c", query];
        self.world.tool("psql", &args).trim().to_owned()
    }

    /// Has the present WAL file archived.
    fn archive(&self) {
        let name = self.sql(&self.ports.0, "SELECT pg_walfile_name(pg_switch_wal())");
        let deadline = Instant::now() + Duration::from_secs(30);
        while !self.world.path("archive").join(&name).exists() {
            assert!(Instant::now() < deadline, "{name} was not archived");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn backup_command(&self) -> String {
        format!("cp -a {}/. %d", self.world.path("backup").display())
    }

    fn restore_command(&self) -> String {
        format!("cp {}/%f %p", self.world.path("archive").display())
    }

    /// `bihactl init --from-backup` in this directory.
    fn init(&self, name: &str, ports: &(String, String), more: &[&str]) -> Output {
        let (data, command) = (self.world.path(name).display().to_string(), self.backup_command());
        let mut args = vec!["init", "--from-backup", &command];
        args.extend(self.world.node(&data, ports));
        args.extend(more);
        self.world.bihactl(&args)
    }
}

#[test]
fn a_lost_cluster_comes_back_with_all_rows() {
    let lost = Lost::new();
    lost.sql(
        &lost.ports.0,
        "CREATE SUBSCRIPTION orders CONNECTION '' PUBLICATION orders WITH (connect = false)",
    );
    lost.archive();
    add_to_configuration(&lost.world, "backup", 2);
    let (ports, command) = (ports(), lost.restore_command());
    let restored = ["--restore-command", &command, "--start", "-t", "30"];

    let refused = lost.init("n2", &ports, &restored);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("the cluster is not lost: its node 1 answers"));

    lost.world.stop(&lost.world.path("n1").display().to_string());
    let output = lost.init("n2", &ports, &restored);
    assert!(output.status.success());
    for said in
        ["resuming with the copy", "on timeline 1", "\"orders\" MAY LACK ROWS", "-I 2 --host 127.0.0.1"]
    {
        assert!(text(&output).contains(said), "{said}");
    }
    check_node(&lost.world, "n2", 1);
    assert_eq!(lost.sql(&ports.0, "SELECT string_agg(id::text, ',' ORDER BY id) FROM t"), "1,2,3");
    assert_eq!(lost.sql(&ports.0, "SHOW restore_command"), command, "followers use it");
    let identity = |node: &str| fs::read(lost.world.path(node).join("pg_biha/ca.crt")).expect("read");
    assert_ne!(identity("n1"), identity("n2"), "it is a new cluster");
    let history = lost.world.path("n2/pg_wal/archive_status/00000002.history");
    assert!(
        ["ready", "done"].iter().any(|state| history.with_extension(format!("history.{state}")).exists())
    );
    let again = lost.init("n2", &ports, &restored);
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again).contains("is a biha node already"));
}

#[test]
fn a_backup_whose_members_are_unknown_becomes_a_cluster_only_by_force() {
    let lost = Lost::new();
    fs::write(lost.world.path("backup/pg_biha/biha.conf"), "corrupt").expect("written");
    let (ports, command) = (ports(), lost.restore_command());
    let refused = lost.init("n2", &ports, &["--restore-command", &command]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("it is unknown whether the cluster is lost"));
    assert!(lost.init("n2", &ports, &["--restore-command", &command, "--force"]).status.success());
}

#[test]
fn a_restored_node_listens_on_all_addresses_only_if_its_original_did() {
    let lost = Lost::new();
    let (backup, command) = (lost.backup_command(), lost.restore_command());
    let conf = |name: &str| lost.world.path(name).join("postgresql.biha.conf");
    let original = fs::read_to_string(conf("backup")).expect("read");
    for (name, former, expected) in [("n2", "192.0.2.1", "localhost"), ("n3", "0.0.0.0", "*")] {
        let setting = |addresses: &str| format!("listen_addresses = '{addresses}'");
        fs::write(conf("backup"), original.replace(&setting("127.0.0.1"), &setting(former)))
            .expect("written");
        let (data, ports) = (lost.world.path(name).display().to_string(), ports());
        let mut args = vec!["init", "--from-backup", &backup, "--restore-command", &command, "--force"];
        args.extend(lost.world.node(&data, &ports));
        args.truncate(args.iter().position(|arg| *arg == "--listen-addresses").expect("the last option"));
        assert!(lost.world.bihactl(&args).status.success());
        assert!(fs::read_to_string(conf(name)).expect("read").contains(&setting(expected)), "{former}");
    }
    fs::write(conf("backup"), original).expect("written");
    let (bindir, (port, control_port)) = (lost.world.node("backup", &lost.ports)[9], ports());
    let clone = ["clone", "-D", "backup", "--host", "192.0.2.1", "--bindir", bindir];
    let refused =
        lost.world.bihactl(&[&clone[..], &["--port", &port, "--biha-port", &control_port]].concat());
    assert!(text(&refused).contains("is no network address of this machine"), "nobody could reach that node");
    assert!(lost.world.path("backup/backup_label").exists(), "the copy was changed");
}

#[test]
fn old_rows_are_looked_at_beside_the_cluster() {
    let lost = Lost::new();
    let until = lost.sql(&lost.ports.0, "SELECT at FROM t WHERE id = 3");
    let archived = || fs::read_dir(lost.world.path("archive")).expect("read").count();
    let before = archived();
    let (port, data) = (ports().0, lost.world.path("look").display().to_string());
    let bindir = lost.world.node(&data, &lost.ports)[9].to_owned();
    let (backup, command) = (lost.backup_command(), lost.restore_command());
    let args = |time| {
        [
            "restore",
            "-D",
            &data,
            "-p",
            &port,
            "--bindir",
            &bindir,
            "--from-backup",
            &backup,
            "--restore-command",
            &command,
        ]
        .into_iter()
        .chain(["--if-not-exists", "--target-time", time])
        .map(str::to_owned)
        .collect::<Vec<_>>()
    };
    let restore = |time| {
        let args = args(time);
        lost.world.bihactl(&args.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let wrong = restore("yesterday noon");
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong).contains("is not a time") && !lost.world.path("look").exists());

    // Row 3 was stamped before its commit, so the recovery stops before it.
    // On Debian no backup has the configuration files.
    for file in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
        fs::remove_file(lost.world.path("backup").join(file)).expect("removed");
    }
    let sockets = format!("unix_socket_directories = '{}'\n", lost.world.path("").display());
    fs::write(lost.world.path("backup/postgresql.auto.conf"), sockets).expect("written");
    let parameters = "archive_mode = 'on'\nwork_mem = '5MB'\nbiha.parameters_version = '1'\n";
    fs::write(lost.world.path("backup/postgresql.cluster.conf"), parameters).expect("written");
    let output = restore(&until);
    assert!(output.status.success());
    let said = text(&output);
    assert!(said.contains("kept as lines of postgresql.conf: archive_mode, work_mem\n"), "{said}");
    let again = restore(&until);
    assert!(again.status.success() && text(&again).contains("bihactl: unchanged"));
    assert_eq!(restore("2020-01-01 00:00+00").status.code(), Some(1), "it is another request");
    let printed = said.lines().find_map(|line| line.split_once("To connect: psql ")).expect("a command").1;
    let look = |query: &str| {
        let args: Vec<&str> = printed.split(' ').chain(["-qAtXw", "-c", query]).collect();
        lost.world.tool("psql", &args).trim().to_owned()
    };
    assert!(
        text(&output).contains("before the time that you named") && text(&output).contains("to remove it:")
    );
    assert_eq!(look("SELECT string_agg(id::text, ',' ORDER BY id) FROM t"), "1,2");
    assert_eq!(look("SELECT pg_is_in_recovery() OR current_setting('archive_mode') <> 'off'"), "f");
    assert_eq!(look("SHOW work_mem"), "5MB");
    look("SELECT pg_switch_wal()");
    assert_eq!(lost.sql(&lost.ports.0, "SELECT count(*) FROM t"), "3", "the cluster goes on");
    assert_eq!(archived(), before, "it archives nothing");
    assert!(!lost.world.path("look/pg_biha").exists(), "it is no member");
}

#[test]
fn nobody_takes_a_restore_with_missing_wal_for_a_whole_one() {
    let lost = Lost::new();
    lost.world.stop(&lost.world.path("n1").display().to_string());
    let mut files: Vec<_> = fs::read_dir(lost.world.path("archive"))
        .expect("read")
        .map(|entry| entry.expect("read").path())
        .collect();
    files.retain(|path| path.extension().is_none());
    files.sort();
    let last = files.len() - 1;

    // The operator has typed the wrong directory: the copy is used again once that is corrected.
    let wrong = lost.init("n2", &ports(), &["--restore-command", "cp /nowhere/%f %p"]);
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong).contains("the archive does not have") && text(&wrong).contains("add --yes"));

    let missing = &files[last - 1];
    fs::rename(missing, lost.world.path("aside")).expect("moved");
    let command = lost.restore_command();
    let future = ["--restore-command", &command, "--target-time", "2999-01-01 00:00+00"];
    let output = lost.init("n3", &ports(), &future);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output).contains("the WAL ends at")
            && text(&output).contains("the same backup and target resumes from it")
    );
    let output = lost.init("n2", &ports(), &["--restore-command", &command]);
    assert_eq!(output.status.code(), Some(1));
    let name = files[last].file_name().expect("a name").to_string_lossy().into_owned();
    assert!(text(&output).contains("WAL is missing") && text(&output).contains(&name));

    // A run that fails after the promotion has not looked for the gap yet, so its repetition must do that.
    let archived = || fs::read_dir(lost.world.path("archive")).expect("read").count();
    let before = archived();
    let output = lost.init("n4", &ports(), &["--restore-command", &command, "--username", "nobody"]);
    assert!(text(&output).contains("name a superuser with --username"), "{}", text(&output));
    assert!(!lost.world.path("n4/postmaster.pid").exists(), "its server still runs");
    let output = lost.init("n4", &ports(), &["--restore-command", &command]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(text(&output).contains("it is recovered already") && text(&output).contains(&name));
    assert_eq!(archived(), before, "the copy has written into the archive");

    // With the file and the answer recovery of the copy resumes where it stopped.
    fs::rename(lost.world.path("aside"), missing).expect("moved");
    let ports = ports();
    let output = lost.init("n3", &ports, &[&future[..], &["--yes", "--start", "-t", "30"]].concat());
    assert!(output.status.success() && text(&output).contains("resuming with the copy"));
    assert_eq!(lost.sql(&ports.0, "SELECT count(*) FROM t"), "3");
}

/// Each restore that archives its new timeline leaves a branch, which later restores must not follow to a point that the branch lacks.
#[test]
fn a_second_restore_reaches_its_target_on_the_original_timeline() {
    let lost = Lost::new();
    let sql = |query: &str| lost.sql(&lost.ports.0, query);
    let (early, later) =
        (sql("SELECT at FROM t WHERE id = 3"), sql("SELECT now() AT TIME ZONE 'Asia/Tokyo'"));
    sql("SELECT pg_create_restore_point('it''s a name')");
    let lsn = sql("SELECT pg_current_wal_insert_lsn()");
    let xid = sql("INSERT INTO t VALUES (4) RETURNING pg_current_xact_id()");
    lost.archive();
    lost.world.stop(&lost.world.path("n1").display().to_string());
    // Timelines 2 to 4 are missing, as after elections whose winners have failed.
    fs::write(lost.world.path("archive/00000005.history"), "").expect("written");

    let (command, ports) = (lost.restore_command(), ports());
    let restore = |name: &str, target: &[&str]| {
        lost.init(name, &ports, &[&["--restore-command", &command, "--start", "-t", "30"], target].concat())
    };
    let rows = |name: &str, target: &[&str]| {
        let output = restore(name, target);
        assert!(output.status.success(), "{target:?}: {}", text(&output));
        let rows = lost.sql(&ports.0, "SELECT string_agg(id::text, ',' ORDER BY id) FROM t");
        // A clean stop archives the last WAL.
        lost.world.stop(&lost.world.path(name).display().to_string());
        rows
    };
    assert_eq!(rows("early", &["--target-time", &early]), "1,2");
    assert!(lost.world.path("archive/00000006.history").exists(), "the new timeline is not the newest");
    assert_eq!(rows("later", &["--target-time", &format!("{later} Asia/Tokyo")]), "1,2,3");

    let refused = restore("xid", &["--target-xid", &xid, "--target-exclusive"]);
    assert!(
        refused.status.code() == Some(1) && text(&refused).contains("several timelines"),
        "{}",
        text(&refused)
    );
    assert_eq!(rows("xid", &["--target-xid", &xid, "--target-exclusive", "--target-timeline=1"]), "1,2,3");
    assert_eq!(rows("name", &["--target-name", "it's a name", "--target-timeline=1"]), "1,2,3");
    assert_eq!(rows("lsn", &["--target-lsn", &lsn, "--target-timeline=1"]), "1,2,3");
    let short = restore("none", &["--target-name", "none", "--target-timeline=1"]);
    assert!(
        short.status.code() == Some(1) && text(&short).contains("does not have the restore point"),
        "{}",
        text(&short)
    );
}

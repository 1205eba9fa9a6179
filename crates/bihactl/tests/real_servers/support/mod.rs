//! Real PostgreSQL programs, with a stand-in for the extension: everything of bihactl but the controller.

mod stand_in;

use std::fs;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

/// The scenarios use higher ports.
const PORTS: Range<u16> = 12000..20000;
const STAND_IN_SCRIPT: &str = "installed/extensions/biha--0.8.0.sql";

/// A directory with an installation of its own, where data directories can be made.
pub struct World {
    pub dir: TempDir,
    bindir: PathBuf,
    user: Option<(u32, u32)>,
}

impl World {
    pub fn new() -> World {
        let dir = tempfile::tempdir().expect("directory");
        let user = is_root().then(|| (id_of("-u"), id_of("-g")));
        let mut world = World { dir, bindir: PathBuf::new(), user };
        world.install();
        fs::set_permissions(world.path(""), fs::Permissions::from_mode(0o755)).expect("mode");
        if let Some((uid, gid)) = world.user {
            chown(world.path(""), Some(uid), Some(gid)).expect("owner");
        }
        world
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Makes a private copy of PostgreSQL with the stand-in extension, and copies bihactl to where the servers' user can run it.
    fn install(&mut self) {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/test/private-postgresql");
        let output = Command::new(script).arg(self.path("installed")).output().expect("the script runs");
        assert!(output.status.success(), "{}", text(&output));
        self.bindir = self.path("installed/bin").canonicalize().expect("the copy has programs");
        // Only the user postgres can write to the default directory of the sockets.
        let sample = self.path("installed/extensions/../postgresql.conf.sample");
        let defaults = fs::read_to_string(&sample).expect("read");
        fs::remove_file(&sample).expect("the link is removed");
        fs::write(sample, format!("unix_socket_directories = '{}'\n{defaults}", self.dir.path().display()))
            .expect("written");
        // The test runner has its own copy, because it builds earlier releases in the same directory meanwhile.
        let bihactl = std::env::var_os("BIHACTL").unwrap_or_else(|| env!("CARGO_BIN_EXE_bihactl").into());
        fs::copy(bihactl, self.path("bihactl")).expect("copied");
        // PostgreSQL only has to be able to load it, so any library will do.
        symlink("auth_delay.so", self.path("installed/libraries/biha.so")).expect("linked");
        let control = "default_version = '0.8.0'\nrelocatable = false\nschema = 'biha'\n";
        fs::write(self.path("installed/extensions/biha.control"), control).expect("written");
        fs::write(self.path(STAND_IN_SCRIPT), stand_in::script()).expect("written");
    }

    /// Makes the extension fail to be created.
    pub fn break_extension(&self) {
        fs::write(self.path(STAND_IN_SCRIPT), "SELECT broken;").expect("written");
    }

    /// Makes pg_ctl a shell script: `cases` of its arguments, and for others the real one, `$real`.
    pub fn script_pg_ctl(&self, cases: &str) {
        let (program, real) = (self.bindir.join("pg_ctl"), self.bindir.join("pg_ctl.real"));
        if !real.exists() {
            fs::rename(&program, &real).expect("renamed");
        }
        let real = real.display();
        let script = format!(
            "#!/bin/sh\nreal='{real}'\ncd '{}'\ncase \"$*\" in\n{cases}\nesac\nexec \"$real\" \"$@\"\n",
            self.dir.path().display()
        );
        fs::write(&program, script).expect("written");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("mode");
    }

    /// A command run as the user that runs servers.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = match self.user {
            None => Command::new(program),
            Some((uid, gid)) => {
                let mut command = Command::new("setpriv");
                command.args(["--reuid", &uid.to_string(), "--regid", &gid.to_string(), "--clear-groups"]);
                command.arg(program);
                command
            }
        };
        command.current_dir(self.dir.path()).env_remove("PGHOST").env_remove("PGPORT").env_remove("PGUSER");
        command.env_remove("PGDATA").env("HOME", self.dir.path());
        command
    }

    pub fn bihactl(&self, args: &[&str]) -> Output {
        self.bihactl_in_locale("C.UTF-8", args)
    }

    pub fn bihactl_in_locale(&self, locale: &str, args: &[&str]) -> Output {
        let mut command = self.command(&self.path("bihactl"));
        // What libpq is told about another server must not matter where there is a data directory.
        command.env("PGHOST", "/nowhere").env("PGUSER", "nobody");
        let output = command.env("LC_ALL", locale).args(args).output().expect("bihactl runs");
        eprintln!("$ bihactl {}\n{}", args.join(" "), text(&output));
        output
    }

    /// Any program; it must succeed.
    pub fn run(&self, program: &str, args: &[&str]) {
        let output = self.command(program.as_ref()).args(args).output().expect("runs");
        assert!(output.status.success(), "{program} {args:?}: {}", text(&output));
    }

    /// One of PostgreSQL's programs; it must succeed.
    pub fn tool(&self, program: &str, args: &[&str]) -> String {
        let output = self.command(&self.bindir.join(program)).args(args).output().expect("runs");
        assert!(output.status.success(), "{program} {args:?}: {}", text(&output));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Options that every node of these tests needs.
    pub fn node<'a>(&'a self, pgdata: &'a str, ports: &'a (String, String)) -> Vec<&'a str> {
        let bindir = self.bindir.to_str().expect("a path");
        vec![
            "-D",
            pgdata,
            "--host",
            "127.0.0.1",
            "--port",
            &ports.0,
            "--biha-port",
            &ports.1,
            "--bindir",
            bindir,
            "--listen-addresses",
            "127.0.0.1",
        ]
    }

    pub fn stop(&self, pgdata: &str) {
        self.tool("pg_ctl", &["stop", "-m", "fast", "-w", "-D", pgdata]);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let Ok(entries) = fs::read_dir(self.dir.path()) else { return };
        for entry in entries.flatten().filter(|entry| entry.path().join("postmaster.pid").exists()) {
            let mut command = self.command(&self.bindir.join("pg_ctl"));
            let _ = command.args(["stop", "-m", "immediate", "-w", "-D"]).arg(entry.path()).output();
        }
    }
}

/// Two free ports, which no other test gets while this process lives. They are below the kernel's range for outgoing connections, any
/// of which could otherwise take a port before its server starts.
pub fn ports() -> (String, String) {
    let reserve = |port: &u16| {
        let name = SocketAddr::from_abstract_name(format!("biha-test-port-{port}")).expect("a short name");
        UnixDatagram::bind_addr(&name).map(std::mem::forget).is_ok()
            && TcpListener::bind(("0.0.0.0", *port)).is_ok()
    };
    let mut free = (PORTS.start + (std::process::id() % 5000) as u16..PORTS.end).filter(reserve);
    let mut next = || free.next().expect("a port is free").to_string();
    (next(), next())
}

pub fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn is_root() -> bool {
    id(&["-u"]) == 0
}

fn id_of(option: &str) -> u32 {
    id(&[option, "postgres"])
}

fn id(args: &[&str]) -> u32 {
    let output = Command::new("id").args(args).output().expect("id runs");
    String::from_utf8(output.stdout).expect("text").trim().parse().expect("a number")
}

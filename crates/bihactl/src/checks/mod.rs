//! The prerequisites, judged from facts that were gathered before. All are checked, so that the operator
//! learns everything at once.

pub mod configuration;

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_core::{Diagnostic, MAX_HOST_LENGTH, is_valid_host};
use biha_io::ListenAddress;
use biha_pgdata::paths;

use crate::files;
use crate::hint::{self, Placeholder, bihactl};
use crate::host::datadir::{Content, Control, DataDir, State, UNFINISHED};
use crate::host::tools::{Tools, VERSIONS};
use crate::local_server::{LocalServer, service};
use crate::outcome::refused;
use crate::plan::NodeSpec;
use crate::settings::ServerSettings;
use crate::ui;

/// What the checks have found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// What makes the command impossible, each with a hint.
    pub errors: Vec<Diagnostic>,
    /// What the operator should know, each with a hint.
    pub warnings: Vec<Diagnostic>,
}

impl Findings {
    /// Adds something that makes the command impossible.
    pub fn error(&mut self, text: impl Into<String>, hint: impl Into<String>) {
        self.errors.push(Diagnostic::new(text).hint(hint));
    }

    /// Adds something that the operator should know.
    pub fn warn(&mut self, text: impl Into<String>, hint: impl Into<String>) {
        self.warnings.push(Diagnostic::new(text).hint(hint));
    }

    /// Prints the warnings. Gives an error if anything makes the command impossible.
    pub fn report(&self) -> Result<()> {
        self.warnings.iter().for_each(ui::warn_of);
        if self.errors.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = self.errors.iter().map(Diagnostic::to_string).collect();
        Err(refused(lines.join("\nbihactl: ")))
    }
}

/// Checks that bihactl is not run as root.
pub fn user(findings: &mut Findings, pgdata: &Path) {
    if rustix::process::geteuid().is_root() {
        findings.error(
            "cannot be run as root",
            service::as_owner(pgdata, crate::secret::own_words().into_iter()),
        );
    }
}

/// Checks that PostgreSQL's version is supported, and that biha is installed for it.
pub fn tools(findings: &mut Findings, tools: &Tools, missing: &[PathBuf]) {
    if !VERSIONS.contains(&tools.version) {
        findings.error(
            format!("PostgreSQL {} in \"{}\" is not supported", tools.version, tools.bindir.display()),
            format!("biha needs PostgreSQL {} to {}.", VERSIONS.start(), VERSIONS.end()),
        );
    }
    for file in missing {
        findings.error(
            format!(
                "biha is not installed for PostgreSQL {}: \"{}\" does not exist",
                tools.version,
                file.display()
            ),
            "Install biha for this version, or give the directory of another version's programs with --bindir.",
        );
    }
}

/// Checks a data directory that will be made or filled.
pub fn new_directory(findings: &mut Findings, dir: &DataDir) {
    let path = dir.path.display();
    match dir.content {
        Content::Unfinished if dir.running.as_ref().is_some_and(|server| !server.is_private()) => {
            findings.error(
                format!("a server runs in \"{path}\", though an earlier bihactl has marked it as unfinished"),
                format!("If it is a node, remove \"{path}/{UNFINISHED}\"; if it is not needed, stop it."),
            );
        }
        Content::Missing | Content::Empty | Content::Unfinished => {}
        Content::Cluster(_) if dir.biha => {
            findings.error(
                format!("\"{path}\" is a biha node already"),
                format!(
                    "For another node, specify another directory. If it is a copy that an interrupted command has left, empty it. To check it: {}",
                    bihactl("status").on(&dir.path)
                ),
            );
        }
        Content::Cluster(version) if dir.standby => findings.error(
            format!("\"{path}\" holds a standby of PostgreSQL {version}"),
            format!(
                "To replace it with a new copy, stop its server, move that directory away, and repeat this. {}",
                convert_primary_first(&dir.path)
            ),
        ),
        Content::Cluster(version) => findings.error(
            format!("\"{path}\" holds a server of PostgreSQL {version} already, with databases of its own"),
            format!(
                "Specify another directory, or make this server the first node of a new cluster: {}. If it is not needed{}",
                hint::first_node("init --convert", &dir.path),
                service::if_not_needed(dir)
            ),
        ),
        Content::Other => findings
            .error(format!("directory \"{path}\" is not empty"), "Empty it, or specify another directory."),
    }
    owner(findings, dir);
}

fn convert_primary_first(standby: impl Into<hint::Word>) -> String {
    format!(
        "To use it as it is, convert its primary with \"{}\" unless that is a member, and then this standby: {}",
        hint::first_node("init --convert", Placeholder::Dir),
        hint::add_node(standby).words("--convert-standby")
    )
}

/// Checks a data directory whose server will become a node.
pub fn existing_directory(findings: &mut Findings, dir: &DataDir, tools: &Tools) {
    let path = dir.path.display();
    match dir.content {
        Content::Cluster(version) if version == tools.version => {}
        Content::Cluster(version) => findings.error(
            format!(
                "\"{path}\" belongs to PostgreSQL {version}, but the programs in \"{}\" are version {}",
                tools.bindir.display(),
                tools.version
            ),
            "Give the directory of the right programs with --bindir.",
        ),
        _ => findings.error(format!("\"{path}\" is not a PostgreSQL data directory"), ""),
    }
    if awaits_restart(dir) {
        findings.error(
            format!("\"{path}\" is a biha node already, and waits for a restart of its server"),
            "Restart the server to load biha.",
        );
    } else if dir.biha {
        findings.error(
            format!("\"{path}\" is a biha node already"),
            format!("To remove biha from it, stop the server and run: {}", bihactl("remove").on(&dir.path)),
        );
    }
    if dir.recovery {
        findings.error(
            format!("\"{path}\" has recovery.signal"),
            "Finish the recovery first. If the server already accepts writes, the file is left over: delete it.",
        );
    }
    if !matches!(dir.mode, 0 | 0o700 | 0o750) {
        findings.error(format!("\"{path}\" has mode {:04o}", dir.mode), "It must be 0700 or 0750.");
    }
    if dir.tablespaces {
        findings.warn(
            format!("\"{path}\" has tablespaces"),
            "Every other node needs directories with the same names, which must be empty and owned by \
             the server's user.",
        );
    }
    owner(findings, dir);
}

/// Was the running server converted, and not restarted since? biha writes server.conf when it starts for the first
/// time.
pub fn awaits_restart(dir: &DataDir) -> bool {
    dir.biha && dir.running.is_some() && !dir.file(paths::SERVER_CONF).exists()
}

fn owner(findings: &mut Findings, dir: &DataDir) {
    if !dir.own {
        findings.error(
            format!("\"{}\" does not belong to you, or you may not create it", dir.path.display()),
            "Run this as the operating system user that runs the server.",
        );
    }
}

/// Checks that the two ports of a node differ, and are free. With `running` the node's server has its port already.
pub fn ports(findings: &mut Findings, port: u16, biha_port: u16, running: bool) {
    if port == biha_port {
        findings.error(
            format!("server and control channel cannot share port {port}"),
            "Choose another --biha-port.",
        );
    }
    let mut wanted = vec![(biha_port, "--biha-port")];
    if !running {
        wanted.push((port, "--port"));
    }
    for (port, option) in wanted {
        free_port(findings, port, option);
    }
}

/// Checks that a port is free, and may be used.
pub fn free_port(findings: &mut Findings, port: u16, option: &str) {
    if let Some((text, hint)) = service::forbidden_port(port) {
        findings.warn(text, hint);
    }
    if !is_free(port) {
        findings.error(format!("port {port} is in use"), format!("Choose another with {option}."));
    }
}

/// Where health checks are to be answered.
pub fn http_listen(findings: &mut Findings, address: Option<&ListenAddress>, node: &NodeSpec) {
    let Some(address) = address else { return };
    let hint = "Choose another with --http-listen.";
    if [node.port, node.biha_port].contains(&address.port) {
        findings
            .error(format!("port {} is already the server's port or its control port", address.port), hint);
        return;
    }
    if let Some((text, hint)) = service::forbidden_port(address.port) {
        findings.warn(text, hint);
    }
    let tried: Vec<_> = address.candidates().into_iter().map(TcpListener::bind).collect();
    // A machine without IPv6 has no such address.
    if !tried.iter().any(Result::is_ok)
        && let Some(Err(error)) = tried.into_iter().next_back()
    {
        findings.error(format!("could not listen on {address}: {error}"), hint);
    }
}

fn is_free(port: u16) -> bool {
    // On a machine without IPv6 this fails with another error, which says nothing about the port.
    TcpListener::bind(("0.0.0.0", port)).is_ok()
        && match TcpListener::bind(("::", port)) {
            Ok(_) => true,
            Err(e) => e.kind() != std::io::ErrorKind::AddrInUse,
        }
}

/// Checks that a result can be written to this file.
pub fn writable(findings: &mut Findings, file: &Path) {
    if let Some(reason) = files::why_not_writable(file) {
        findings.error(
            format!("\"{}\" cannot be written: {reason}", file.display()),
            "Specify a file in a directory that you own.",
        );
    }
}

/// Checks that a server that is going to be started can write this log.
pub fn log(findings: &mut Findings, file: &Path) {
    let absolute = std::path::absolute(file).unwrap_or_else(|_| file.into());
    // A missing directory is made together with the data directory in it.
    let holder = absolute.ancestors().find(|path| path.exists()).unwrap_or(&absolute);
    let reason = if holder == absolute && holder.is_dir() {
        Some("it is a directory".to_owned())
    } else if holder != absolute && !holder.is_dir() {
        Some(format!("\"{}\" is not a directory", holder.display()))
    } else {
        let denied = rustix::fs::access(holder, rustix::fs::Access::WRITE_OK).err();
        denied.map(|errno| format!("\"{}\": {}", holder.display(), files::reason(errno)))
    };
    if let Some(reason) = reason {
        findings.error(
            format!("the server's log \"{}\" cannot be written: {reason}", file.display()),
            "Specify another file with --log.",
        );
    }
}

/// Checks the paths with which pg_ctl is going to start a server.
pub fn start_paths(findings: &mut Findings, server: &LocalServer) {
    if let Err(refusal) = server.check_start_paths() {
        findings.error(refusal.to_string(), "");
    }
}

/// Checks the name or address at which the other nodes reach this one.
pub fn host(findings: &mut Findings, host: &str) {
    if !is_valid_host(host) {
        findings.error(
            format!("\"{host}\" is not a host name or address"),
            format!("Give one name or address of at most {MAX_HOST_LENGTH} characters with --host."),
        );
    } else if is_loopback(host) {
        findings.warn(format!("nodes on other machines cannot reach \"{host}\""), "");
    }
}

pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.starts_with("127.") || host == "::1"
}

/// Checks the settings of the server that becomes the first node.
pub fn convert(findings: &mut Findings, now: &ServerSettings, control: &Control, standby: bool) {
    if standby || control.state == State::Standby {
        findings.error("this server is a standby", convert_primary_first(Placeholder::Dir));
    }
    // A stopped server runs once more with its own settings before it becomes a node. So both the wal_level of its
    // last run and that of its next one count.
    if control.wal_level == "minimal" || now.get("wal_level") == "minimal" {
        findings.error(
            "the server's WAL was written with wal_level minimal: no standby can start from it",
            "Set wal_level = replica and restart the server (if it is stopped, start it once), then \
             repeat this command.",
        );
    }
    if now.get("full_page_writes") == "off" {
        findings.error("full_page_writes is off", "pg_rewind needs it: turn it on.");
    }
    if now.get("fsync") == "off" {
        findings.warn("fsync is off", "A crash of the machine may destroy this node.");
    }
    if !control.checksums && now.get("wal_log_hints") != "on" {
        findings.warn(
            "the server has neither data checksums nor wal_log_hints",
            "bihactl turns wal_log_hints on. Pages that were written earlier may prevent the node from \
             being rewound until they are written again.",
        );
    }
}

/// Refuses a conversion that would silently end synchronous replication, because only members can confirm commits.
pub fn standby_names(findings: &mut Findings, now: &ServerSettings) {
    let names = now.get("synchronous_standby_names");
    let cause = format!("synchronous_standby_names is \"{names}\"");
    match number_of_standbys(names) {
        0 => {}
        1 => unconverted_standbys(findings, &cause),
        count => findings.error(
            format!("{cause}, {UNCONVERTED}"),
            format!(
                "Add --sync-standbys {count}, so that commits wait until so many are converted. With --durability instead, commits may wait \
                 for fewer standbys than now."
            ),
        ),
    }
}

/// How many standbys a commit waits for with this value of `synchronous_standby_names`.
pub fn number_of_standbys(names: &str) -> i32 {
    let count = names.split_once('(').and_then(|(head, _)| head.split_whitespace().next_back()?.parse().ok());
    count.unwrap_or(i32::from(!names.trim().is_empty()))
}

const UNCONVERTED: &str = "but a standby confirms no commit until it is converted too";

/// Leaves it to the operator what commits do until a synchronous standby is converted. `cause` says why there is one.
pub fn unconverted_standbys(findings: &mut Findings, cause: &str) {
    findings.error(
        format!("{cause}, {UNCONVERTED}"),
        "Add --durability node, so that commits wait until then, or --durability node,continue, so that they are acknowledged without a \
         standby until then.",
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::datadir::Running;

    #[test]
    fn the_number_of_standbys_follows_from_their_names() {
        for (names, count) in
            [("", 0), ("a, b", 1), ("*", 1), ("2 (a, b)", 2), ("ANY 2 (a,b,c)", 2), ("first 3(*)", 3)]
        {
            assert_eq!(number_of_standbys(names), count, "{names}");
        }
    }

    #[test]
    fn a_host_is_refused_if_a_member_could_not_have_it() {
        let is_refused = |text: &str| {
            let mut findings = Findings::default();
            host(&mut findings, text);
            !findings.errors.is_empty()
        };
        let (longest, too_long) = ("a".repeat(MAX_HOST_LENGTH), "a".repeat(MAX_HOST_LENGTH + 1));
        assert_eq!(["db_1.example", "fe80::1%eth0", &longest].map(is_refused), [false; 3]);
        assert_eq!(["", "a b", "a,b", "a'b", "$HOST", &too_long].map(is_refused), [true; 6]);
    }

    fn dir(content: Content) -> DataDir {
        DataDir {
            path: "/d".into(),
            content,
            own: true,
            mode: 0o700,
            running: None,
            standby: false,
            recovery: false,
            biha: false,
            tablespaces: false,
        }
    }

    fn installation() -> Tools {
        Tools { bindir: "/b".into(), version: 15 }
    }

    fn texts(check: impl FnOnce(&mut Findings)) -> Vec<String> {
        let mut findings = Findings::default();
        check(&mut findings);
        findings.errors.into_iter().map(|error| error.message).collect()
    }

    #[test]
    fn a_new_directory_must_be_empty_and_own() {
        for content in [Content::Missing, Content::Empty, Content::Unfinished] {
            assert_eq!(texts(|f| new_directory(f, &dir(content))), Vec::<String>::new());
        }
        assert_eq!(texts(|f| new_directory(f, &dir(Content::Other))), ["directory \"/d\" is not empty"]);
        assert_eq!(texts(|f| new_directory(f, &dir(Content::Cluster(15)))).len(), 1);
        let foreign = DataDir { own: false, ..dir(Content::Other) };
        assert_eq!(texts(|f| new_directory(f, &foreign)).len(), 2, "both are told");
    }

    #[test]
    fn what_runs_is_not_unfinished_unless_bihactl_runs_it() {
        let with = |socket_dir: &str| {
            let running =
                Running { pid: 1, port: 1, socket_dir: socket_dir.to_owned(), listens_on: String::new() };
            texts(|f| new_directory(f, &DataDir { running: Some(running), ..dir(Content::Unfinished) }))
        };
        assert_eq!(with("/tmp/bihactl-a1b2"), Vec::<String>::new());
        for socket_dir in ["/var/run/postgresql", ""] {
            assert!(with(socket_dir)[0].contains("a server runs in \"/d\""));
        }
    }

    #[test]
    fn an_existing_directory_must_fit_the_programs() {
        let check = |dir: &DataDir| texts(|f| existing_directory(f, dir, &installation())).len();
        assert_eq!(check(&dir(Content::Cluster(15))), 0);
        assert_eq!(check(&dir(Content::Cluster(14))), 1);
        assert_eq!(check(&DataDir { biha: true, ..dir(Content::Cluster(15)) }), 1);
        assert_eq!(check(&DataDir { recovery: true, ..dir(Content::Cluster(15)) }), 1);
        assert_eq!(check(&DataDir { mode: 0o701, ..dir(Content::Cluster(15)) }), 1);
        assert_eq!(check(&dir(Content::Empty)), 1);
    }

    #[test]
    fn the_installation_must_be_known_and_have_biha() {
        assert_eq!(texts(|f| tools(f, &Tools { version: 14, ..installation() }, &[])).len(), 1);
        assert_eq!(texts(|f| tools(f, &installation(), &["/x/biha.so".into()])).len(), 1);
        assert_eq!(texts(|f| tools(f, &installation(), &[])).len(), 0);
    }

    #[test]
    fn ports_must_be_free_and_two() {
        let taken = TcpListener::bind(("127.0.0.1", 0)).expect("bound");
        let port = taken.local_addr().expect("address").port();
        assert_eq!(
            texts(|f| ports(f, port, 1, true)).iter().filter(|t| t.contains(&port.to_string())).count(),
            0
        );
        assert!(texts(|f| ports(f, port, 1, false)).contains(&format!("port {port} is in use")));
        assert!(texts(|f| ports(f, port, port, true)).iter().any(|t| t.contains("share")));
    }

    #[test]
    fn a_standby_is_not_converted_to_a_first_node() {
        let settings = ServerSettings::default();
        let control = Control { checksums: true, state: State::ShutDown, ..Control::default() };
        assert_eq!(texts(|f| convert(f, &settings, &control, false)).len(), 0);
        assert_eq!(texts(|f| convert(f, &settings, &control, true)).len(), 1);
        let control = Control { state: State::Standby, ..control };
        assert_eq!(texts(|f| convert(f, &settings, &control, false)).len(), 1);
    }

    #[test]
    fn wal_that_no_standby_can_use_is_refused() {
        let with = |now: &str, wrote: &str| {
            let values = [("wal_level".to_owned(), now.to_owned())].into();
            let settings = ServerSettings { values, ..ServerSettings::default() };
            let control = Control { checksums: true, wal_level: wrote.to_owned(), ..Control::default() };
            texts(|f| convert(f, &settings, &control, false)).len()
        };
        assert_eq!(with("replica", "replica"), 0);
        assert_eq!(with("replica", "minimal"), 1, "changed, but not yet started with it");
        assert_eq!(with("minimal", "replica"), 1, "the next start writes such WAL");
        assert_eq!(with("minimal", "minimal"), 1, "told once");
    }

    #[test]
    fn a_result_file_needs_a_writable_directory() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(texts(|f| writable(f, &dir.path().join("magic"))).len(), 0);
        assert_eq!(texts(|f| writable(f, &dir.path().join("missing/magic"))).len(), 1);
        assert_eq!(texts(|f| writable(f, dir.path())).len(), 1);
    }

    #[test]
    fn a_log_can_be_there_or_be_made() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(texts(|f| log(f, &dir.path().join("new"))).len(), 0);
        assert_eq!(texts(|f| log(f, "/dev/null".as_ref())).len(), 0);
        assert_eq!(texts(|f| log(f, &dir.path().join("not/yet/new.log"))).len(), 0);
        assert_eq!(texts(|f| log(f, "new.log".as_ref())).len(), 0);
        assert_eq!(texts(|f| log(f, "/proc/version/new".as_ref())).len(), 1);
        assert_eq!(texts(|f| log(f, dir.path())).len(), 1);
    }

    #[test]
    fn hosts_are_plain() {
        assert_eq!(texts(|f| host(f, "db1")).len(), 0);
        assert_eq!(texts(|f| host(f, "a b")).len(), 1);
        assert_eq!(texts(|f| host(f, "/tmp")).len(), 1);
    }
}

//! Finds out what is in a data directory, without a connection to its server.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_core::wal::SegmentSize;
use biha_core::{Lsn, Timeline};
use biha_pgdata::{ControlData, paths, tablespaces};
use rustix::process::geteuid;

use crate::files;
use crate::host::pid_file::{Line, Owner, PidFile};
use crate::host::tools::Tools;

/// File that marks a directory as made by a bihactl that did not finish. A later run may empty it.
pub const UNFINISHED: &str = paths::UNFINISHED;

/// Begins the name of the directory that holds the socket of a server that only bihactl reaches.
pub const PRIVATE_PREFIX: &str = "bihactl-";

/// What a data directory has in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Missing,
    Empty,
    /// What an earlier bihactl could neither finish nor undo.
    Unfinished,
    /// A PostgreSQL data directory of this major version.
    Cluster(u32),
    Other,
}

/// A running server, from its postmaster.pid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    pub pid: u32,
    pub port: u16,
    /// Directory of its socket; empty if it has none.
    pub socket_dir: String,
    /// The first address that it listens on: "*" for all, empty if it has none.
    pub listens_on: String,
}

impl Running {
    /// Where it is reached on this machine: socket directory or host, and port. Something that cleans /tmp may have removed the
    /// socket, and systemd's PrivateTmp hides it.
    pub fn address(&self) -> (String, u16) {
        let socket = Path::new(&self.socket_dir).join(format!(".s.PGSQL.{}", self.port));
        let has_socket = !self.socket_dir.is_empty() && (self.socket_dir.starts_with('@') || socket.exists());
        let host = if has_socket {
            &self.socket_dir
        } else if matches!(self.listens_on.as_str(), "" | "*" | "0.0.0.0" | "::") {
            "localhost"
        } else {
            &self.listens_on
        };
        (host.to_owned(), self.port)
    }

    /// Does it belong to a bihactl, maybe to one that was killed?
    pub fn is_private(&self) -> bool {
        let directory = Path::new(&self.socket_dir).file_name();
        directory.is_some_and(|name| name.to_string_lossy().starts_with(PRIVATE_PREFIX))
    }
}

/// Facts about a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir {
    /// Absolute path.
    pub path: PathBuf,
    pub content: Content,
    /// Does it, or the directory that it would be made in, belong to the user that runs bihactl?
    pub own: bool,
    /// Its permission bits; 0 if it is missing.
    pub mode: u32,
    pub running: Option<Running>,
    /// It has standby.signal.
    pub standby: bool,
    /// It has recovery.signal, and no standby.signal, which would take precedence (`readRecoverySignalFile` in xlogrecovery.c).
    pub recovery: bool,
    /// It has pg_biha/biha.conf: it is a biha node.
    pub biha: bool,
    pub tablespaces: bool,
}

impl DataDir {
    pub fn probe(path: &Path) -> Result<DataDir> {
        let path = std::path::absolute(path)?;
        let there = |name: &str| path.join(name).symlink_metadata().is_ok();
        let content = content(&path)?;
        // If the directory does not exist, the user must be able to make it.
        let holder = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        let own = if holder == path {
            fs::metadata(&path)?.uid() == geteuid().as_raw()
        } else {
            rustix::fs::access(holder, rustix::fs::Access::WRITE_OK).is_ok()
        };
        let entries =
            |name: &str| fs::read_dir(path.join(name)).is_ok_and(|mut entries| entries.next().is_some());
        Ok(DataDir {
            content,
            own,
            mode: fs::metadata(&path).map_or(0, |metadata| metadata.mode() & 0o7777),
            running: running(&path)?,
            standby: there("standby.signal"),
            recovery: there("recovery.signal") && !there("standby.signal"),
            biha: there(paths::CONF) && matches!(content, Content::Cluster(_)),
            tablespaces: entries(tablespaces::DIR),
            path,
        })
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

fn content(path: &Path) -> Result<Content> {
    if path.symlink_metadata().is_err() {
        return Ok(Content::Missing);
    }
    let mut entries = fs::read_dir(path).with_context(|| format!("could not read \"{}\"", path.display()))?;
    if entries.next().is_none() {
        return Ok(Content::Empty);
    }
    if path.join(UNFINISHED).exists() {
        return Ok(Content::Unfinished);
    }
    // initdb and pg_basebackup write the control file last: without it they were cut short.
    if !path.join("global/pg_control").exists() {
        return Ok(Content::Other);
    }
    let version = files::read_text(&path.join("PG_VERSION"))?;
    Ok(version.and_then(|text| text.trim().parse().ok()).map_or(Content::Other, Content::Cluster))
}

/// The server that runs, or may run, on a data directory. A signal needs [`crate::host::pid_file::check_before_signal`] in addition.
pub fn running(path: &Path) -> Result<Option<Running>> {
    let file = PidFile::read(path)?;
    Ok(parse_pid_file(&file).filter(|_| matches!(file.owner(), Owner::Server | Owner::Unproven)))
}

/// Does the server accept connections? The last line of its postmaster.pid says so (pidfile.h).
pub fn is_ready(path: &Path) -> Result<bool> {
    Ok(matches!(status(path)?.as_str(), "ready" | "standby"))
}

/// Has the server finished recovery, and does it accept connections?
pub fn takes_writes(path: &Path) -> Result<bool> {
    Ok(status(path)? == "ready")
}

/// The last status of this directory's server, even if that server has been killed since.
fn status(path: &Path) -> Result<String> {
    let file = PidFile::read(path)?;
    let is_foreign = matches!(file.owner(), Owner::Original(_) | Owner::Unrelated);
    Ok(if is_foreign { "" } else { file.line(Line::Status) }.to_owned())
}

fn parse_pid_file(file: &PidFile) -> Option<Running> {
    Some(Running {
        pid: file.pid()?,
        port: file.line(Line::Port).parse().unwrap_or(0),
        socket_dir: file.line(Line::SocketDirectory).to_owned(),
        listens_on: file.line(Line::ListenAddress).to_owned(),
    })
}

/// What a server was when it last wrote its control file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum State {
    /// A primary that had ended in order.
    ShutDown,
    /// A primary that ran, or was ending.
    Primary,
    Standby,
    /// It was starting, or recovering from a crash.
    #[default]
    Other,
}

impl State {
    /// `text` is pg_controldata's.
    fn parse(text: &str) -> State {
        match text {
            "shut down" => State::ShutDown,
            "shutting down" | "in production" => State::Primary,
            "shut down in recovery" | "in archive recovery" => State::Standby,
            _ => State::Other,
        }
    }

    pub fn was_primary(self) -> bool {
        matches!(self, State::ShutDown | State::Primary)
    }
}

/// Facts from the control file.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Control {
    pub system_identifier: u64,
    pub state: State,
    pub checksums: bool,
    /// The `wal_level` that the server runs, or last ran, with.
    pub wal_level: String,
    /// The number that the next object gets, as of the last checkpoint.
    pub next_oid: u32,
}

/// Reads the control file with pg_controldata.
pub fn control(tools: &Tools, pgdata: &Path) -> Result<Control> {
    parse_control(&tools.control_data(pgdata)?).context("unexpected output of pg_controldata")
}

fn parse_control(data: &ControlData) -> Option<Control> {
    let field = |name: &str| data.value::<String>(name).ok();
    Some(Control {
        system_identifier: field("Database system identifier")?.parse().ok()?,
        state: State::parse(&field("Database cluster state")?),
        checksums: field("Data page checksum version")? != "0",
        wal_level: field("wal_level setting")?,
        next_oid: field("Latest checkpoint's NextOID")?.parse().ok()?,
    })
}

/// Where a server's WAL ends at least, by its control file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalEnd {
    pub system_identifier: u64,
    pub segment_size: SegmentSize,
    pub timeline: Timeline,
    pub end: Lsn,
}

pub fn wal_end(tools: &Tools, pgdata: &Path) -> Result<WalEnd> {
    parse_wal_end(&tools.control_data(pgdata)?).context("unexpected output of pg_controldata")
}

fn parse_wal_end(data: &ControlData) -> Option<WalEnd> {
    let field = |name: &str| data.value::<String>(name).ok();
    let place = |lsn: &str, timeline: &str| {
        Some((field(lsn)?.parse::<Lsn>().ok()?, field(timeline)?.parse::<Timeline>().ok()?))
    };
    let checkpoint = place("Latest checkpoint location", "Latest checkpoint's TimeLineID")?;
    // A standby has replayed as much. On a primary this is 0.
    let replayed = place("Minimum recovery ending location", "Min recovery ending loc's timeline")?;
    let (end, timeline) = checkpoint.max(replayed);
    let system_identifier = field("Database system identifier")?.parse().ok()?;
    Some(WalEnd { system_identifier, segment_size: data.segment_size().ok()?, timeline, end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_pid_file() {
        let text = "4711\n/d\n1700000000\n5433\n/tmp\n*\n  123 4\nready   \n";
        let server = Running { pid: 4711, port: 5433, socket_dir: "/tmp".into(), listens_on: "*".into() };
        let dir = tempfile::tempdir().expect("directory");
        let parsed = || parse_pid_file(&PidFile::read(dir.path()).expect("read"));
        assert_eq!(parsed(), None);
        fs::write(dir.path().join("postmaster.pid"), text).expect("written");
        assert_eq!(parsed(), Some(server));
    }

    #[test]
    fn a_private_server_is_known_by_its_socket() {
        let server = |dir: &str| server(dir, "*");
        assert!(server("/tmp/bihactl-a1b2").is_private());
        assert!(!server("/var/run/postgresql").is_private());
    }

    #[test]
    fn a_server_whose_socket_is_gone_is_reached_over_the_network() {
        let dir = tempfile::tempdir().expect("directory");
        let place = dir.path().to_str().expect("text");
        let host = |listens_on| server(place, listens_on).address().0;
        assert_eq!(["*", "", "10.0.0.5"].map(host), ["localhost", "localhost", "10.0.0.5"]);
        fs::write(dir.path().join(".s.PGSQL.1"), "").expect("written");
        assert_eq!(host("*"), place);
    }

    fn server(socket_dir: &str, listens_on: &str) -> Running {
        Running { pid: 1, port: 1, socket_dir: socket_dir.to_owned(), listens_on: listens_on.to_owned() }
    }

    #[test]
    fn a_server_that_recovers_is_not_ready() {
        let dir = tempfile::tempdir().expect("directory");
        let is_ready = |status: &str| {
            let text = format!("2147483647\n/d\n1700000000\n5433\n/tmp\n*\n  123 4\n{status}");
            fs::write(dir.path().join("postmaster.pid"), text).expect("written");
            super::is_ready(dir.path()).expect("read")
        };
        for (status, expected) in
            [("ready   \n", true), ("standby \n", true), ("starting\n", false), ("", false)]
        {
            assert_eq!(is_ready(status), expected, "{status}");
        }
    }

    #[test]
    fn the_control_file_says_how_far_a_standby_has_replayed() {
        let text = |replayed: &str| {
            format!(
                "Database system identifier:           7\nBytes per WAL segment:                16777216\n\
                 Latest checkpoint location:           0/3000060\nLatest checkpoint's TimeLineID:       2\n\
                 Minimum recovery ending location:     {replayed}\nMin recovery ending loc's timeline:   3\n"
            )
        };
        let end = |replayed| parse_wal_end(&text(replayed).into()).map(|found| (found.end, found.timeline));
        assert_eq!(end("0/0"), Some((Lsn(0x300_0060), 2)));
        assert_eq!(end("0/4000000"), Some((Lsn(0x400_0000), 3)));
    }

    #[test]
    fn reads_the_control_file() {
        let text = "pg_control version number:            1300\n\
                    Database system identifier:           7300000000000000001\n\
                    Database cluster state:               shut down in recovery\n\
                    Latest checkpoint's NextOID:          13761\n\
                    wal_level setting:                    replica\n\
                    Data page checksum version:           1\n";
        let control = parse_control(&text.to_owned().into()).expect("parses");
        assert_eq!(control.system_identifier, 7_300_000_000_000_000_001);
        assert_eq!(control.state, State::Standby);
        assert!(control.checksums);
        assert_eq!(control.wal_level, "replica");
        assert_eq!(control.next_oid, 13761);
    }

    #[test]
    fn tells_what_is_there() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("data");
        let content = || DataDir::probe(&path).expect("probe").content;
        assert_eq!(content(), Content::Missing);
        fs::create_dir(&path).expect("made");
        assert_eq!(content(), Content::Empty);
        fs::write(path.join("x"), "").expect("written");
        assert_eq!(content(), Content::Other);
        fs::write(path.join("PG_VERSION"), "15\n").expect("written");
        assert_eq!(content(), Content::Other, "cut short");
        fs::create_dir(path.join("global")).expect("made");
        fs::write(path.join("global/pg_control"), "").expect("written");
        assert_eq!(content(), Content::Cluster(15));
        fs::create_dir(path.join("pg_biha")).expect("made");
        fs::write(path.join(UNFINISHED), "").expect("written");
        assert_eq!(content(), Content::Unfinished);
    }
}

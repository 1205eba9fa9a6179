//! The servers that bihactl starts for its own work: a [`PrivateServer`] that accepts sessions, or PostgreSQL in [`single_user`] mode.

pub mod confinement;
pub mod single_user;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use biha_core::confinement::NewTablespaces;
use tempfile::TempDir;

use self::confinement::Links;
use super::LocalServer;
use super::control::{STOP_TIMEOUT, ensure_stopped, finish, pg_ctl_start, tail};
use super::progress::{ProgressMonitor, await_ready};
use crate::conf::without_biha;
use crate::host::datadir::{self, PRIVATE_PREFIX};
use crate::host::message_texts::server::FATAL;
use crate::sql::{Client, Login, hba_mistakes};
use crate::undo::Undo;
use crate::{files, interrupt};

/// The link in the private directory that normally leads to [`OWN_RULES`].
const RULES_ROOT: &str = "root";
const OWN_RULES: &str = "rules";

/// Settings of a server that recovers without readers. Its log must say why it ends, in English. The copy may be a delayed replica's,
/// and replaced data has its tablespaces in pg_tblspc itself.
const RECOVERY: [&str; 5] = [
    "hot_standby=off",
    "lc_messages=C",
    "log_min_messages=warning",
    "recovery_min_apply_delay=0",
    "allow_in_place_tablespaces=on",
];

/// Why a server is started. Each setting has the form `name=value`.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    /// bihactl works in the server's databases, without biha's library.
    Maintenance,
    /// The same, and [`PrivateServer::hba_mistakes`] checks this pg_hba.conf.
    CheckRules(&'a Path),
    /// The server has the operator's options and libraries, and sockets in further directories, which only this user can use. The
    /// caller keeps biha inactive.
    Custom { options: &'a [String], sockets: &'a [String] },
    /// The server replays WAL in a copy of a data directory. `tablespaces` says where that replay creates tablespaces.
    Replay { tablespaces: NewTablespaces, settings: &'a [String] },
}

/// A server that only this process reaches: its socket is in a directory of mode 0700, and it listens on no
/// address. biha is inactive, and [`confinement`] keeps the server away from other servers.
pub struct PrivateServer {
    directory: TempDir,
    server: LocalServer,
    /// The path of its pg_hba.conf below the link [`RULES_ROOT`].
    hba_file: PathBuf,
}

/// How a recovery has ended.
pub enum RecoveryEnd {
    /// The server accepts writes.
    Promoted(PrivateServer),
    /// The server has stopped before, with this log.
    Exited(String),
}

impl PrivateServer {
    /// Starts the server, and waits until it accepts sessions.
    pub fn start(server: &LocalServer, timeout: Duration, purpose: Purpose<'_>) -> Result<PrivateServer> {
        let private = PrivateServer::prepare(server, purpose)?;
        private.launch(timeout, purpose)?;
        await_ready(&server.pgdata, timeout)
            .with_context(|| format!("the server did not start; its log says:\n{}", private.log_tail()))?;
        Ok(private)
    }

    /// Starts a copy that has recovery.signal for [`Purpose::Replay`], and waits for the end of its recovery, however long that takes.
    pub fn recover(
        server: &LocalServer,
        timeout: Duration,
        tablespaces: NewTablespaces,
        settings: &[String],
    ) -> Result<RecoveryEnd> {
        let mut all_settings = RECOVERY.map(str::to_owned).to_vec();
        let (name, value) = confinement::NO_WORKERS;
        all_settings.push(format!("{name}={value}"));
        all_settings.extend_from_slice(settings);
        let purpose = Purpose::Replay { tablespaces, settings: &all_settings };
        let private = PrivateServer::prepare(server, purpose)?;

        let mut undo = Undo::default();
        let to_stop = server.clone();
        undo.push_needed("stop the server", move || ensure_stopped(&to_stop, STOP_TIMEOUT));
        let started = private.launch(timeout, purpose);
        let mut progress = ProgressMonitor::new(&server.pgdata, timeout);
        while !datadir::takes_writes(&server.pgdata)? {
            if datadir::running(&server.pgdata)?.is_none() {
                undo.disarm();
                interrupt::check()?;
                let log = files::read_text(&private.log())?.unwrap_or_default();
                if log.contains(FATAL) {
                    return Ok(RecoveryEnd::Exited(log));
                }
                started?;
                bail!("the server has ended; its log says:\n{log}");
            }
            // The timeout is ignored, because only the operator knows how long the archive may take for a file.
            progress.poll()?;
        }
        undo.disarm();
        Ok(RecoveryEnd::Promoted(private))
    }

    /// Makes the checks that the purpose needs, and creates the directory with the socket, the client rules and the log.
    fn prepare(server: &LocalServer, purpose: Purpose<'_>) -> Result<PrivateServer> {
        let mut hba_file = PathBuf::from("hba");
        match purpose {
            Purpose::Maintenance | Purpose::Custom { .. } => {}
            Purpose::CheckRules(file) => {
                let parent = fs::canonicalize(file.parent().unwrap_or(file))?;
                hba_file = parent.strip_prefix("/")?.join(file.file_name().unwrap_or_default());
            }
            // The callers check their copies earlier, but a command may be resumed after any change.
            Purpose::Replay { .. } => {
                confinement::require_library(server)?;
                confinement::require_own_directory(server)?;
                Links::of_copy(&server.pgdata)?.refuse_shared(None)?;
            }
        }
        let directory = tempfile::Builder::new().prefix(PRIVATE_PREFIX).tempdir()?;
        fs::create_dir_all(directory.path().join(OWN_RULES).join(hba_file.parent().unwrap_or(&hba_file)))?;
        let private = PrivateServer { directory, server: server.clone(), hba_file };
        private.link_rules(OWN_RULES)?;
        fs::write(private.rules(), "local all all trust\n")?;
        Ok(private)
    }

    /// Of two settings with one name, the later setting counts.
    fn launch(&self, timeout: Duration, purpose: Purpose<'_>) -> Result<()> {
        let mut options = self.server.options();
        let mut settings = Vec::new();
        let mut socket_directories = vec![self.directory.path().display().to_string()];
        if let Purpose::Custom { options: own_options, sockets } = purpose {
            options.extend_from_slice(own_options);
            socket_directories.extend_from_slice(sockets);
        } else {
            settings.push(format!("shared_preload_libraries={}", self.libraries(purpose)?));
        }
        settings.push("listen_addresses=".to_owned());
        settings.push(format!("unix_socket_directories={}", socket_directories.join(",")));
        settings.push("unix_socket_permissions=0700".to_owned());
        settings.push(format!("hba_file={}", self.rules().display()));
        settings.extend(confinement::SETTINGS.map(|(name, value)| format!("{name}={value}")));
        let mut new_tablespaces = None;
        if let Purpose::Replay { tablespaces, settings: own_settings } = purpose {
            let (name, value) = confinement::NO_ARCHIVING;
            settings.push(format!("{name}={value}"));
            settings.extend_from_slice(own_settings);
            new_tablespaces = Some(tablespaces);
        }
        for setting in settings {
            options.extend(["-c".to_owned(), setting]);
        }
        pg_ctl_start(&self.server, &self.log(), timeout, &options, new_tablespaces)
    }

    /// A replay needs biha's library, which then only confines the tablespaces.
    fn libraries(&self, purpose: Purpose<'_>) -> Result<String> {
        let mut libraries = without_biha(&self.server.setting("shared_preload_libraries")?);
        if matches!(purpose, Purpose::Replay { .. }) {
            // Another library may insist on being loaded first.
            libraries += if libraries.is_empty() { "biha" } else { ", biha" };
        }
        Ok(libraries)
    }

    /// The mistakes in the real pg_hba.conf. The server parses the file in its place, because the file can name others by relative paths.
    pub fn hba_mistakes(&self, session: &mut Client) -> Result<Vec<(i32, String)>> {
        self.link_rules("/")?;
        let mistakes = hba_mistakes(session);
        self.link_rules(OWN_RULES)?;
        let prefix = self.directory.path().join(RULES_ROOT).display().to_string();
        Ok(mistakes?.into_iter().map(|(line, text)| (line, text.replace(&prefix, ""))).collect())
    }

    fn link_rules(&self, target: &str) -> Result<()> {
        let staged = self.directory.path().join("link");
        symlink(target, &staged)?;
        Ok(fs::rename(staged, self.directory.path().join(RULES_ROOT))?)
    }

    fn rules(&self) -> PathBuf {
        self.directory.path().join(RULES_ROOT).join(&self.hba_file)
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// The last lines of the server's log.
    pub fn log_tail(&self) -> String {
        tail(&self.log())
    }

    /// How to connect to the server as `user`.
    pub fn login(&self, user: &str) -> Result<Login> {
        let server = datadir::running(&self.server.pgdata)?.context("the server has stopped")?;
        let hosts = vec![(self.directory.path().display().to_string(), server.port)];
        Ok(Login { hosts, ..Login::of_user(user.to_owned()) })
    }

    pub fn stop(self) -> Result<()> {
        finish(&self.server)
    }
}

//! The local node: its old server, and the new database that is built in a working directory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use biha_core::{Mode, NodeId};
use biha_io::UPGRADE_LOCK;
use biha_io::unlogged::{Shutdown, UnloggedFiles};
use serde::{Deserialize, Serialize};

use super::control_file::ControlFile;
use super::relocation::Relocation;
use crate::conf::setting_line;
use crate::connect::{self, own_server};
use crate::files;
use crate::hint::{self, CommandLine, Placeholder};
use crate::host::datadir;
use crate::host::tools::{Show, Tools, run_supervised};
use crate::local_server::LocalServer;
use crate::local_server::control;
use crate::local_server::temporary::{PrivateServer, Purpose};
use crate::node_files::NodeFiles;
use crate::sql::{self, Client, Created, Login, Objects, superuser_session};
use crate::steps;

/// Every host must have this version of biha, for both versions of PostgreSQL.
pub const BIHA_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Base backups and pg_rewind skip names that begin with pgsql_tmp.
const WORK: &str = "pg_biha/pgsql_tmp.upgrade";
pub const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Values of the parameters that access the archive.
pub type ArchiveCommands = BTreeMap<String, String>;

/// What the checks have learned from the running server. A repeated command can no longer ask that server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Host {
    pub id: NodeId,
    pub mode: Mode,
    pub pgdata: PathBuf,
    pub config_file: PathBuf,
    pub log: PathBuf,
    pub old: Tools,
    pub new: Tools,
    /// The user that initdb has created, which pg_upgrade requires.
    pub superuser: String,
    /// The server's command line, without its data directory and configuration file.
    pub options: Vec<String>,
    /// The settings that the temporary servers of the new version need in order to load the extensions.
    pub library_settings: Vec<(String, String)>,
    pub archive: ArchiveCommands,
    /// `bihactl run` starts the server.
    pub is_supervised: bool,
    pub relocation: Option<Relocation>,
    /// Each version's directories in the tablespaces, relative to a data directory.
    pub old_tablespace_directory: String,
    pub new_tablespace_directory: String,
}

impl Host {
    pub fn work(&self, name: &str) -> PathBuf {
        self.pgdata.join(WORK).join(name)
    }

    /// The node's server with the programs of one version.
    pub fn server(&self, tools: &Tools) -> LocalServer {
        LocalServer {
            tools: tools.clone(),
            pgdata: self.pgdata.clone(),
            config_file: self.config_file.clone(),
        }
    }

    fn temporary(&self, name: &str) -> LocalServer {
        let pgdata = self.work(name);
        LocalServer { tools: self.new.clone(), config_file: pgdata.join("postgresql.conf"), pgdata }
    }

    /// The new database, until it is moved into the data directory.
    pub fn staged(&self) -> LocalServer {
        self.temporary("new")
    }

    pub fn rehearsal(&self) -> LocalServer {
        self.temporary("rehearsal")
    }

    pub fn node_files(&self) -> Result<NodeFiles> {
        NodeFiles::read(&self.pgdata).context("could not read the node's files in pg_biha")
    }

    pub fn member_login(&self) -> Result<Login> {
        connect::login(&own_server(&self.pgdata))
    }

    pub fn superuser_login(&self) -> Result<Login> {
        let server = datadir::running(&self.pgdata)?.context("the server is not running")?;
        Ok(steps::local_login(&server, Some(&self.superuser)))
    }

    /// The beginning of a command line with which the operator reaches this server as its superuser.
    pub fn client_line(&self, program: &str) -> CommandLine {
        let line = match self.superuser_login().ok().and_then(|login| login.hosts.into_iter().next()) {
            Some((address, port)) => hint::client(program, address, port),
            None => hint::client(program, Placeholder::Host, Placeholder::Port),
        };
        line.option("-U", &self.superuser)
    }

    pub fn superuser_session(&self, database: &str) -> Result<Client> {
        superuser_session(&Login { dbname: database.to_owned(), ..self.superuser_login()? })
    }

    /// Shortens the shutdown that follows.
    pub fn checkpoint(&self) -> Result<()> {
        let mut session = self.superuser_session("biha_db")?;
        session.remove_timeouts()?;
        Ok(session.batch_execute("CHECKPOINT")?)
    }

    pub fn is_running(&self) -> Result<bool> {
        Ok(datadir::running(&self.pgdata)?.is_some())
    }

    pub fn is_locked(&self) -> bool {
        self.pgdata.join(UPGRADE_LOCK).exists()
    }

    /// Stops the server, and keeps a service manager or an operator from starting it.
    pub fn lock_and_stop(&self) -> Result<()> {
        biha_io::durable_write(&self.pgdata.join(UPGRADE_LOCK), b"")?;
        control::stop(&self.server(&self.old), "fast")
    }

    pub fn unlock_and_start(&self, tools: &Tools) -> Result<()> {
        let server = self.server(tools);
        if self.is_locked() {
            // "pg_ctl restart" and bihactl read this file, and the last start may have been that of pg_upgrade.
            let words = [
                vec!["-D".to_owned(), self.pgdata.display().to_string()],
                server.options(),
                self.options.clone(),
            ];
            let words: String = words.iter().flatten().map(|word| format!(" \"{word}\"")).collect();
            let line = format!("{}{words}\n", tools.bindir.join("postgres").display());
            files::replace(&self.pgdata.join("postmaster.opts"), line.as_bytes(), 0o600)?;
            files::replace(&self.pgdata.join("standby.signal"), b"", 0o600)?;
            files::remove_file(&self.pgdata.join(UPGRADE_LOCK))?;
            files::sync_directory(&self.pgdata.join("pg_biha"))?;
        }
        if self.is_supervised || self.is_running()? {
            return Ok(());
        }
        control::start_server(&server, &self.log, START_TIMEOUT, &self.options)
    }

    /// The links in pg_tblspc.
    pub fn tablespaces(&self) -> Result<Vec<PathBuf>> {
        entries(&self.pgdata.join("pg_tblspc"))
    }

    /// Creates a directory and its parents with the data directory's permissions.
    pub fn create_directory(&self, path: &Path) -> Result<()> {
        let created = DirBuilder::new().recursive(true).mode(self.directory_mode()?).create(path);
        created.with_context(|| format!("could not create \"{}\"", path.display()))
    }

    fn directory_mode(&self) -> Result<u32> {
        Ok(fs::metadata(&self.pgdata)?.mode() & 0o750)
    }

    /// Creates an empty database of the new version. pg_upgrade copies the encoding and the locale.
    pub fn initdb(&self, server: &LocalServer) -> Result<()> {
        let control = ControlFile::read(&self.old, &self.pgdata)?;
        self.create_directory(&server.pgdata)?;
        let mut initdb = self.new.command("initdb");
        initdb.arg("-D").arg(&server.pgdata).args(["-U", &self.superuser]);
        initdb.args(["--no-sync", "--auth=trust", "--encoding=UTF8", "--no-locale"]);
        initdb.arg(format!("--wal-segsize={}", control.field::<u32>("Bytes per WAL segment")? >> 20));
        initdb.args((self.directory_mode()? == 0o750).then_some("--allow-group-access"));
        initdb.args(match control.field::<u32>("Data page checksum version")? {
            0 => (self.new.version >= 18).then_some("--no-data-checksums"),
            _ => Some("--data-checksums"),
        });
        run_supervised(&mut initdb, Show::Failure)?;
        self.configure(server, &control)
    }

    /// Writes the postgresql.conf of a temporary server.
    pub fn configure(&self, server: &LocalServer, control: &ControlFile) -> Result<()> {
        let mut text = control.settings()? + "huge_pages = off\n";
        // pg_upgrade needs a replication origin for each subscription.
        text += "max_replication_slots = 1000\n";
        if self.new.version >= 18 {
            text += "max_active_replication_origins = 1000\n";
        }
        text.extend(self.library_settings.iter().map(|(name, value)| setting_line(name, value)));
        Ok(fs::write(&server.config_file, text)?)
    }

    /// A referee has none of the cluster's data, so its new database needs only biha's objects.
    pub fn build_referee(&self) -> Result<()> {
        let private = Temporary::start(&self.staged(), &[])?;
        let (login, password) = (private.login(self)?, self.node_files()?.password()?);
        sql::create_objects(&Objects { login: &login, password: &password }, &mut Created::default())?;
        private.stop()
    }

    /// Starts the new database as a standby, which writes no WAL, so that the old version can still use the linked files.
    pub fn start_staged(&self) -> Result<Temporary> {
        let staged = self.staged();
        control::stop(&staged, "fast")?;
        fs::write(staged.pgdata.join("standby.signal"), b"")?;
        Temporary::start(&staged, &[])
    }

    /// The staged server starts as a standby, which would empty its unlogged tables. biha restores them if this node leads next.
    pub fn keep_unlogged(&self) -> Result<()> {
        let data = &self.staged().pgdata;
        let control = ControlFile::read(&self.new, data)?;
        let shutdown = Shutdown {
            checkpoint: control.shutdown_checkpoint()?.position,
            has_checksums: control.field::<u32>("Data page checksum version")? != 0,
        };
        let files = UnloggedFiles { data, version_directory: &self.new_tablespace_directory };
        files.keep(shutdown).context("could not keep the content of unlogged tables")
    }

    pub fn sync(&self) -> Result<()> {
        let places = [self.pgdata.clone(), self.pgdata.join("pg_wal")].into_iter().chain(self.tablespaces()?);
        for place in places {
            rustix::fs::syncfs(File::open(&place)?)
                .with_context(|| format!("could not sync \"{}\"", place.display()))?;
        }
        Ok(())
    }

    /// Removes a version's directory from each tablespace.
    pub fn remove_from_tablespaces(&self, directory: &str) -> Result<()> {
        self.tablespaces()?.iter().try_for_each(|link| {
            files::empty(&link.join(directory), true)?;
            // The journal may be on another file system, and no later step would remove the directory again.
            Ok(files::sync_directory(link)?)
        })
    }

    /// Removes the working directory, and first stops the servers that a killed command has left there.
    pub fn remove_work(&self) -> Result<()> {
        control::stop(&self.staged(), "immediate")?;
        control::stop(&self.rehearsal(), "immediate")?;
        files::empty(&self.pgdata.join(WORK), true)
    }

    /// Removes the new database, and makes the old database usable again if pg_upgrade has disabled it.
    pub fn discard_staged(&self) -> Result<()> {
        self.remove_work()?;
        self.remove_from_tablespaces(&self.new_tablespace_directory)?;
        let global = self.pgdata.join("global");
        if !global.join("pg_control").exists() && global.join("pg_control.old").exists() {
            fs::rename(global.join("pg_control.old"), global.join("pg_control"))?;
            files::sync_directory(&global)?;
        }
        Ok(())
    }
}

/// A private server that is stopped when this value is dropped.
pub struct Temporary {
    private: PrivateServer,
    server: LocalServer,
}

impl Temporary {
    pub fn start(server: &LocalServer, options: &[String]) -> Result<Temporary> {
        Ok(Temporary {
            private: PrivateServer::start(server, START_TIMEOUT, Purpose::Custom { options, sockets: &[] })?,
            server: server.clone(),
        })
    }

    pub fn login(&self, host: &Host) -> Result<Login> {
        self.private.login(&host.superuser)
    }

    pub fn stop(self) -> Result<()> {
        control::finish(&self.server)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // `remove_work` tries again, and reports a failure.
        let _ = control::stop(&self.server, "immediate");
    }
}

/// The sorted paths of a directory's entries.
pub fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let listed = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> =
        listed.with_context(|| format!("could not read \"{}\"", directory.display()))?;
    paths.sort();
    Ok(paths)
}

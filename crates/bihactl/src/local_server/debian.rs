//! Clusters as Debian's and Ubuntu's packages keep them: the data in /var/lib/postgresql/15/main, the configuration in
//! /etc/postgresql/15/main, a log in /var/log/postgresql, and pg_ctlcluster to start and stop them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, Result};
use biha_pgdata::paths;

use crate::conf::setting;
use crate::undo::Undo;
use crate::{files, hint, ui};

const CONFIGURATIONS: &str = "/etc/postgresql";

/// A cluster that pg_createcluster made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DebianCluster {
    pub version: String,
    /// Its name, most often "main".
    pub name: String,
    directory: PathBuf,
}

impl DebianCluster {
    /// The cluster that has this data directory, if it is one of Debian's.
    pub fn of(pgdata: &Path) -> Option<DebianCluster> {
        DebianCluster::find(Path::new(CONFIGURATIONS), pgdata)
    }

    /// The command that starts, stops or restarts (`action`) the cluster without systemd.
    pub fn command(&self, action: &'static str) -> hint::CommandLine {
        hint::program("pg_ctlcluster").arg(&self.version).arg(&self.name).words(action)
    }
    /// As [`DebianCluster::of`], if the server also reads the cluster's postgresql.conf, and not another.
    pub fn with(pgdata: &Path, config_file: &Path) -> Option<DebianCluster> {
        DebianCluster::of(pgdata).filter(|cluster| same(&cluster.config_file(), config_file))
    }

    fn find(configurations: &Path, pgdata: &Path) -> Option<DebianCluster> {
        clusters(configurations).find(|cluster| {
            value(&cluster.config_file(), "data_directory").is_some_and(|data| same(data.as_ref(), pgdata))
        })
    }

    pub fn config_file(&self) -> PathBuf {
        self.directory.join("postgresql.conf")
    }

    pub fn hba_file(&self) -> PathBuf {
        value(&self.config_file(), "hba_file")
            .map_or_else(|| self.directory.join("pg_hba.conf"), PathBuf::from)
    }

    /// Its port, as pg_createcluster chose it: no two clusters of a machine have the same.
    pub fn port(&self) -> Option<u16> {
        value(&self.config_file(), "port")?.parse().ok()
    }

    /// Its log, as pg_lsclusters shows it.
    pub fn log(&self) -> PathBuf {
        fs::read_link(self.directory.join("log")).unwrap_or_else(|_| {
            format!("/var/log/postgresql/postgresql-{}-{}.log", self.version, self.name).into()
        })
    }

    /// The systemd unit that runs it.
    pub fn unit(&self) -> String {
        format!("postgresql@{}-{}", self.version, self.name)
    }

    fn starts_at_boot(&self) -> bool {
        let text = files::read_text(&self.directory.join("start.conf")).ok().flatten().unwrap_or_default();
        let words = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        words.into_iter().find(|word| !word.is_empty()).is_none_or(|word| word == "auto")
    }
}

const USUAL_PORT: u16 = 5432;

/// Data directory of the cluster to which psql connects if it is told nothing: the machine's only one, or of several the one on
/// the usual port (pg_wrapper(1)). So what is typed need not name the version of PostgreSQL.
pub fn usual_pgdata() -> Option<&'static str> {
    static FOUND: LazyLock<Option<String>> = LazyLock::new(|| usual(Path::new(CONFIGURATIONS)));
    FOUND.as_deref()
}

fn usual(configurations: &Path) -> Option<String> {
    let all: Vec<_> = clusters(configurations).collect();
    let found = match &all[..] {
        [only] => only,
        all => all.iter().find(|cluster| cluster.port() == Some(USUAL_PORT))?,
    };
    value(&found.config_file(), "data_directory")
}

/// Whether a variable of libpq selects the server.
pub fn variables_name_server() -> bool {
    ["PGHOST", "PGHOSTADDR", "PGPORT", "PGSERVICE"].into_iter().any(|name| std::env::var_os(name).is_some())
}

/// $PGDATA or [`usual_pgdata`], if it is a member's, this user may read its password, and no variable of libpq names another server.
pub fn member_here() -> Option<&'static str> {
    static NAMED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("PGDATA").ok());
    let told = variables_name_server() || std::env::var_os("PGUSER").is_some();
    let is_member =
        |pgdata: &&str| fs::File::open(paths::find_secret(Path::new(pgdata), paths::PASSFILE)).is_ok();
    [NAMED.as_deref(), usual_pgdata()].into_iter().flatten().find(is_member).filter(|_| !told)
}

/// Warns about the port of a cluster that starts at each boot: that cluster may take the port back, even if it is stopped now. This
/// applies to servers that are not such a cluster.
pub fn warn_if_taken_at_boot(port: u16) {
    let mut clusters = clusters(Path::new(CONFIGURATIONS));
    let Some(cluster) = clusters.find(|c| c.port() == Some(port) && c.starts_at_boot()) else { return };
    let (DebianCluster { version, name, directory }, unit) = (&cluster, cluster.unit());
    let pgdata = value(&cluster.config_file(), "data_directory").unwrap_or_default();
    ui::warn(
        &format!("port {port} is also the port of cluster {version}/{name}, which starts at each boot"),
        &format!(
            "Only one of the two servers can run. Write \"manual\" into {}/start.conf, or choose another port with --port. If that \
             cluster is unused, the node can replace it instead, with -D {} after: {}",
            directory.display(),
            hint::quoted(pgdata),
            hint::systemctl("stop", &unit)
        ),
    );
}

/// Where postgresql.conf of a server in this directory is, unless it is specified.
pub fn config_file(pgdata: &Path) -> PathBuf {
    let own = pgdata.join("postgresql.conf");
    match DebianCluster::of(pgdata) {
        Some(cluster) if !(own.exists() && started_with_its_own(pgdata)) => cluster.config_file(),
        _ => own,
    }
}

/// Was the server last started without being told where postgresql.conf is? pg_ctlcluster always says that.
fn started_with_its_own(pgdata: &Path) -> bool {
    fs::read(pgdata.join("postmaster.opts"))
        .is_ok_and(|options| !String::from_utf8_lossy(&options).contains("config_file="))
}

/// Moves an unused data directory out of the way of a new one. The old directory is saved in case it is needed.
pub fn set_aside(pgdata: &Path, undo: &mut Undo) -> Result<()> {
    let mut name = pgdata.as_os_str().to_owned();
    name.push(".unused");
    let aside = files::free_name(Path::new(&name));
    fs::rename(pgdata, &aside).with_context(|| {
        format!("could not rename \"{}\"; empty it by hand, then repeat this", pgdata.display())
    })?;
    ui::say(&format!(
        "the unused server is kept in \"{}\": remove it when you no longer need it",
        aside.display()
    ));
    let pgdata = pgdata.to_owned();
    undo.push("put the unused server back", move || Ok(fs::rename(&aside, &pgdata)?));
    Ok(())
}

fn clusters(configurations: &Path) -> impl Iterator<Item = DebianCluster> + use<> {
    let directories = entries(configurations).flat_map(|version| entries(&version));
    directories.filter(|directory| directory.join("postgresql.conf").exists()).filter_map(|directory| {
        let name = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
        Some(DebianCluster { version: name(directory.parent()?)?, name: name(&directory)?, directory })
    })
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The value that postgresql.conf itself gives to a setting. Its comments may have any encoding.
fn value(config_file: &Path, name: &str) -> Option<String> {
    let bytes = biha_io::read_user_file(config_file).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(setting).rfind(|(found, _)| found == name).map(|(_, value)| value)
}

/// Do both lead to the same place? One that does not exist is compared by its name.
fn same(one: &Path, other: &Path) -> bool {
    let real = |path: &Path| fs::canonicalize(path).or_else(|_| std::path::absolute(path));
    matches!((real(one), real(other)), (Ok(one), Ok(other)) if one == other)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write(path: &Path, text: &[u8]) {
        fs::create_dir_all(path.parent().expect("a parent")).expect("made");
        fs::write(path, text).expect("written");
    }

    #[test]
    fn a_cluster_is_found_by_its_data_directory() {
        let dir = tempfile::tempdir().expect("directory");
        let (etc, data) = (dir.path().join("etc"), dir.path().join("data"));
        fs::create_dir(&data).expect("made");
        symlink(&data, dir.path().join("link")).expect("linked");
        let conf =
            format!("# gr\u{f6}\u{df}e\ndata_directory = '{}'\t\t# x\n", dir.path().join("link").display());
        let latin1: Vec<u8> = conf.chars().map(|c| u8::try_from(u32::from(c)).expect("Latin-1")).collect();
        write(&etc.join("15/shop-1/postgresql.conf"), &latin1);
        write(&etc.join("15/main/postgresql.conf"), b"#data_directory = 'ConfigDir'\nport = 5432\n");
        let cluster = DebianCluster::find(&etc, &data).expect("found");
        assert_eq!((cluster.version.as_str(), cluster.name.as_str()), ("15", "shop-1"));
        assert_eq!(cluster.config_file(), etc.join("15/shop-1/postgresql.conf"));
        assert_eq!(cluster.unit(), "postgresql@15-shop-1");
        assert_eq!(cluster.log(), Path::new("/var/log/postgresql/postgresql-15-shop-1.log"));
        symlink("/elsewhere/log", etc.join("15/shop-1/log")).expect("linked");
        assert_eq!(cluster.log(), Path::new("/elsewhere/log"));
        assert_eq!(DebianCluster::find(&etc, dir.path()), None);
        assert_eq!(DebianCluster::find(&dir.path().join("none"), &data), None);
    }

    #[test]
    fn the_usual_cluster_is_that_of_psql() {
        let dir = tempfile::tempdir().expect("directory");
        let etc = dir.path();
        assert_eq!(usual(etc), None);
        let add = |name: &str, port: u16, start: &str| {
            let text = format!("data_directory = '/data/{name}'\nport = {port}\n");
            write(&etc.join(name).join("postgresql.conf"), text.as_bytes());
            write(&etc.join(name).join("start.conf"), start.as_bytes());
        };
        add("15/main", 5433, "# auto, manual or disabled\n\nmanual # for now\n");
        assert_eq!(usual(etc).as_deref(), Some("/data/15/main"), "the only one");
        add("17/main", 5432, "auto\n");
        assert_eq!(usual(etc).as_deref(), Some("/data/17/main"), "that on the usual port");
        add("17/main", 5434, "");
        assert_eq!(usual(etc), None);
        let starts = |version: &str| {
            clusters(etc).find(|cluster| cluster.version == version).map(|cluster| cluster.starts_at_boot())
        };
        assert_eq!((starts("15"), starts("17")), (Some(false), Some(true)));
    }

    #[test]
    fn an_unused_server_is_put_back_if_nothing_takes_its_place() {
        let dir = tempfile::tempdir().expect("directory");
        let (data, aside) = (dir.path().join("main"), dir.path().join("main.unused"));
        write(&data.join("PG_VERSION"), b"15\n");
        let mut undo = Undo::default();
        set_aside(&data, &mut undo).expect("renamed");
        assert!(!data.exists() && aside.join("PG_VERSION").exists());
        drop(undo);
        assert!(data.join("PG_VERSION").exists() && !aside.exists());
    }

    #[test]
    fn a_server_that_pg_ctl_started_reads_its_own_configuration() {
        let dir = tempfile::tempdir().expect("directory");
        assert!(!started_with_its_own(dir.path()), "never started");
        let options = dir.path().join("postmaster.opts");
        write(&options, b"/usr/lib/postgresql/15/bin/postgres \"-D\" \"/d\"\n");
        assert!(started_with_its_own(dir.path()));
        write(
            &options,
            b"postgres \"-D\" \"/d\" \"-c\" \"config_file=/etc/postgresql/15/main/postgresql.conf\"\n",
        );
        assert!(!started_with_its_own(dir.path()));
    }
}

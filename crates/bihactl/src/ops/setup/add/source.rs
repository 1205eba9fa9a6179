//! Asks the leader whether a copy of it would succeed, and would fit on this machine.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_core::NodeId;
use rustix::process::geteuid;
use tokio_postgres::error::SqlState;

use crate::checks::Findings;
use crate::conf::{BIHA_CONF_FILE, BihaConf, CLUSTER_CONF_FILE, is_per_node};
use crate::hint::{self, bihactl};
use crate::host::datadir::{DataDir, control};
use crate::host::tools::{Show, Tools, run};
use crate::sql::{Client, ServerFiles, SqlError, server_error};
use crate::terminal::render::bytes;

/// What the leader's server reports.
pub struct LeaderFacts {
    version: u32,
    system_identifier: String,
    slot_in_use: bool,
    size: u64,
    tablespaces: Vec<PathBuf>,
    /// Does the control channel use TLS?
    pub use_ssl: bool,
    pub listen_addresses: String,
    capacity: Capacity,
}

/// How many followers the leader's server can have.
struct Capacity {
    max_wal_senders: i64,
    max_replication_slots: i64,
    /// The slots that are there, without that of the new node. Each may have a connection.
    other_slots: i64,
}

impl Capacity {
    /// The settings that are too low for one more node, and the least that they must be.
    fn missing(&self, is_standby: bool) -> Vec<(&'static str, i64)> {
        // A base backup needs a second connection, for the WAL. An existing standby only exchanges its connection for another.
        let senders = if is_standby { 0 } else { self.other_slots + 2 };
        let needed = [
            ("max_wal_senders", self.max_wal_senders, senders),
            ("max_replication_slots", self.max_replication_slots, self.other_slots + 1),
        ];
        needed
            .into_iter()
            .filter(|(_, there, least)| there < least)
            .map(|(name, _, least)| (name, least))
            .collect()
    }
}

pub fn facts(client: &mut Client, id: NodeId) -> Result<LeaderFacts> {
    let row = client.query_one(
        "SELECT current_setting('server_version_num')::int / 10000, \
         (SELECT system_identifier::text FROM pg_control_system()), \
         (SELECT coalesce(bool_or(active), false) FROM pg_replication_slots WHERE slot_name = $1), \
         (SELECT coalesce(sum(pg_database_size(oid)), 0)::bigint FROM pg_database), \
         (SELECT array_agg(pg_tablespace_location(oid)) FROM pg_tablespace \
          WHERE spcname NOT IN ('pg_default', 'pg_global')), \
         coalesce(current_setting('biha.use_ssl', true), 'on'), \
         current_setting('max_wal_senders')::bigint, current_setting('max_replication_slots')::bigint, \
         (SELECT count(*) FROM pg_replication_slots WHERE slot_name <> $1), current_setting('listen_addresses')",
        &[&id.server_name()],
    );
    let row = row.map_err(|e| server_error(&e))?;
    let tablespaces: Option<Vec<String>> = row.get(4);
    Ok(LeaderFacts {
        version: u32::try_from(row.get::<_, i32>(0))?,
        system_identifier: row.get(1),
        slot_in_use: row.get(2),
        size: u64::try_from(row.get::<_, i64>(3))?,
        tablespaces: tablespaces.into_iter().flatten().map(PathBuf::from).collect(),
        use_ssl: row.get::<_, &str>(5) != "off",
        listen_addresses: row.get(9),
        capacity: Capacity {
            max_wal_senders: row.get(6),
            max_replication_slots: row.get(7),
            other_slots: row.get(8),
        },
    })
}

impl LeaderFacts {
    /// Checks what concerns a copy and an existing standby alike.
    pub fn check(&self, findings: &mut Findings, tools: &Tools, id: NodeId, is_standby: bool) {
        if self.version != tools.version {
            findings.error(
                format!(
                    "the leader runs PostgreSQL {}, but the programs here are version {}",
                    self.version, tools.version
                ),
                "Give the directory of the right programs with --bindir.",
            );
        }
        for (setting, least) in self.capacity.missing(is_standby) {
            findings.error(
                format!("{setting} of the leader is too low for one more node: it must be at least {least}"),
                format!(
                    "Raise it in postgresql.biha.conf on every node, then run on one of them: {}",
                    bihactl("restart --rolling").elsewhere()
                ),
            );
        }
        if self.slot_in_use {
            findings.error(
                format!("slot {} of the leader is in use", id.server_name()),
                "Another node streams from it.",
            );
        }
    }

    /// Checks that this server is a standby of the leader.
    pub fn check_standby(&self, findings: &mut Findings, tools: &Tools, dir: &DataDir) -> Result<()> {
        if control(tools, &dir.path)?.system_identifier.to_string() != self.system_identifier {
            findings.error("this server is not a copy of the leader: its system identifier differs", "");
        }
        if !dir.standby {
            findings.error("this server is not a standby: it has no standby.signal", "");
        }
        Ok(())
    }

    /// Checks that there is disk space for a clone, and a place for each tablespace. `options` are pg_basebackup's.
    pub fn check_disk_space(&self, findings: &mut Findings, dir: &DataDir, options: &[String]) -> Result<()> {
        let holder = existing(&dir.path);
        if let Ok(space) = crate::files::FileSystem::of(holder) {
            let free = space.free_bytes;
            if free < self.size {
                let text = |size: u64| i64::try_from(size).map(bytes);
                findings.error(
                    format!(
                        "the leader's databases take {}, but only {} are free in \"{}\"",
                        text(self.size)?,
                        text(free)?,
                        holder.display()
                    ),
                    "",
                );
            }
        }
        let mapped = mappings(options);
        // A tablespace "in place" lies in the data directory, and is copied with it.
        for location in self.tablespaces.iter().filter(|location| location.is_absolute()) {
            let here = mapped.iter().find(|(old, _)| old == location).map_or(location, |(_, new)| new);
            if let Some(why) = unusable(here) {
                findings.error(
                    format!(
                        "the leader's tablespace \"{}\" cannot be created here: {why}",
                        location.display()
                    ),
                    format!(
                        "Create \"{}\" as an empty directory that you own, or specify another: --backup-options={}",
                        location.display(),
                        // The value is split into words once more.
                        hint::quoted(hint::quoted(format!("--tablespace-mapping={}=/other/place", location.display())))
                    ),
                );
            }
        }
        Ok(())
    }
}

/// Warns before the copy of the leader's locales that PostgreSQL does not accept on this machine. They can be installed meanwhile.
pub fn check_locales(findings: &mut Findings, client: &mut Client, tools: &Tools) -> Result<()> {
    const LOCALES: &str = "SELECT unnest(ARRAY[datcollate, datctype]) FROM pg_database \
                           UNION SELECT reset_val FROM pg_settings WHERE starts_with(name, 'lc_') \
                           EXCEPT VALUES (''), ('C')";
    let accepts = |locale: &str| {
        let mut command = tools.command("postgres");
        command.args(["-C", "port", "-D", "/", "--config-file=/dev/null"]).arg(format!("--lc-time={locale}"));
        run(&mut command, Show::Failure).is_ok()
    };
    for row in client.query(LOCALES, &[])? {
        let locale: &str = row.get(0);
        if !accepts(locale) && accepts("C") {
            findings.warn(
                format!("the leader uses locale \"{locale}\", which this machine lacks"),
                "Install the locale before this node starts. Otherwise the server does not start, or refuses sessions in some databases.",
            );
        }
    }
    Ok(())
}

fn existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"))
}

/// Why pg_basebackup could not put a tablespace there.
fn unusable(path: &Path) -> Option<String> {
    let holder = existing(path);
    if holder != path {
        let may = rustix::fs::access(holder, rustix::fs::Access::WRITE_OK).is_ok();
        return (!may).then(|| format!("you cannot create directories in \"{}\"", holder.display()));
    }
    match std::fs::read_dir(path).map(|mut entries| entries.next().is_some()) {
        Err(e) => Some(format!("\"{}\": {e}", path.display())),
        Ok(true) => Some(format!("\"{}\" is not empty", path.display())),
        Ok(false) if path.metadata().is_ok_and(|found| found.uid() != geteuid().as_raw()) => {
            Some(format!("\"{}\" does not belong to you", path.display()))
        }
        Ok(false) => None,
    }
}

/// The old and the new places in pg_basebackup's options. In them "\=" stands for "=".
fn mappings(options: &[String]) -> Vec<(PathBuf, PathBuf)> {
    let mut found = Vec::new();
    let mut words = options.iter();
    while let Some(word) = words.next() {
        let value = match word.as_str() {
            "-T" | "--tablespace-mapping" => words.next().map(String::as_str),
            word => word.strip_prefix("--tablespace-mapping=").or_else(|| word.strip_prefix("-T")),
        };
        let Some(value) = value else { continue };
        let split = value.match_indices('=').find(|(at, _)| !value[..*at].ends_with('\\'));
        if let Some((at, _)) = split {
            let path = |text: &str| PathBuf::from(text.replace("\\=", "="));
            found.push((path(&value[..at]), path(&value[at + 1..])));
        }
    }
    found
}

/// Reads the leader's postgresql.biha.conf, from which a further node takes most of its settings.
pub fn conf(client: &mut Client) -> Result<BihaConf> {
    let row = client.query_one("SELECT pg_read_binary_file($1)", &[&BIHA_CONF_FILE]);
    let content: Vec<u8> = row.map_err(|e| server_error(&e))?.get(0);
    let mut conf = BihaConf::parse(&String::from_utf8_lossy(&content));
    let overriding = overriding_settings(client, &conf).map_err(|e| server_error(&e))?;
    for (name, value) in overriding.iter().filter(|(name, _)| !is_per_node(name)) {
        conf.set(name, &conf.reconcile(name, value));
    }
    Ok(conf)
}

/// ALTER SYSTEM and the lines after the include override `conf` on the leader, but would not do so on the new node.
fn overriding_settings(client: &mut Client, conf: &BihaConf) -> Result<Vec<(String, String)>, SqlError> {
    let lines = ServerFiles::read(client)?.settings;
    let later = lines.iter().skip_while(|line| !line.file.ends_with(BIHA_CONF_FILE));
    let is_operators = |file: &Path| !file.ends_with(BIHA_CONF_FILE) && !file.ends_with(CLUSTER_CONF_FILE);
    Ok(later
        .filter(|line| is_operators(&line.file) && conf.get(&line.name).is_some())
        .map(|line| (line.name.clone(), String::from_utf8_lossy(&line.value).into_owned()))
        .collect())
}

/// Beginnings of the names that PostgreSQL itself makes in a data directory. The server can read these files.
const OWN: [&str; 5] = ["base", "global", "pg_", "PG_VERSION", "postmaster."];
const UNREADABLE: &str =
    "On the leader's machine move it elsewhere, or give it to the user that runs the server (chown).";
/// Number of files that are checked. If there are more, the rest is left to pg_basebackup.
const MAX_FILES: usize = 1000;

/// Finds files and directories in the leader's data directory that its server cannot read. A base backup sends
/// everything that is there, and breaks off at the first of them.
pub fn unreadable(client: &mut Client) -> Result<Vec<String>, SqlError> {
    let mut found = Vec::new();
    let mut places = vec![".".to_owned()];
    let mut checked = 0;
    while let Some(place) = places.pop() {
        // Sockets and pipes have no size, and are not read. A backup does not read them either.
        let query = "SELECT name, f.isdir, f.size \
                     FROM pg_ls_dir($1, true, false) name, LATERAL pg_stat_file($1 || '/' || name, true) f \
                     WHERE f.size IS NOT NULL ORDER BY name";
        let entries = match client.query(query, &[&place]) {
            Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                found.push(place);
                continue;
            }
            entries => entries?,
        };
        for entry in &entries {
            let (name, directory, size): (String, bool, i64) = (entry.get(0), entry.get(1), entry.get(2));
            checked += 1;
            if place == "." && OWN.iter().any(|own| name.starts_with(own)) || checked > MAX_FILES {
                continue;
            }
            let path = if place == "." { name } else { format!("{place}/{name}") };
            if directory {
                places.push(path);
            } else if size > 0 {
                match client.query_one("SELECT length(pg_read_binary_file($1, 0, 1, true))", &[&path]) {
                    Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => found.push(path),
                    other => drop(other?),
                }
            }
        }
    }
    Ok(found)
}

/// Reports unreadable files before hours are spent on copying. Newer versions of biha list them in a setting. For
/// older ones the leader's data directory is searched.
pub fn check_readable(findings: &mut Findings, client: &mut Client) -> Result<()> {
    let told = client.query_one("SELECT current_setting('biha.unreadable_files', true)", &[]);
    if let Some(told) = told.map_err(|e| server_error(&e))?.get::<_, Option<String>>(0) {
        if !told.is_empty() {
            findings.error(
                format!(
                    "the leader's server cannot read {told} in its data directory, so it cannot be \
                     cloned"
                ),
                UNREADABLE,
            );
        }
        return Ok(());
    }
    let found: BTreeSet<String> = unreadable(client).map_err(|e| server_error(&e))?.into_iter().collect();
    if found.contains(".") {
        // The functions for the search may not be called, so the check is left to pg_basebackup.
        return Ok(());
    }
    for path in found {
        findings.error(
            format!(
                "\"{path}\" in the leader's data directory cannot be read by its server, so it cannot \
                 be copied"
            ),
            UNREADABLE,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tablespaces_are_mapped_as_pg_basebackup_does() {
        let words = |text: &str| shlex::split(text).expect("words");
        let pair = |old: &str, new: &str| (PathBuf::from(old), PathBuf::from(new));
        let options =
            words(r"-r 1M -T /a=/b -T/c=/d --tablespace-mapping=/e\\=1=/f --tablespace-mapping /g=/h");
        let expected = [pair("/a", "/b"), pair("/c", "/d"), pair("/e=1", "/f"), pair("/g", "/h")];
        assert_eq!(mappings(&options), expected);
        assert_eq!(mappings(&words("-T")), []);
    }

    #[test]
    fn a_node_for_which_the_leader_has_no_capacity_is_refused() {
        let missing = |max_wal_senders, other_slots| {
            Capacity { max_wal_senders, max_replication_slots: 11, other_slots }.missing(false)
        };
        assert_eq!(missing(10, 8), []);
        assert_eq!(missing(10, 9), [("max_wal_senders", 11)]);
        assert_eq!(missing(20, 11), [("max_replication_slots", 12)]);
        let busy = Capacity { max_wal_senders: 10, max_replication_slots: 11, other_slots: 9 };
        assert_eq!(busy.missing(true), [], "an existing standby has a WAL sender already");
    }

    #[test]
    fn a_tablespace_needs_an_empty_directory_or_one_to_be_made() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(unusable(dir.path()), None);
        assert_eq!(unusable(&dir.path().join("new/deep")), None);
        std::fs::write(dir.path().join("x"), "").expect("written");
        assert!(unusable(dir.path()).is_some_and(|why| why.contains("not empty")));
    }
}

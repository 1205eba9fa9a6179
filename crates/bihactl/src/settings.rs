//! Which settings a node gets, from what its server has now.

use std::collections::BTreeMap;

use biha_core::NodeId;
use biha_io::ListenAddress;

use crate::conf::{BihaConf, Source, without_biha};

const HTTP_LISTEN: &str = "biha.http_listen";
const SITE: &str = "biha.site";

/// PostgreSQL's default of `max_worker_processes`, which suffices for biha's workers and some others.
pub const WORKERS: u32 = 8;

/// Settings of a server that the decisions here and the checks use.
pub const NAMES: [&str; 17] = [
    "port",
    "max_worker_processes",
    "shared_preload_libraries",
    "wal_level",
    "max_wal_senders",
    "max_replication_slots",
    "wal_keep_size",
    "wal_log_hints",
    "full_page_writes",
    "fsync",
    "synchronous_standby_names",
    "hba_file",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_dh_params_file",
];

/// Settings as they are after the next start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSettings {
    /// By name, as `postgres -C` prints them.
    pub values: BTreeMap<String, String>,
    /// The lines that make the settings, in the order in which PostgreSQL reads them.
    pub sources: Vec<Source>,
}

impl ServerSettings {
    /// A setting's value; empty if it is not known.
    pub fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    /// Has the operator set it, even if only to its default?
    fn is_set(&self, name: &str) -> bool {
        self.sources.iter().any(|source| source.name == name)
    }

    /// Whether the value comes from ALTER SYSTEM or from the command line, which a line in biha's file does not override.
    pub fn overrides_biha(&self, name: &str) -> bool {
        let is_later = |source: &Source| source.line == 0 || source.file.ends_with("postgresql.auto.conf");
        self.sources.iter().any(|source| source.name == name && is_later(source))
    }

    /// Adds the settings of the server's command line, which overrule the files.
    pub fn overrule(&mut self, command_line: &[(String, String)]) {
        for (name, value) in command_line {
            self.values.insert(name.clone(), value.clone());
            self.sources.push(Source {
                name: name.clone(),
                value: value.clone(),
                file: "the command line".into(),
                line: 0,
            });
        }
    }

    pub fn number(&self, name: &str) -> u32 {
        self.get(name).parse().unwrap_or(0)
    }
}

/// What the operator asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted<'a> {
    pub id: NodeId,
    pub host: &'a str,
    pub port: u16,
    /// Port of the control channel.
    pub biha_port: u16,
    pub listen_addresses: &'a str,
    pub http_listen: Option<&'a ListenAddress>,
    pub nquorum: Option<u32>,
    pub site: Option<&'a str>,
}

/// Decides the settings of a cluster's first node. What the server has is kept where it suffices.
pub fn first_node(now: &ServerSettings, checksums: bool, wanted: &Wanted<'_>) -> BihaConf {
    let mut conf = BihaConf::default();
    conf.set_identity(wanted.id, wanted.host, wanted.port, wanted.biha_port, wanted.listen_addresses);
    if let Some(address) = wanted.http_listen {
        conf.set(HTTP_LISTEN, &address.to_string());
    }
    set_site(&mut conf, wanted);
    conf.set_libraries(&without_biha(now.get("shared_preload_libraries")));
    conf.set("hot_standby", "on");
    conf.set("wal_level", if now.get("wal_level") == "logical" { "logical" } else { "replica" });
    let senders = match wanted.nquorum {
        Some(n) if n > 3 => n * 2 + 3,
        _ => 10,
    };
    let senders = senders.max(now.number("max_wal_senders"));
    let slots = (senders + 1).max(11).max(now.number("max_replication_slots"));
    conf.set("max_wal_senders", &senders.to_string());
    conf.set("max_replication_slots", &slots.to_string());
    if now.is_set("max_worker_processes") && now.number("max_worker_processes") < WORKERS {
        conf.set("max_worker_processes", &WORKERS.to_string());
    }
    if !now.is_set("wal_keep_size") {
        conf.set("wal_keep_size", "1GB");
    }
    set_sync_method(&mut conf);
    if !checksums {
        conf.set("wal_log_hints", "on");
    }
    conf
}

/// Decides the settings of a further node: the leader's, with its own identity. `libraries` are those that
/// this node's own server had, where it had any.
pub fn further_node(leader: &BihaConf, libraries: Option<&str>, wanted: &Wanted<'_>) -> BihaConf {
    let mut conf = leader.clone();
    conf.unset("biha.tags");
    conf.set_identity(wanted.id, wanted.host, wanted.port, wanted.biha_port, wanted.listen_addresses);
    set_http_listen(&mut conf, leader, wanted);
    set_site(&mut conf, wanted);
    set_sync_method(&mut conf);
    let libraries = libraries.or(leader.get("shared_preload_libraries")).unwrap_or("").to_owned();
    conf.set_libraries(&libraries);
    conf
}

/// After a crash or a rewind a start syncs the data directory, file by file unless told otherwise.
fn set_sync_method(conf: &mut BihaConf) {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    conf.set("recovery_init_sync_method", sync_method(&release));
}

/// Before Linux 5.8, syncfs does not report every error.
fn sync_method(kernel_release: &str) -> &'static str {
    let version: Vec<u32> = kernel_release.split('.').map_while(|number| number.parse().ok()).collect();
    if version >= vec![5, 8] { "syncfs" } else { "fsync" }
}

/// The leader's site is not that of another node.
fn set_site(conf: &mut BihaConf, wanted: &Wanted<'_>) {
    match wanted.site {
        Some(site) => conf.set(SITE, site),
        None => conf.unset(SITE),
    }
}

fn set_http_listen(conf: &mut BihaConf, leader: &BihaConf, wanted: &Wanted<'_>) {
    // The leader's own address is not this node's.
    let common = leader.get(HTTP_LISTEN).filter(|address| address.starts_with("*:"));
    match wanted.http_listen.map(ToString::to_string).or(common.map(str::to_owned)) {
        Some(address) => conf.set(HTTP_LISTEN, &address),
        None => conf.unset(HTTP_LISTEN),
    }
}

/// What keeps a referee small. It has few sessions, writes no WAL, and sends none.
const REFEREE: [(&str, &str); 14] = [
    ("hot_standby", "on"),
    ("wal_level", "replica"),
    ("max_wal_senders", "0"),
    ("max_replication_slots", "0"),
    ("max_connections", "20"),
    ("max_worker_processes", "8"),
    ("max_logical_replication_workers", "0"),
    ("max_prepared_transactions", "0"),
    ("max_locks_per_transaction", "32"),
    ("shared_buffers", "2MB"),
    ("huge_pages", "off"),
    ("min_wal_size", "2MB"),
    ("max_wal_size", "8MB"),
    // As a standby without a primary it would poll for WAL, and log that, every five seconds.
    ("wal_retrieve_retry_interval", "1d"),
];

/// Decides the settings of a referee. Nothing but the address for HTTP and the use of TLS comes from the leader.
pub fn referee_node(leader: &BihaConf, use_ssl: bool, receives_wal: bool, wanted: &Wanted<'_>) -> BihaConf {
    let mut conf = BihaConf::default();
    conf.set_identity(wanted.id, wanted.host, wanted.port, wanted.biha_port, wanted.listen_addresses);
    set_http_listen(&mut conf, leader, wanted);
    set_site(&mut conf, wanted);
    set_sync_method(&mut conf);
    conf.set_libraries("");
    if !use_ssl {
        conf.set("biha.use_ssl", "off");
    }
    for (name, value) in REFEREE {
        conf.set(name, value);
    }
    if receives_wal {
        conf.set("max_slot_wal_keep_size", "5GB");
    }
    conf
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(nquorum: Option<u32>) -> Wanted<'static> {
        Wanted {
            id: NodeId(1),
            host: "a",
            port: 5432,
            biha_port: 5433,
            listen_addresses: "*",
            http_listen: None,
            nquorum,
            site: None,
        }
    }

    fn settings(pairs: &[(&str, &str)]) -> ServerSettings {
        let mut settings = ServerSettings::default();
        settings.overrule(&pairs.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect::<Vec<_>>());
        settings
    }

    #[test]
    fn a_fresh_server_gets_the_defaults() {
        let mut now = settings(&[("wal_keep_size", "0")]);
        now.sources.clear();
        let conf = first_node(&now, true, &wanted(None));
        for (name, value) in [
            ("shared_preload_libraries", "biha"),
            ("wal_level", "replica"),
            ("max_wal_senders", "10"),
            ("max_replication_slots", "11"),
            ("wal_keep_size", "1GB"),
            ("port", "5432"),
            ("biha.port", "5433"),
        ] {
            assert_eq!(conf.get(name), Some(value), "{name}");
        }
        assert_eq!(conf.get("wal_log_hints"), None);
        assert_eq!(conf.get("max_slot_wal_keep_size"), None, "it would cost consumers their slots");
    }

    #[test]
    fn syncfs_needs_a_kernel_that_reports_its_errors() {
        let releases =
            ["4.18.0-553.el8_10.x86_64", "5.4.0-216-generic", "", "5.8.0", "5.14.0-570.el9\n", "6.1.0"];
        assert_eq!(releases.map(sync_method), ["fsync", "fsync", "fsync", "syncfs", "syncfs", "syncfs"]);
    }

    #[test]
    fn what_suffices_is_kept() {
        let now = settings(&[
            ("shared_preload_libraries", "pg_stat_statements"),
            ("wal_level", "logical"),
            ("max_wal_senders", "50"),
            // This is the default, but the operator has set it.
            ("wal_keep_size", "0"),
        ]);
        let conf = first_node(&now, false, &wanted(None));
        assert_eq!(conf.get("shared_preload_libraries"), Some("biha, pg_stat_statements"));
        assert_eq!(conf.get("wal_level"), Some("logical"));
        assert_eq!(conf.get("max_wal_senders"), Some("50"));
        assert_eq!(conf.get("max_replication_slots"), Some("51"));
        assert_eq!(conf.get("wal_keep_size"), None);
        assert_eq!(conf.get("wal_log_hints"), Some("on"));
    }

    #[test]
    fn a_large_quorum_needs_more_senders() {
        let conf = first_node(&ServerSettings::default(), true, &wanted(Some(5)));
        assert_eq!(conf.get("max_wal_senders"), Some("13"));
        assert_eq!(conf.get("max_replication_slots"), Some("14"));
    }

    #[test]
    fn a_further_node_takes_the_leaders_settings() {
        let leader = first_node(&settings(&[("shared_preload_libraries", "a")]), false, &wanted(None));
        let mut mine = wanted(None);
        (mine.id, mine.port) = (NodeId(2), 5442);
        let conf = further_node(&leader, None, &mine);
        assert_eq!(conf.get("biha.id"), Some("2"));
        assert_eq!(conf.get("port"), Some("5442"));
        assert_eq!(conf.get("shared_preload_libraries"), Some("biha, a"));
        assert_eq!(conf.get("wal_log_hints"), Some("on"));
        assert_eq!(further_node(&leader, Some("b"), &mine).get("shared_preload_libraries"), Some("biha, b"));
    }

    #[test]
    fn a_further_node_does_not_take_the_leaders_site() {
        let at = |site| Wanted { site, ..wanted(None) };
        let leader = first_node(&ServerSettings::default(), true, &at(Some("north")));
        assert_eq!(leader.get(SITE), Some("north"));
        assert_eq!(further_node(&leader, None, &at(None)).get(SITE), None);
        assert_eq!(referee_node(&leader, true, false, &at(Some("south"))).get(SITE), Some("south"));
    }

    #[test]
    fn a_referee_is_small_whatever_the_leader_has() {
        let large = settings(&[("shared_preload_libraries", "a"), ("max_wal_senders", "50")]);
        let conf = referee_node(&first_node(&large, false, &wanted(None)), true, false, &wanted(None));
        assert_eq!(conf.get("shared_preload_libraries"), Some("biha"));
        assert_eq!((conf.get("max_wal_senders"), conf.get("wal_keep_size")), (Some("0"), None));
        assert_eq!(conf.get("biha.use_ssl"), None);
        let plain = referee_node(&BihaConf::default(), false, true, &wanted(None));
        assert_eq!(plain.get("biha.use_ssl"), Some("off"), "it must speak as the others do");
        assert_eq!(plain.get("max_slot_wal_keep_size"), Some("5GB"), "the WAL that it receives is limited");
    }

    #[test]
    fn a_further_node_listens_for_http_where_it_can() {
        let address = |text: &str| text.parse::<ListenAddress>().expect(text);
        let (own, all) = (address("10.0.0.1:8008"), address("*:8008"));
        for (leaders, asked, expected) in [
            (None, None, None),
            (Some(&own), None, None),
            (Some(&all), None, Some("*:8008")),
            (Some(&all), Some(&own), Some("10.0.0.1:8008")),
        ] {
            let at = |http_listen| Wanted { http_listen, ..wanted(None) };
            let leader = first_node(&ServerSettings::default(), true, &at(leaders));
            assert_eq!(further_node(&leader, None, &at(asked)).get(HTTP_LISTEN), expected);
        }
    }
}

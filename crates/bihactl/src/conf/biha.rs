//! postgresql.biha.conf: the settings that make a PostgreSQL server a biha node and stay as they are.

use biha_core::NodeId;
use biha_pgdata::paths::{self, SERVER_CONF};

use super::{directive, lines, setting, setting_line, with_biha_first, without_biha};

/// Its name; it lies in the data directory.
pub const FILE: &str = paths::NODE_CONF;

/// The node's copy of the cluster parameters, beside it. The extension writes it, and adds the line that includes it.
pub const CLUSTER_FILE: &str = paths::CLUSTER_CONF;

/// Settings that tell one node from another.
const IDENTITY: [&str; 6] = ["biha.id", "biha.host", "biha.port", "port", "cluster_name", "listen_addresses"];

/// The file as a list of settings, in order, each name once.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct BihaConf {
    settings: Vec<(String, String)>,
    includes_cluster_file: bool,
}

impl BihaConf {
    /// Reads a file that bihactl wrote.
    pub fn parse(text: &str) -> Self {
        let mut conf = BihaConf::default();
        for (name, value) in text.lines().filter_map(setting) {
            conf.set(&name, &value);
        }
        conf.includes_cluster_file = text.lines().filter_map(directive).any(|(_, path)| path == CLUSTER_FILE);
        conf
    }

    /// The settings with the values of the included cluster parameters, whose file has this text.
    pub fn with_cluster_parameters(&self, text: &str) -> Self {
        let mut conf = BihaConf { includes_cluster_file: false, ..self.clone() };
        for (name, value) in text.lines().filter_map(setting).filter(|_| self.includes_cluster_file) {
            conf.set(&name, &value);
        }
        conf
    }

    /// Makes the server read the cluster parameters from its first start on.
    pub fn include_cluster_parameters(&mut self) {
        self.includes_cluster_file = true;
    }

    /// Sets one setting, in its place if it is there, at the end if not.
    pub fn set(&mut self, name: &str, value: &str) {
        match self.settings.iter_mut().find(|(n, _)| n == name) {
            Some(entry) => entry.1 = value.to_owned(),
            None => self.settings.push((name.to_owned(), value.to_owned())),
        }
    }

    pub fn unset(&mut self, name: &str) {
        self.settings.retain(|(n, _)| n != name);
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.settings.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// Sets what makes this node itself: everything else may be the same on all nodes.
    pub fn set_identity(
        &mut self,
        id: NodeId,
        host: &str,
        port: u16,
        biha_port: u16,
        listen_addresses: &str,
    ) {
        let values = [
            id.to_string(),
            host.to_owned(),
            biha_port.to_string(),
            port.to_string(),
            id.server_name(),
            listen_addresses.to_owned(),
        ];
        for (name, value) in IDENTITY.iter().zip(values) {
            self.set(name, &value);
        }
    }

    /// Puts biha first in this list of libraries and keeps the others.
    pub fn set_libraries(&mut self, list: &str) {
        self.set("shared_preload_libraries", &with_biha_first(list));
    }

    /// The value that a node gets if the operator asks for `wanted` in another file: that value, as far as a node can run with it.
    pub fn reconcile(&self, name: &str, wanted: &str) -> String {
        let Some(own) = self.get(name) else { return wanted.to_owned() };
        let keeps_own = match name {
            "shared_preload_libraries" => return with_biha_first(wanted),
            "biha.id" | "biha.host" | "biha.port" | "port" | "hot_standby" | "wal_log_hints" => true,
            "wal_level" => wanted.eq_ignore_ascii_case("minimal"),
            "max_wal_senders" | "max_replication_slots" => wanted.parse::<u32>().ok() < own.parse().ok(),
            _ => false,
        };
        if keeps_own { own } else { wanted }.to_owned()
    }

    /// The names of all settings, for cleaning postgresql.auto.conf.
    pub fn names(&self) -> Vec<&str> {
        self.settings.iter().map(|(name, _)| name.as_str()).collect()
    }

    /// What a server that leaves biha must keep in order to start as it did: all but biha's own.
    pub fn without_biha(&self) -> Vec<(String, String)> {
        self.settings
            .iter()
            .filter(|(name, _)| !name.starts_with("biha.") && name != "cluster_name")
            .map(|(name, value)| match name.as_str() {
                "shared_preload_libraries" => (name.clone(), without_biha(value)),
                _ => (name.clone(), value.clone()),
            })
            .collect()
    }

    /// The file's text. The settings that change with the node's role come last and win.
    pub fn text(&self) -> String {
        let mut text = String::from(
            "# Written by bihactl. This node's own settings; those of the whole cluster are in pg_biha/biha.conf.\n",
        );
        for (name, value) in &self.settings {
            text.push_str(&setting_line(name, value));
        }
        if self.includes_cluster_file {
            text.push_str(&format!("include_if_exists '{CLUSTER_FILE}'\n"));
        }
        text.push_str(&format!("include_if_exists '{SERVER_CONF}'\n"));
        text
    }
}

/// Adds a line to the file's text, unless it is there: after the settings, and before the files of biha that override them.
pub fn insert_before_includes(text: &[u8], new_line: &str) -> Vec<u8> {
    if lines(text).any(|(_, line)| line.trim_end() == new_line.trim_end()) {
        return text.to_vec();
    }
    let is_bihas = |line: &str| {
        directive(line).is_some_and(|(name, path)| {
            name.starts_with("include") && (path == CLUSTER_FILE || path.starts_with("pg_biha/"))
        })
    };
    let length = lines(text).take_while(|(_, line)| !is_bihas(line)).map(|(line, _)| line.len()).sum();
    let (before, after) = text.split_at(length);
    let line_end = if before.is_empty() || before.ends_with(b"\n") { "" } else { "\n" };
    [before, line_end.as_bytes(), new_line.as_bytes(), after].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> BihaConf {
        let mut conf = BihaConf::default();
        conf.set_identity(NodeId(1), "a", 5432, 5433, "*");
        conf.set_libraries("auto_explain");
        conf.set("max_wal_senders", "10");
        conf
    }

    #[test]
    fn is_read_as_it_was_written() {
        let conf = example();
        assert_eq!(BihaConf::parse(&conf.text()), conf);
        assert!(conf.text().ends_with("include_if_exists 'pg_biha/server.conf'\n"));
    }

    #[test]
    fn another_node_differs_in_its_identity_only() {
        let mut conf = example();
        conf.set_identity(NodeId(2), "b", 5442, 5443, "*");
        let text = conf.text();
        for line in ["biha.id = '2'", "biha.host = 'b'", "port = '5442'", "cluster_name = 'biha_node_2'"] {
            assert!(text.contains(line), "{line}");
        }
        assert!(text.contains("biha, auto_explain") && text.contains("max_wal_senders = '10'"));
        assert_eq!(conf.names().len(), example().names().len());
    }

    #[test]
    fn the_operator_gets_what_a_node_can_run_with() {
        for (name, wanted, expected) in [
            ("shared_preload_libraries", "a,b", "biha, a, b"),
            ("port", "1", "5432"),
            ("max_wal_senders", "3", "10"),
            ("max_wal_senders", "30", "30"),
            ("listen_addresses", "a", "a"),
        ] {
            assert_eq!(example().reconcile(name, wanted), expected);
        }
    }

    #[test]
    fn an_added_line_does_not_override_the_clusters_settings() {
        let (own, included) =
            (&b"# f\xfcr mich\r\nport = 1\n"[..], b"include_if_exists 'postgresql.cluster.conf'\n");
        let once = insert_before_includes(&[own, included].concat(), "a = 1\n");
        assert_eq!(once, [own, b"a = 1\n", included].concat());
        assert_eq!(insert_before_includes(&once, "a = 1\n"), once);
        assert_eq!(insert_before_includes(b"port = 1", "a = 1\n"), b"port = 1\na = 1\n");
    }

    #[test]
    fn leaving_keeps_port_and_sizes_without_biha() {
        let kept = example().without_biha();
        assert!(kept.contains(&("port".into(), "5432".into())));
        assert!(kept.contains(&("shared_preload_libraries".into(), "auto_explain".into())));
        assert!(kept.iter().all(|(name, value)| !name.contains("biha") && !value.contains("biha")));
    }
}

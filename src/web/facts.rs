//! What changes only when the server is started or its configuration is read again.

use std::collections::BTreeMap;
use std::ffi::CString;

use biha_core::ClusterId;
use biha_io::ListenAddress;

use crate::files::state_files;
use crate::pg::wal::status;
use crate::pg::{compat, settings};
use crate::settings::guc;

/// What is known until the configuration is read again.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The cluster's number.
    pub cluster: Option<ClusterId>,
    /// `biha.cluster_name`.
    pub name: Option<String>,
    /// `biha.tags`.
    pub tags: BTreeMap<String, String>,
    /// The running server's version, as in `server_version_num`.
    pub version: u32,
    /// Settings whose value in the configuration files needs a restart.
    pub pending: Vec<Pending>,
    /// `archive_mode` is not off.
    pub archives: bool,
    /// `biha.http_admin`.
    pub allows_admin: bool,
    /// Where the server listens for clients.
    pub listen_addresses: String,
    pub port: u16,
    /// The port of `biha.http_listen`.
    pub http_port: Option<u16>,
    /// `biha.http_ssl`.
    pub uses_https: bool,
}

impl Facts {
    /// The name that the operator has chosen, or else the cluster's number.
    pub fn cluster_name(&self) -> Option<String> {
        self.name.clone().or_else(|| self.cluster.map(|cluster| cluster.to_string()))
    }
}

/// A setting that was changed in the configuration files, and needs a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    pub name: String,
    /// The value that the server uses; `None` if not everybody may see it.
    pub old: Option<String>,
    /// The value after a restart; `None` is the default, or one that not everybody may see.
    pub new: Option<String>,
}

/// Finds the facts.
#[derive(Debug)]
pub struct Finder {
    cluster: Option<ClusterId>,
    /// The settings in the configuration files when the worker was started.
    first: BTreeMap<String, CString>,
}

impl Finder {
    /// Reads what does not change. Main thread only.
    pub fn new() -> Self {
        let state = state_files::load_state(status::system_identifier());
        Finder { cluster: state.ok().map(|state| state.cluster), first: settings::in_files() }
    }

    /// Looks now. Main thread only.
    pub fn find(&self) -> Facts {
        Facts {
            cluster: self.cluster,
            name: guc::cluster_name(),
            tags: guc::tags(),
            version: compat::server_version(),
            pending: self.pending(),
            archives: settings::get(c"archive_mode").is_some_and(|mode| mode != "off"),
            allows_admin: guc::HTTP_ADMIN.get(),
            listen_addresses: settings::get(c"listen_addresses").unwrap_or_default(),
            port: settings::get(c"port").and_then(|port| port.parse().ok()).unwrap_or(0),
            http_port: guc::http_listen().and_then(|value| Some(value.parse::<ListenAddress>().ok()?.port)),
            uses_https: guc::HTTP_SSL.get(),
        }
    }

    /// The settings that `pg_settings` shows as `pending_restart`. PostgreSQL keeps that for each process, and shows it only in SQL.
    /// So this asks for each setting in the files whether a reload can give it that value.
    fn pending(&self) -> Vec<Pending> {
        let now = settings::in_files();
        let changed = now.iter().filter(|(name, value)| settings::needs_restart_for(name, Some(value)));
        let changed = changed.map(|(name, value)| (name, Some(value.to_string_lossy().into_owned())));
        // A setting that is not in the files any more gets its default, unless its value was never that of the files.
        let removed = self.first.iter().filter(|(name, first)| {
            !now.contains_key(*name)
                && !settings::needs_restart_for(name, Some(first))
                && settings::needs_restart_for(name, None)
        });
        changed
            .chain(removed.map(|(name, _)| (name, None)))
            .filter_map(|(name, new)| {
                // The command line overrides the files after a restart, too.
                let known =
                    CString::new(name.as_str()).ok().filter(|name| !settings::is_from_command_line(name))?;
                let is_public = settings::is_public(&known);
                let shown = |value: Option<String>| value.filter(|_| is_public);
                Some(Pending { name: name.clone(), old: shown(settings::get(&known)), new: shown(new) })
            })
            .collect()
    }
}

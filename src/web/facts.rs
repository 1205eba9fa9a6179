//! What changes only when the server is started or its configuration is read again.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::ptr;

use biha_core::ClusterId;
use biha_io::ListenAddress;
use pgrx::pg_sys;

use crate::files::state_files;
use crate::pg::{compat, settings, status};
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
        Finder { cluster: state.ok().map(|state| state.cluster), first: in_files() }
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
        }
    }

    /// The settings that `pg_settings` shows as `pending_restart`. PostgreSQL keeps that for each process, and shows it only in SQL.
    /// So this asks for each setting in the files whether a reload can give it that value.
    fn pending(&self) -> Vec<Pending> {
        let now = in_files();
        let changed = now.iter().filter(|(name, value)| needs_restart(name, Some(value)));
        let changed = changed.map(|(name, value)| (name, Some(value.to_string_lossy().into_owned())));
        // A setting that is not in the files any more gets its default, unless its value was never that of the files.
        let removed = self.first.iter().filter(|(name, first)| {
            !now.contains_key(*name) && !needs_restart(name, Some(first)) && needs_restart(name, None)
        });
        changed
            .chain(removed.map(|(name, _)| (name, None)))
            .filter_map(|(name, new)| {
                // The command line overrides the files after a restart, too.
                let known =
                    CString::new(name.as_str()).ok().filter(|name| !settings::is_from_command_line(name))?;
                // SAFETY: the name is NUL-terminated. For an unknown one the call returns 0.
                let flags = unsafe { pg_sys::GetConfigOptionFlags(known.as_ptr(), true) };
                let is_public = flags & pg_sys::GUC_SUPERUSER_ONLY as i32 == 0;
                let shown = |value: Option<String>| value.filter(|_| is_public);
                Some(Pending { name: name.clone(), old: shown(settings::get(&known)), new: shown(new) })
            })
            .collect()
    }
}

/// All settings in the configuration files, without those that a later line replaces.
fn in_files() -> BTreeMap<String, CString> {
    let mut found = BTreeMap::new();
    // SAFETY: the path is that of the running server. The list belongs to this function, and its texts are copied before it is freed.
    // With this level an error in the files is only written to the log where somebody debugs the server.
    unsafe {
        let (mut first, mut last) = (ptr::null_mut(), ptr::null_mut());
        for file in [pg_sys::ConfigFileName.cast_const(), c"postgresql.auto.conf".as_ptr()] {
            pg_sys::ParseConfigFile(
                file,
                false,
                ptr::null(),
                0,
                0,
                pg_sys::DEBUG5 as i32,
                &raw mut first,
                &raw mut last,
            );
        }
        let mut item: *mut pg_sys::ConfigVariable = first;
        while !item.is_null() {
            if !(*item).name.is_null() && !(*item).value.is_null() {
                let name = CStr::from_ptr((*item).name).to_string_lossy().to_ascii_lowercase();
                found.insert(name, CStr::from_ptr((*item).value).to_owned());
            }
            item = (*item).next;
        }
        pg_sys::FreeConfigVariables(first);
    }
    found
}

/// Does it need a restart to give the setting this value, or its default?
fn needs_restart(name: &str, value: Option<&CString>) -> bool {
    let Ok(name) = CString::new(name) else { return false };
    let text: *const c_char = value.map_or(ptr::null(), |value| value.as_ptr());
    let source =
        if value.is_some() { pg_sys::GucSource::PGC_S_FILE } else { pg_sys::GucSource::PGC_S_DEFAULT };
    // SAFETY: the texts are NUL-terminated, and outlive the calls. These only check the value. With this level nothing raises an ERROR.
    let is_refused = |context| unsafe {
        let action = pg_sys::GucAction::GUC_ACTION_SET;
        let level = pg_sys::DEBUG5 as i32;
        pg_sys::set_config_option(name.as_ptr(), text, context, source, action, false, level, true) == 0
    };
    is_refused(pg_sys::GucContext::PGC_SIGHUP) && !is_refused(pg_sys::GucContext::PGC_POSTMASTER)
}

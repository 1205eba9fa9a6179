//! What the files of a node say about its cluster, also while its server is down.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use biha_core::{ClusterConfig, NodeId, image};
use biha_pgdata::paths;

use crate::conf::{BIHA_CONF_FILE, BihaConf};
use crate::files;
use crate::sql::Login;

/// What a node has written down of itself and its cluster.
pub struct NodeFiles {
    pub id: NodeId,
    /// The cluster's configuration, as it was when the server last ran.
    pub config: ClusterConfig,
    /// The members' password. A base backup has none.
    password: Option<String>,
}

impl NodeFiles {
    /// Reads it from a data directory; `None` if that is no node's.
    pub fn read(pgdata: &Path) -> Option<NodeFiles> {
        let config = image::decode_config(&fs::read(pgdata.join(paths::CONF)).ok()?).ok()?;
        let conf = BihaConf::parse(&files::read_text(&pgdata.join(BIHA_CONF_FILE)).ok()??);
        let passfile = files::read_text(&paths::find_secret(pgdata, paths::PASSFILE)).ok()?;
        let password = passfile.and_then(|text| biha_io::passfile::member_password(&text));
        Some(NodeFiles { id: NodeId(conf.get("biha.id")?.parse().ok()?), config, password })
    }

    /// The members' password.
    pub fn password(&self) -> Result<String> {
        self.password
            .clone()
            .with_context(|| format!("the members' password is missing in \"{}\"", paths::PASSFILE))
    }

    /// The host by which the other members reach this node.
    pub fn host(&self) -> Option<String> {
        self.config.members.get(&self.id).map(|member| member.host.clone())
    }

    /// The login at the other members, whichever answers; `None` if there are none.
    pub fn others(&self) -> Option<Login> {
        let others = self.config.members.iter().filter(|(id, _)| **id != self.id);
        let hosts: Vec<_> = others.map(|(_, member)| (member.host.clone(), member.port)).collect();
        (!hosts.is_empty()).then(|| self.login(hosts))
    }

    /// The members' login at these servers.
    pub fn login(&self, hosts: Vec<(String, u16)>) -> Login {
        self.protect(Login { password: self.password.clone(), ..Login::of_member(hosts, String::new()) })
    }

    /// Protects a login as the members protect theirs.
    pub fn protect(&self, login: Login) -> Login {
        match self.config.settings.encryption {
            encryption if encryption.is_required() => login.requiring_encryption(),
            encryption if encryption.is_offered() => login.preferring_tls(),
            _ => login,
        }
    }
}

//! `--if-not-exists`: recognizes a data directory that already is the node which `init` or `add` would create.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use biha_core::{ClusterId, Member, Mode, NodeId, image};
use biha_io::Magic;
use biha_pgdata::paths;

use super::options::NodeOptions;
use crate::checks::{self, Findings};
use crate::conf::remove_include;
use crate::directory_state::DirectoryState;
use crate::hint::bihactl;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::node_files::NodeFiles;
use crate::outcome::{Advice, refused};
use crate::sql::{find_leader, mode_name, read_view};
use crate::{files, interrupt, ui};

/// The node in a data directory.
pub struct ExistingNode {
    dir: DataDir,
    files: NodeFiles,
    member: Member,
    cluster: ClusterId,
}

impl ExistingNode {
    /// The node with this ID and mode, at the address in `options`. `None` if the directory has no node; an error if it has another
    /// node, or one that cannot take part in its cluster.
    pub fn find(options: &NodeOptions, id: NodeId, mode: Mode) -> Result<Option<ExistingNode>> {
        let mut findings = Findings::default();
        checks::user(&mut findings, &options.pgdata);
        findings.report()?;
        let dir = DataDir::probe(&options.pgdata)?;
        if !dir.biha {
            return Ok(None);
        }
        let mut is_off = false;
        for state in DirectoryState::of(&dir.path) {
            match state {
                // An unfinished restore still has the files of the node from which the backup was taken.
                DirectoryState::UnfinishedRestore(mark) => return mark.map(|_| None),
                DirectoryState::Off { .. } => is_off = true,
                DirectoryState::StoppedByUpgrade | DirectoryState::UpgradeInProgress => {}
            }
        }
        let path = dir.path.display();
        let inspect = format!("To inspect it: {}", bihactl("doctor").on(&dir.path));
        let state = fs::read(dir.file(paths::STATE)).ok();
        let state = state.and_then(|bytes| image::decode_state(&bytes).ok());
        let server = LocalServer::probe(&dir, options.config_file.as_deref(), options.bindir.as_deref())?;
        let loads_biha = files::read(&server.config_file)?.is_some_and(|text| remove_include(&text) != text);
        let (Some(files), Some(state), true) = (NodeFiles::read(&dir.path), state, loads_biha) else {
            return Err(refused(format!(
                "\"{path}\" is a biha node whose files are incomplete or unreadable"
            ))
            .hint(inspect.to_string()));
        };
        if is_off {
            return Err(refused(format!("biha is off in \"{path}\""))
                .hint(format!("To turn it on again: {}", bihactl("on").on(&dir.path))));
        }
        let Some(member) = files.config.members.get(&files.id).cloned() else {
            return Err(removed(&dir, files.id));
        };
        let is_requested = (files.id, state.node, member.mode) == (id, id, mode)
            && member.host.eq_ignore_ascii_case(&options.host)
            && options.port.is_none_or(|port| port == member.port)
            && options.biha_port.is_none_or(|port| port == member.biha_port);
        if !is_requested {
            return Err(refused(format!("\"{path}\" is another biha node"))
                .detail(format!(
                    "It is node {} with mode {}, host \"{}\", port {} and control port {}.",
                    state.node,
                    mode_name(member.mode),
                    member.host,
                    member.port,
                    member.biha_port
                ))
                .hint("Correct the options, or specify another directory."));
        }
        Ok(Some(ExistingNode { dir, files, member, cluster: state.cluster }))
    }

    /// Reports that the node exists. Fails if it belongs to another cluster than `cluster`, or was removed while its server was down.
    pub fn confirm(&self, cluster: Option<ClusterId>) -> Result<()> {
        let (path, id) = (self.dir.path.display(), self.files.id);
        if let Some(cluster) = cluster.filter(|cluster| *cluster != self.cluster) {
            return Err(refused(format!(
                "\"{path}\" is a node of cluster {}, but the magic string is for cluster {cluster}",
                self.cluster
            ))
            .hint(
                "Use a magic string of \
                 the node's cluster, or specify another directory.",
            ));
        }
        // The node's files decide if no leader answers, so that the command also works while the cluster is down.
        let leader = self.files.others().and_then(|others| find_leader(&others).ok().flatten());
        let view = leader.and_then(|(mut client, _)| read_view(&mut client).ok());
        interrupt::check()?;
        if view.is_some_and(|(view, _)| view.member(id).is_none()) {
            return Err(removed(&self.dir, id));
        }
        ui::say(&format!("\"{path}\" is node {id} of cluster {} already", self.cluster));
        if self.dir.running.is_none() {
            ui::note("its server is not running, and is not started");
        }
        Ok(())
    }

    /// The magic string that names this node.
    pub fn magic(&self) -> Result<Magic> {
        let read = |file: PathBuf| {
            fs::read_to_string(&file).with_context(|| format!("could not read \"{}\"", file.display()))
        };
        Ok(Magic {
            cluster: self.cluster,
            host: self.member.host.clone(),
            port: self.member.port,
            ca_certificate: read(self.dir.file(paths::CA))?,
            ca_key: read(paths::find_secret(&self.dir.path, paths::CA_KEY))?,
            password: self.files.password()?,
            requires_encryption: self.files.config.settings.encryption.is_required(),
        })
    }
}

fn removed(dir: &DataDir, id: NodeId) -> anyhow::Error {
    let path = dir.path.display();
    refused(format!("node {id} in \"{path}\" was removed from its cluster")).hint(format!(
        "To return it with its data, start its server and run: {}",
        bihactl("rejoin").on(&dir.path)
    ))
}

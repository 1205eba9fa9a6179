//! The second stage of a restore: the copy loses the identity of the member from which the backup was made.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use biha_core::Member;
use biha_pgdata::Procedure;

use super::server_files::{make_config_files, make_temporary_config_files, write_settings};
use super::{Purpose, Restoration, host};
use crate::hint::{Placeholder, bihactl};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::local_server::temporary::confinement::{self};
use crate::node_files::NodeFiles;
use crate::ops::plain_server::Tls;
use crate::ops::setup::{former_doubt, removal};
use crate::outcome::{Advice, refused};
use crate::sql::NoAnswer;
use crate::steps::inherited::Inherited;
use crate::steps::restore_mark::Mark;
use crate::undo::Undo;
use crate::{files, interrupt};

/// How long a member of the lost cluster has to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Restoration<'_> {
    /// Turns the copy into a plain PostgreSQL server that can replay the archive. Notes the former cluster's settings in the mark.
    pub(super) fn remove_biha(&self, mark: &mut Mark) -> Result<(DataDir, LocalServer)> {
        let (dir, server) = self.probe()?;
        match self.purpose {
            Purpose::Cluster { .. } | Purpose::OtherSite | Purpose::Standalone => {
                make_config_files(&dir, &server, &self.user)?
            }
            // A new node gets the leader's files, and a restore in place keeps the node's files.
            Purpose::Standby | Purpose::Rehearsal | Purpose::InPlace { .. } => {
                make_temporary_config_files(&dir, &server, &self.user)?;
            }
        }
        confinement::require_own_directory(&server)?;
        // A standby that follows the cluster without biha still describes that cluster.
        let former = if dir.biha {
            Some(dir.path.clone())
        } else {
            removal::kept_files(&dir).filter(|_| dir.standby || mark.promotion.is_some())
        };
        if let Some(former) = former {
            former_doubt::warn(&former);
            let node_files = NodeFiles::read(&former);
            // A promotion has made its own inquiry.
            if self.purpose == (Purpose::Cluster { force: false }) && mark.promotion.is_none() {
                refuse_running_cluster(node_files.as_ref())?;
            }
            if let Some(node_files) = node_files.filter(|_| mark.config.is_none()) {
                mark.config = Some(node_files.config);
            }
            mark.inherited = Inherited::read(&former)?;
            // The next step deletes the files from which these values were read.
            mark.write(&dir.path)?;
        }
        if dir.biha {
            let hba_file = self.hba_file_to_edit(&dir, &server)?;
            self.keep_certificate(&dir, &server)?;
            match self.purpose {
                Purpose::OtherSite => {
                    removal::keeping_files(Procedure::Restore, &dir, &server, hba_file).map(drop)?
                }
                _ => removal::out_of_copy(Procedure::Restore, &dir, &server, hba_file)?,
            }
        }
        // A copy of a server's files has its slots, which are of no use here, and with which it may not start.
        if matches!(self.purpose, Purpose::Rehearsal | Purpose::InPlace { .. }) {
            files::empty(&dir.file("pg_replslot"), false)?;
        }
        host::adapt(&dir, &server, self.purpose)?;
        Ok((dir, server))
    }

    fn hba_file_to_edit(&self, dir: &DataDir, server: &LocalServer) -> Result<PathBuf> {
        let configured = dir.file(&server.setting("hba_file")?);
        // A file outside the copy may be that of a member on this host.
        if self.purpose.is_beside_members() && !configured.starts_with(&dir.path) {
            return Ok(dir.file("pg_hba.conf"));
        }
        Ok(configured)
    }

    /// A new member gets a new certificate. A standalone server needs the old certificate for the same rules in pg_hba.conf.
    fn keep_certificate(&self, dir: &DataDir, server: &LocalServer) -> Result<()> {
        let tls = if self.purpose.is_beside_members() || self.purpose == Purpose::OtherSite {
            Tls::decide(server)
        } else {
            Tls::Unchanged
        };
        // A restore in place installs none of these files.
        if !matches!(self.purpose, Purpose::InPlace { .. }) {
            tls.announce(server);
        }
        let mut undo = Undo::default();
        tls.issue_certificate(&dir.path, &mut undo)?;
        if tls == Tls::Kept {
            let settings = tls.settings().into_iter().map(|(name, value)| (name, value.to_owned()));
            write_settings(dir, &Vec::from_iter(settings))?;
        }
        undo.disarm();
        Ok(())
    }
}

/// A new cluster must not be created while a member of the former cluster may run. There would be two clusters with the same data, and
/// applications that write into both.
fn refuse_running_cluster(node_files: Option<&NodeFiles>) -> Result<()> {
    let Some(node_files) = node_files else {
        return Err(refused(
            "the backup's list of members cannot be read, so it is unknown whether the cluster is lost",
        )
        .hint("Make sure that none of its servers runs, and repeat this with --force."));
    };
    for (id, member) in &node_files.config.members {
        let Member { host, port, .. } = member;
        if answers(node_files, member) {
            return Err(refused(format!("the cluster is not lost: its node {id} answers at {host}:{port}"))
                .hint(format!(
                    "To replace it, stop all its servers, or repeat this with --force. For point-in-time recovery into a \
                     separate server: {}",
                    bihactl("restore")
                        .elsewhere()
                        .option("-p", Placeholder::Port)
                        .option("--from-backup", Placeholder::Command)
                )));
        }
        interrupt::check()?;
    }
    Ok(())
}

/// A backup has no password or an outdated one, so a server that refuses the login may be the member too.
fn answers(node_files: &NodeFiles, member: &Member) -> bool {
    match node_files.login(vec![(member.host.clone(), member.port)]).connect_within(QUERY_TIMEOUT) {
        Ok(_) => true,
        Err(error) => !NoAnswer::refusals(&error).is_empty(),
    }
}

//! The part that all kinds of `bihactl init` share: the new cluster gets its identity, and the plan is executed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::Result;
use biha_core::{ClusterConfig, ConfigVersion, Encryption, Level, LevelOrigin, Member, Mode, Settings};
use biha_io::Magic;

use super::options::InitOptions;
use crate::conf::{self, Source};
use crate::hint::{self, Placeholder};
use crate::local_server::LocalServer;
use crate::ops::setup::{default_encryption, shared};
use crate::plan::{NodeSpec, Step};
use crate::sql::Login;
use crate::steps::{Addition, CommandLine, Secrets, Work};
use crate::undo::Undo;
use crate::{certs, random, ui};

/// The server that becomes the first node, after all checks have passed.
pub(super) struct FirstNode {
    pub server: LocalServer,
    /// The operator's settings, with the files that they come from.
    pub settings: Vec<Source>,
    pub hba_file: PathBuf,
    pub node: NodeSpec,
    /// The content of postgresql.biha.conf.
    pub conf: conf::BihaConf,
    pub superuser: Login,
    /// Whether a copy of postgresql.auto.conf is kept if settings are removed from it.
    pub keep_copies: bool,
    pub command_line: CommandLine,
    /// Further actions, each of which runs before a certain step of the plan.
    pub additions: Vec<Addition>,
    /// The command with which the operator starts the server, if that is not the usual command.
    pub start_hint: Option<String>,
}

/// Executes the steps, and prints the magic string. A dry run only shows the steps.
pub(super) fn create(args: &InitOptions, first: FirstNode, steps: &[Step]) -> Result<()> {
    let secrets = new_secrets()?;
    let encryption = choose_encryption(args, &first);
    let magic = Magic {
        cluster: secrets.cluster,
        host: first.node.host.clone(),
        port: first.node.port,
        ca_certificate: secrets.authority.certificate.clone(),
        ca_key: secrets.authority.key.clone(),
        password: secrets.password.clone(),
        requires_encryption: encryption.is_required(),
    };
    let server = first.server;
    let log = shared::log_file(&args.node, &server.pgdata);
    let start_hint = first.start_hint.unwrap_or_else(|| server.start_command(&log).to_string());
    let work = Work {
        config: Some(first_config(args, &first.node, encryption)),
        leader: None,
        timeout: shared::timeout(&args.node),
        undo: Undo::default(),
        private: Rc::new(RefCell::new(None)),
        server: server.clone(),
        hba_file: Some(first.hba_file),
        node: first.node,
        conf: first.conf,
        secrets,
        superuser: first.superuser,
        keep_copies: first.keep_copies,
        by_run: args.node.by_run,
        additions: first.additions,
        log,
        command_line: first.command_line,
    };
    if args.node.dry_run {
        work.show(steps);
        return Ok(());
    }
    // After such an error the node is complete and is kept, so the operator still needs the magic string.
    let error_after_commit = work.run(steps)?;
    ui::say(&format!("node {} of the new cluster {} was created", args.biha_node_id, magic.cluster));
    // In a container, `bihactl run` starts the server and passes the secrets on.
    if !args.node.by_run {
        if !steps.iter().any(|step| matches!(step, Step::Start | Step::Restart)) {
            ui::say(&format!("to start it:    {start_hint}"));
        }
        server.advise();
        ui::say(&format!("to add a node:  {}", hint::add_node(Placeholder::Dir)));
        shared::give_magic(&magic.encode()?, args.magic_file.as_deref(), error_after_commit.as_ref())?;
    }
    match error_after_commit {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

fn choose_encryption(args: &InitOptions, first: &FirstNode) -> Encryption {
    if args.no_encryption {
        return Encryption::Off;
    }
    let encryption = match &args.former_settings {
        Some(former) => default_encryption::restore(&first.server, &first.settings, former.encryption),
        None => default_encryption::choose(&first.server, &first.settings, Some(&first.hba_file)),
    };
    if args.convert && encryption.is_offered() {
        default_encryption::announce_cost(&first.server, &first.settings);
    }
    encryption
}

/// The configuration of a cluster with one member.
fn first_config(args: &InitOptions, node: &NodeSpec, encryption: Encryption) -> ClusterConfig {
    let member = Member {
        priority: args.node.priority.unwrap_or(-1),
        site: args.node.site.clone().unwrap_or_default(),
        ..Member::new(node.host.clone(), node.port, node.biha_port, Mode::Regular)
    };
    let mut config = ClusterConfig {
        version: ConfigVersion { seq: 1, ..ConfigVersion::default() },
        members: BTreeMap::from([(node.id, member)]),
        settings: Settings {
            nquorum: args.nquorum,
            minnodes: args.minnodes,
            sync_standbys: args.sync_standbys.unwrap_or(0),
            level_origin: LevelOrigin::Operator,
            sync_standbys_min: args.sync_standbys_min,
            encryption,
            ..args.former_settings.clone().unwrap_or_default()
        },
        ..ClusterConfig::default()
    };
    if let Some((level, when)) = args.durability {
        config.settings.choose_durability(level, when);
        config.settings.sync_sites_behind = level == Level::Site;
    } else if !args.chooses_durability() {
        config.settings.apply_default_level();
    }
    config.derive_standbys();
    config
}

fn new_secrets() -> Result<Secrets> {
    let cluster = random::cluster_id()?;
    Ok(Secrets {
        cluster,
        authority: certs::authority(cluster)?,
        password: biha_io::passfile::random_password()?,
    })
}

//! `bihactl init --from-backup`: a lost cluster's backup is restored and recovered, and is then converted like any stopped server.

use anyhow::Result;
use biha_core::{ClusterConfig, Level, Mode, NodeId, WhenUnavailable};

use super::convert;
use super::options::{InitOptions, check_durability, node_spec};
use crate::checks::{self, Findings};
use crate::local_server::LocalServer;
use crate::node_files::NodeFiles;
use crate::ops::setup::restore::{Purpose, Restoration};
use crate::ops::setup::{former_config, shared, standby};
use crate::sql::os_user;
use crate::steps::restore_mark::Mark;
use crate::ui;

pub(super) fn run(args: &InitOptions) -> Result<()> {
    let restoration = restoration(args, args.force);
    restoration.check_directory()?;
    check_ports(args)?;
    if args.node.dry_run {
        return restoration.show();
    }
    let former = restoration.restore_and_recover()?;
    convert_recovered(args, &former).inspect_err(|_| restoration.note_copy())
}

pub(super) fn restoration(args: &InitOptions, force: bool) -> Restoration<'_> {
    let node = &args.node;
    Restoration {
        pgdata: &node.pgdata,
        config_file: node.config_file.as_deref(),
        bindir: node.bindir.as_deref(),
        user: args.username.clone().unwrap_or_else(os_user),
        timeout: shared::timeout(node),
        recovery: &args.recovery,
        fallback_restore_command: None,
        purpose: Purpose::Cluster { force },
    }
}

/// Makes the recovered server the first node of a cluster that has the settings of the `former` cluster.
pub(super) fn convert_recovered(args: &InitOptions, former: &Mark) -> Result<()> {
    let node = &args.node;
    let (dir, server) = shared::probe(node)?;
    // The conversion itself writes WAL that the archive needs.
    standby::resume_archiving(&dir, &server)?;
    let mut findings = Findings::default();
    let keeps_durability = !args.chooses_durability();
    let args = match &former.config {
        Some(config) => with_former_config(args, config, &server, &mut findings)?,
        None => args.clone(),
    };
    let args =
        &InitOptions { is_copy: true, original_addresses: former.inherited.listen_addresses.clone(), ..args };
    let external_config = server.has_external_config().then(|| server.config_file.clone());
    former.inherited.tell(args.node.successor(), &[]);
    convert::run(args, &dir, server, findings, None)?;

    if let Some(file) = external_config.filter(|_| !args.promote) {
        ui::warn(
            &format!(
                "\"{}\" is outside of the data directory, so the backup has not restored it",
                file.display()
            ),
            "Compare it with the lost cluster's: archive_mode and archive_command, biha.http_listen, memory settings, and the \
             clients' rules in pg_hba.conf, except for cluster parameters and cluster rules. Then take a new backup.",
        );
    }
    if let Some(config) = &former.config
        && let Some(new_node) = NodeFiles::read(&dir.path)
    {
        if !former.is_config_current {
            ui::note("the cluster settings are those of the time of the backup, so repeat any later change");
        }
        former_config::tell(config, &new_node.config.settings, &dir.path, keeps_durability);
        // Those nodes belong to another site.
        if !args.promote {
            former_config::tell_nodes(config, NodeId(args.biha_node_id), &dir.path);
        }
    }
    Ok(())
}

/// A restore may take hours, so the ports are checked first. Without `--port`, only the backup tells which ports are needed.
fn check_ports(args: &InitOptions) -> Result<()> {
    let Some(port) = args.node.port else { return Ok(()) };
    let mut findings = Findings::default();
    let spec = node_spec(args, port)?;
    checks::ports(&mut findings, port, spec.biha_port, false);
    checks::http_listen(&mut findings, args.node.http_listen.as_ref(), &spec);
    findings.report()
}

/// The new cluster has the configuration of the lost one, except for what the options choose.
fn with_former_config(
    args: &InitOptions,
    former: &ClusterConfig,
    server: &LocalServer,
    findings: &mut Findings,
) -> Result<InitOptions> {
    let mut args = args.clone();
    let mut settings = former_config::restored(&former.settings);
    if let Some(member) =
        former.members.get(&NodeId(args.biha_node_id)).filter(|member| member.mode == Mode::Regular)
    {
        let node = &mut args.node;
        node.site = node.site.take().or(Some(member.site.clone()).filter(|site| !site.is_empty()));
        node.priority = node.priority.or(Some(member.priority).filter(|priority| *priority >= 0));
        if node.host == member.host && node.port.or(server.setting("port")?.parse().ok()) == Some(member.port)
        {
            node.biha_port.get_or_insert(member.biha_port);
        }
    }
    args.nquorum = args.nquorum.or(settings.nquorum);
    args.minnodes = args.minnodes.or(settings.minnodes);
    let level = settings.durability.level;
    if !args.chooses_durability() && former_config::keeps_level(&former.settings) {
        let continues = level != Level::Async && settings.when_unavailable() == WhenUnavailable::Continue;
        let suffix = if continues { ",continue" } else { "" };
        ui::note(&format!(
            "the new cluster has durability {}{suffix}, as the former one had. --durability chooses another level",
            level.name()
        ));
        args.durability = Some((level, settings.when_unavailable()));
        check_durability(findings, &args);
    }
    // `first_config` derives the level's settings from the options.
    settings.choose_durability(Level::Async, WhenUnavailable::Wait);
    args.former_settings = Some(settings);
    Ok(args)
}

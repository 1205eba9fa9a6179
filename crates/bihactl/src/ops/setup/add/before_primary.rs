//! The dry run of a standby whose primary is not converted yet.
//!
//! Between the conversions of the primary and of the standbys there is no failover. So whatever could refuse a standby must be known
//! before the primary is converted, when there is neither a leader nor a magic string.

use anyhow::Result;

use super::{AddOptions, LocalNode, magic, standby_command_line};
use crate::checks::{Findings, configuration};
use crate::hint;
use crate::host::datadir::control;
use crate::ops::setup::addresses;
use crate::reachability::unreachable;
use crate::settings::first_node;
use crate::steps::{next_settings, try_start};
use crate::{report, ui};

pub fn check(args: &AddOptions, local: &LocalNode) -> Result<()> {
    let LocalNode { dir, server, node, patroni, .. } = local;
    let settings = next_settings(server)?;
    let mut findings = Findings::default();
    if !dir.standby {
        let convert = hint::first_node("init --convert --dry-run", &dir.path);
        findings.error(
            "this server is not a standby: it has no standby.signal",
            format!("To check a primary: {convert}"),
        );
    }
    let (hba_file, auto_conf) = (dir.file(settings.get("hba_file")), dir.file("postgresql.auto.conf"));
    configuration::can_be_edited(&mut findings, &[&server.config_file, &hba_file, &auto_conf]);
    check_primary_reachable(&mut findings, local)?;
    let is_delayed = server.setting("recovery_min_apply_delay")? != "0";
    report::set("delayed", is_delayed);
    if is_delayed {
        findings.warn(
            "this standby is delayed, so bihactl cannot query it after the conversion until its recovery_min_apply_delay has passed",
            "Until then the node streams and votes, but waiting for a settled cluster fails. To avoid that, remove the delay for the conversion.",
        );
    }
    findings.report()?;

    // The standby will get the settings that the conversion derives from the primary's. Its own settings are the best substitute.
    let checksums = control(&server.tools, &dir.path)?.checksums;
    let mut conf = first_node(&settings, checksums, &args.node.wanted_settings(node));
    addresses::keep(&mut conf, &args.node, server, &configuration::last_command_line(&dir.path))?;
    try_start(server, &settings, &conf)?;
    match patroni {
        Some(patroni) => patroni.check_standby_beforehand(&args.node, &mut conf)?,
        None => drop(standby_command_line(args, dir, server, &conf)?),
    }
    report::set("dry_run", true);
    ui::result("nothing on this host prevents the conversion of this standby");
    ui::note(&format!(
        "not checked without a cluster: that the other nodes reach ports {} and {} of \"{}\", and that no other node gets the ID {}",
        node.port, node.biha_port, node.host, node.id
    ));
    Ok(())
}

fn check_primary_reachable(findings: &mut Findings, local: &LocalNode) -> Result<()> {
    let mut followed = magic::followed_servers(&local.server);
    followed.retain(|(host, _)| !host.starts_with(['/', '@']));
    let failures = unreachable(&followed.iter().cloned().collect())?;
    if followed.is_empty() {
        findings.warn(
            "primary_conninfo names no host, so it is unknown whether this host reaches the primary",
            "",
        );
    } else if followed.iter().all(|address| failures.contains_key(address)) {
        for ((host, port), why) in failures {
            findings.warn(
                format!("this host does not reach \"{host}\", port {port}, which its primary_conninfo names: {why}"),
                "The conversion of this standby needs a connection to the primary.",
            );
        }
    }
    Ok(())
}

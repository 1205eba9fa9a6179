//! Finishes a conversion that was killed, or that has stopped waiting for the node or for its health checks.
//!
//! The usual advice, a restart by the operator, would give the server Patroni's command line again.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_pgdata::paths;

use super::Patroni;
use crate::conf::{BIHA_CONF_FILE, BihaConf, remove_include};
use crate::hint::bihactl;
use crate::local_server::control;
use crate::node_files::NodeFiles;
use crate::ops::setup::options::NodeOptions;
use crate::ops::setup::shared;
use crate::outcome::{Advice, failed};
use crate::sql::require_leader;
use crate::{checks, files, interrupt, report, ui};

/// Exists from before the first file of biha is written until the conversion is complete.
pub const UNFINISHED: &str = paths::CONVERSION_MARK;

/// Returns true if the directory was a node whose conversion has now been finished.
pub fn resume(path: &Path, node: &NodeOptions, accepted: &[String]) -> Result<bool> {
    if node.dry_run || !node.pgdata.join(UNFINISHED).exists() {
        return Ok(false);
    }
    let mut findings = checks::Findings::default();
    checks::user(&mut findings, &node.pgdata);
    findings.report()?;
    let (dir, server) = shared::probe(node)?;
    let has_started = dir.file(paths::SERVER_CONF).exists();
    if !has_started && files::read(&server.config_file)?.is_none_or(|text| remove_include(&text) == text) {
        // The include line is the last change, and the earlier steps can be repeated.
        return files::empty(&dir.file(paths::DIR), true).map(|()| false);
    }
    ui::say("finishing an interrupted conversion");
    report::record_change();
    if checks::awaits_restart(&dir) {
        control::stop(&server, "fast")?;
    }
    if !has_started || dir.running.is_none() {
        control::start_server(&server, &shared::log_file(node, &dir.path), shared::timeout(node), &[])?;
    }
    let own = NodeFiles::read(&dir.path).context("the files in pg_biha are incomplete")?;
    let members =
        own.login(own.config.members.values().map(|member| (member.host.clone(), member.port)).collect());
    let start = Instant::now();
    while !require_leader(&members)
        .is_ok_and(|(_, view)| view.member(own.id).is_some_and(|member| member.online && !member.joining))
    {
        if start.elapsed() >= shared::timeout(node) {
            return Err(failed("the node has not joined yet").hint(format!(
                "Repeat this command when the cause is gone. To find it: {}",
                bihactl("status").on(&dir.path)
            )));
        }
        interrupt::pause(Duration::from_millis(200))?;
    }
    let mut node = node.clone();
    let patroni = Patroni::inspect(path, &mut node, None, accepted, false)?;
    patroni.complete_standby(&members)?;
    let role = patroni.role_in(&require_leader(&members)?.1, 0)?;
    let conf = BihaConf::parse(&files::read_text(&dir.file(BIHA_CONF_FILE))?.unwrap_or_default());
    patroni.expectation(&node, &conf, role)?.without_readiness().verify()?;
    files::remove_file(&dir.file(UNFINISHED)).map(|()| true)
}

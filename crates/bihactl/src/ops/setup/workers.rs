//! Adds biha's background workers to `max_worker_processes`, so that queries and extensions keep theirs.

use anyhow::Context;
use biha_core::{OWN_WORKERS, effective_workers};

use crate::conf::BihaConf;
use crate::files;
use crate::plan::Step;
use crate::settings::{ServerSettings, WORKERS};
use crate::steps::Addition;
use crate::ui;

const SETTING: &str = "max_worker_processes";

/// For a new server. The line is the first of postgresql.conf, so that any value of the administrator or of a tuning tool overrides it.
pub fn new_default() -> Addition {
    Addition::new(Some(Step::InsertInclude), "", |work| {
        let path = work.server.config_file.clone();
        let text = biha_io::read_user_file(&path)
            .with_context(|| format!("could not read \"{}\"", path.display()))?;
        let line = format!("{SETTING} = {}\t# includes {OWN_WORKERS} for biha\n", WORKERS + OWN_WORKERS);
        files::edit(&path, &[line.as_bytes(), &text].concat(), 0o600, &mut work.undo)
    })
}

/// For a server that is converted. A standby stops its replay if its primary has a higher value, so a server with standbys keeps its value.
pub fn add_to_converted(conf: &mut BihaConf, now: &ServerSettings, has_standbys: bool) {
    let configured = now.number(SETTING);
    let needed = configured.max(WORKERS) + OWN_WORKERS;
    if has_standbys || now.overrides_biha(SETTING) {
        ui::note(&format!(
            "biha uses up to {OWN_WORKERS} of the {} background workers, so subscriptions, extensions and parallel queries may find none. \
             Unless that number already includes biha's workers, set {SETTING} = {needed} on every node and restart",
            effective_workers(configured)
        ));
        return;
    }
    conf.set(SETTING, &needed.to_string());
    ui::note(&format!(
        "{SETTING} will be {needed}, which includes {OWN_WORKERS} workers for biha. A standby that is no member needs at least that value"
    ));
}

//! Adds biha's background workers to `max_worker_processes`, so that queries and extensions keep theirs.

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
        let text = files::read(&path)?.unwrap_or_default();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conf::Source;

    /// The value in biha's file after the conversion of a server whose `file` sets this value.
    fn converted(value: &str, file: &str, has_standbys: bool) -> Option<String> {
        let source = Source { name: SETTING.into(), value: value.into(), file: file.into(), line: 1 };
        let now = ServerSettings { values: [(SETTING.into(), value.into())].into(), sources: vec![source] };
        let mut conf = BihaConf::default();
        add_to_converted(&mut conf, &now, has_standbys);
        conf.get(SETTING).map(str::to_owned)
    }

    #[test]
    fn a_conversion_adds_the_workers_unless_that_would_stop_a_standby_or_have_no_effect() {
        assert_eq!(converted("20", "postgresql.conf", false).as_deref(), Some("26"));
        assert_eq!(converted("2", "postgresql.conf", false).as_deref(), Some("14"));
        assert_eq!(converted("20", "postgresql.conf", true), None);
        assert_eq!(converted("20", "postgresql.auto.conf", false), None);
    }
}

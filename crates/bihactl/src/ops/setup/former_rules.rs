//! The client rules that a former cluster has left in the files of a server that is converted.
//!
//! biha replaces the marked block of each file with the rules in `biha_db`. If that database was dropped, the first change of any cluster
//! parameter would therefore delete the rules.

use anyhow::Result;
use biha_core::parameters::RULE_MARKERS;

use crate::plan::Step;
use crate::sql::{parameters, superuser_session};
use crate::steps::{Addition, Work};
use crate::{files, ui};

/// Makes rules that no version of the cluster parameters contains the node's own.
pub fn adoption() -> Addition {
    Addition::new(Some(Step::CreateObjects), "", |work| {
        for setting in ["hba_file", "ident_file"] {
            let file = work.server.pgdata.join(work.server.setting(setting)?);
            let text = files::read(&file)?.unwrap_or_default();
            let unmarked = without_markers(&text);
            if unmarked != text && !has_parameters(work)? {
                files::edit(&file, &unmarked, 0o600, &mut work.undo)?;
                ui::note(&format!(
                    "the former cluster's rules in \"{}\" are now this node's own, because biha_db no longer has them",
                    file.display()
                ));
            }
        }
        Ok(())
    })
}

fn has_parameters(work: &Work) -> Result<bool> {
    let mut session = superuser_session(&work.superuser_login(&work.superuser.dbname)?)?;
    if session.query_opt("SELECT FROM pg_database WHERE datname = 'biha_db'", &[])?.is_none() {
        return Ok(false);
    }
    let mut session = superuser_session(&work.superuser_login("biha_db")?)?;
    let has_table: bool =
        session.query_one("SELECT to_regclass('biha.parameter_versions') IS NOT NULL", &[])?.get(0);
    Ok(has_table && parameters::current(&mut session)?.number > 0)
}

fn without_markers(text: &[u8]) -> Vec<u8> {
    let is_marker = |line: &[u8]| RULE_MARKERS.iter().any(|marker| line.starts_with(marker.as_bytes()));
    text.split_inclusive(|byte| *byte == b'\n').filter(|line| !is_marker(line)).flatten().copied().collect()
}

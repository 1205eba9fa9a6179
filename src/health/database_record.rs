//! Keeps the findings about databases across restarts and changes of role.
//!
//! Every other check examines all its subjects in each run. The databases take turns, so a finding could otherwise be missing for hours.

use biha_health::checks::{CheckResult, CheckVerdict, Results};
use biha_health::{Code, Problem, Severity};
use biha_io::record::{Class, Record};

use crate::files::paths;
use crate::settings::guc;

const RECORD: Record<Vec<Problem>> = Record::json(paths::UNUSABLE_DATABASES, Class::Cache);
const CODE: Code = Code::DatabaseUnusable;

/// What the file contains.
pub struct DatabaseRecord(Vec<Problem>);

impl DatabaseRecord {
    pub fn read() -> DatabaseRecord {
        DatabaseRecord(RECORD.load_or_set_aside().ok().flatten().unwrap_or_default())
    }

    /// Gives new results the recorded findings, so that the next run tries those databases first.
    pub fn restore(&self, results: &mut Results) {
        // The file may be a copy from another node, or from a time in which this node was the leader.
        let as_own =
            |problem: &Problem| Problem { severity: Severity::Error, ..problem.clone() }.on(guc::node_id());
        results.outcomes.entry(CODE.check().to_owned()).or_insert_with(|| CheckResult {
            verdict: CheckVerdict::Unknown("the check has not run yet".to_owned()),
            problems: self.0.iter().map(as_own).collect(),
        });
    }

    /// A write that fails is repeated at the next call. The disk probe reports the failing disk.
    pub fn save(&mut self, results: &Results) {
        let found: Vec<Problem> = results.problems().filter(|problem| problem.is(CODE)).cloned().collect();
        if found != self.0 && RECORD.store(&found).is_ok() {
            self.0 = found;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = include_str!("../../pg_test/golden/records/unusable_databases.json");
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}

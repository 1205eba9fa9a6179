//! Withdraws values that need a restart from the whole cluster, after a server has failed with them and works without them.
//!
//! Values with which the leader runs stay, because applications may depend on them, and the failure is specific to the other node.

use pgrx::{spi, warning};

use super::restart_trial;
use super::table::{self, Version};
use crate::board::parameters as board;
use crate::files::cluster_conf::{self, Parts, needs_restart};
use crate::files::probation::{Probation, Stage};
use crate::pg::recovery;
use crate::settings::parameters::Parameters;

fn lines_at_restart(parameters: &Parameters) -> String {
    Parts::of(&cluster_conf::text(0, &parameters.all)).at_restart
}

/// Tells the other members whether this server has failed with the current version.
pub fn announce(newest: &Version) {
    let failed =
        newest.parameters.as_ref().ok().and_then(|values| restart_trial::failed(&lines_at_restart(values)));
    board::set_own_failure(
        failed.filter(|probation| matches!(probation.stage, Stage::Rejected(_))).map(|_| newest.number),
    );
}

/// This leader's probation, if its new values are to be withdrawn.
pub fn due(newest: &Version) -> Option<Probation> {
    if recovery::in_progress() || !board::has_failed(newest.number) {
        return None;
    }
    let lines = lines_at_restart(newest.parameters.as_ref().ok()?);
    Probation::read()
        .filter(|own| own.new == lines && matches!(own.stage, Stage::Pending | Stage::Rejected(_)))
}

/// Stores a version in which only the values that need a restart are reverted. This needs a transaction.
pub fn store() -> spi::Result<()> {
    let current = table::newest_for_update()?;
    let (Some(probation), Ok(mut parameters)) = (due(&current), current.parameters) else { return Ok(()) };
    for number in (0..current.number).rev() {
        if let Ok(earlier) = table::numbered(number)?.parameters
            && lines_at_restart(&earlier) == probation.previous
        {
            parameters.all.retain(|name, _| !needs_restart(name));
            parameters.all.extend(earlier.all.into_iter().filter(|(name, _)| needs_restart(name)));
            warning!(
                "the cluster parameters that need a restart are rolled back on all nodes to version {number}, because a server has failed with version {}",
                current.number
            );
            return table::insert(current.number.saturating_add(1), &parameters);
        }
    }
    warning!(
        "a server has failed with version {} of the cluster parameters, which cannot be rolled back because no stored version has the previous values",
        current.number
    );
    Ok(())
}

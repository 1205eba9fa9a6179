//! Asks the source of a repair whether it has the [common history](crate::verify::common_history), and records a dispute if it has not.
//!
//! Every failure is transient, because a rewind that has failed permanently is followed by a re-clone.

use std::fmt::Display;
use std::io;

use biha_core::{NodeErrorKind, Position, RepairFailure, Timeline};

use super::server::{Failure, Source};
use crate::files::state_files;
use crate::lifecycle::messages::log;
use crate::pg::control::{self, ControlFile};
use crate::settings::guc;
use crate::verify::common_history::{self, Objection, Repair};
use crate::verify::protocol::Request;
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::Discarded;
use crate::wal::{history, own_reader};

impl Source<'_> {
    pub fn check_history_for_rewind(
        &self,
        footprint: &Footprint,
        discarded: &Discarded,
        control: &ControlFile,
    ) -> Result<(), RepairFailure> {
        if has_unknown_changes(footprint, control) {
            return Ok(());
        }
        let mut objections = self.objections(Repair::Rewind(footprint, discarded), control)?;
        // The files are only known to be as new as the checkpoint, so they can precede a truncation of the common history.
        let reader =
            own_reader(control, control.timeline.max(discarded.fork.timeline)).map_err(not_checked)?;
        common_history::remove_explained(&mut objections, reader, discarded.common.redo, || ());
        self.dispute(objections)
    }

    /// This node's WAL ends at `end`, and the source writes on `timeline`. The check applies only if the reason for the re-clone is
    /// not this node's data.
    pub fn check_history_for_reclone(&self, end: Position, timeline: Timeline) -> Result<(), RepairFailure> {
        use NodeErrorKind::{RecloneFailed, RewindFailed, WalRemoved};
        let control = control::read().ok_or_else(|| not_checked("this node's control file is corrupt"))?;
        let error = state_files::load_state(control.system_identifier).map_err(not_checked)?.error;
        if !error.is_some_and(|error| matches!(error.kind, WalRemoved | RewindFailed | RecloneFailed))
            || has_unknown_changes(&Footprint::load().unwrap_or_default(), &control)
        {
            return Ok(());
        }
        // A re-clone is the only remedy for a missing history file. Without ancestors, no WAL counts as common.
        let own = history::read_as_postgresql(end.timeline).map_err(not_checked)?;
        let file = format!("pg_read_binary_file('{}')", history::path(timeline));
        let text: String =
            self.value(&format!("encode({file}, 'escape')")).map_err(|why| not_checked(text_of(why)))?;
        let theirs = history::parse(timeline, &text)
            .ok_or_else(|| not_checked("its timeline history is malformed"))?;
        let fork = history::fork(&own, end.lsn, &theirs).map(|fork| fork.lsn);
        self.dispute(self.objections(Repair::Reclone(fork), &control)?)
    }

    fn objections(&self, repair: Repair<'_>, control: &ControlFile) -> Result<Vec<Objection>, RepairFailure> {
        let mut objections = Vec::new();
        let stated = common_history::state(repair, control, |claims| {
            objections.extend(self.request::<Vec<Objection>>(&Request::CheckHistory(claims))?);
            // No WAL can explain an objection to a re-clone, so the remaining tables need not be read.
            match (repair, objections.is_empty()) {
                (Repair::Reclone(_), false) => Err(io::ErrorKind::Interrupted.into()),
                _ => Ok(()),
            }
        });
        match (stated, repair) {
            (Err(_), Repair::Reclone(_)) if !objections.is_empty() => Ok(objections),
            (stated, _) => stated.map(|()| objections).map_err(not_checked),
        }
    }

    /// Fails if there is an objection.
    fn dispute(&self, objections: Vec<Objection>) -> Result<(), RepairFailure> {
        let Some(Objection { detail, .. }) = objections.into_iter().next() else { return Ok(()) };
        let mut text = format!("the source lacks data that this node has: {detail}");
        if let Err(error) = self.request::<()>(&Request::Dispute { node: guc::node_id(), detail }) {
            text += &format!("; the source has not recorded that: {}", text_of(error));
        }
        Err(RepairFailure { text, transient: true })
    }
}

/// Such files can have changes that belong to neither history, so they support no claim. The omission is logged.
fn has_unknown_changes(footprint: &Footprint, control: &ControlFile) -> bool {
    let inconsistent = control.in_backup.then_some("this node has not reached a consistent state");
    let why = footprint.unknown.as_deref().or(inconsistent);
    why.inspect(|why| log(&format!("the source's data is not checked before this repair: {why}"), None))
        .is_some()
}

fn text_of(failure: Failure) -> String {
    RepairFailure::from(failure).text
}

fn not_checked(why: impl Display) -> RepairFailure {
    RepairFailure { text: format!("could not check the source's data: {why}"), transient: true }
}

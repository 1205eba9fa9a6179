//! The worker's part in the probation of parameters that need a restart (`files/probation.rs`).

use std::io;
use std::time::Duration;

use pgrx::log;

use crate::files::cluster_conf::{self, Parts};
use crate::files::probation::{Probation, Stage};
use crate::health::service_test::{self, STREAMING};
use crate::pg::processes::wait;
use crate::pg::xlog;
use crate::{board, lifecycle};

/// How long a started server may take to pass the service test. The HTTP port is tried again after five seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(8);

/// To be called before a version with this text is installed.
pub fn begin(text: &str) -> io::Result<()> {
    let new = Parts::of(text).at_restart;
    let previous = match Probation::read().filter(|probation| !probation.is_withdrawn()) {
        Some(probation) if probation.new == new => return Ok(()),
        Some(ref probation @ Probation { stage: Stage::Rejected(ref reason), .. })
            if probation.previous == new =>
        {
            return probation.clone().enter(Stage::Withdrawn(reason.clone()));
        }
        Some(probation) => probation.previous,
        None => Parts::of(&cluster_conf::read()?).at_restart,
    };
    if previous == new {
        Probation::end()
    } else {
        Probation { previous, new, excused: excused(), stage: Stage::Pending }.write()
    }
}

/// After a start, the stream depends on the other nodes far more than on the parameters.
fn excused() -> std::collections::BTreeSet<String> {
    service_test::failures().into_keys().chain([STREAMING.to_owned()]).collect()
}

/// The probation in which the values of this text have failed.
pub fn failed(text: &str) -> Option<Probation> {
    Probation::read().filter(|probation| {
        probation.objection().is_some()
            && !probation.is_withdrawn()
            && probation.new == Parts::of(text).at_restart
    })
}

/// Tests a server that has started with other values, and acts on the result.
pub fn conclude(retries: bool) -> io::Result<()> {
    let Some(probation) = Probation::read() else { return Ok(()) };
    let test = match &probation.stage {
        Stage::Started | Stage::Confirming(_) => service_test::require(&probation.excused, TEST_TIMEOUT),
        Stage::Undone(_) | Stage::Rejected(_) if retries => return try_again(probation),
        _ => return Ok(()),
    };
    match (probation.stage.clone(), test) {
        _ if lifecycle::is_stopping() || wait::stop_requested() => Ok(()),
        (Stage::Confirming(reason), Ok(())) => probation.enter(Stage::Rejected(reason)),
        (Stage::Confirming(_), Err(_)) => try_again(Probation { excused: excused(), ..probation }),
        (_, Ok(())) => Probation::end(),
        (_, Err(reason)) => {
            log!("returning to the previous cluster parameters, because {reason}");
            probation.enter(Stage::Undone(reason.to_string()))?;
            // A leader's restart would interrupt its clients, so it is left to the operator.
            match board::status().is_some_and(|status| {
                status.leader != Some(status.node) && !status.config.settings.service_mode
            }) {
                true => lifecycle::request_restart(None).map_err(io::Error::other),
                false => {
                    xlog::signal_postmaster(libc::SIGHUP);
                    Ok(())
                }
            }
        }
    }
}

/// Lets the new values wait for the next restart again.
fn try_again(probation: Probation) -> io::Result<()> {
    probation.enter(Stage::Pending).map(|()| xlog::signal_postmaster(libc::SIGHUP))
}

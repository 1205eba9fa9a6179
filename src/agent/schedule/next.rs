//! What the worker is to do next about a job.

use biha_core::{JobStep, NodeId};

/// The job moves on.
pub enum Next {
    /// Record this progress. A step with a successor is then carried out at once.
    Record { remaining: Vec<NodeId>, step: Option<JobStep>, event: Option<String> },
    /// The job is done, with this result.
    Done(String),
}

/// The job does not move on, for this reason.
pub enum Hindrance {
    /// It may pass within the grace period.
    Temporary(String),
    /// It ends the job.
    Final(String),
}

pub type Decision = Result<Next, Hindrance>;

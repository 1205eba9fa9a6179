//! What the worker is to do next about a job.

use biha_core::{JobStep, NodeId};

/// The job moves on.
pub enum Next {
    /// Record this progress. A step with a successor is then carried out at once.
    Record { remaining: Vec<NodeId>, step: Option<JobStep>, event: Option<String> },
    /// The job is done, with this result.
    Done(String),
}

/// Why the job cannot continue.
pub enum JobError {
    /// The cause may end within the grace period.
    Temporary(String),
    /// The job fails.
    Final(String),
}

pub type Decision = Result<Next, JobError>;

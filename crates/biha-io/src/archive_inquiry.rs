//! Distinguishes a file that the archive lacks from a `restore_command` that has failed.
//!
//! The command fails in both cases, and with `cp` even with the same exit status. A file therefore counts as missing only after these requests:
//!
//! 1. The request for the file fails.
//! 2. A request for an impossible name fails with the same status, so the status is that of a missing file.
//! 3. A request for a *witness*, a file that the archive is known to have, succeeds.
//! 4. The request for the file fails again with that status, so the first failure was no short outage.
//!
//! The caller runs the commands, and repeats an inquiry that has failed.

/// How one run of the command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command has supplied the file.
    File,
    /// The command has exited with this status, without supplying the file.
    Status(i32),
}

/// The result of an inquiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The last request has supplied the file.
    Found,
    /// The archive answers, and lacks the file. The command reports that with this exit status.
    Missing(i32),
    /// It is unknown whether the archive has the file.
    Failed,
}

/// The requests for one file.
#[derive(Clone, Debug)]
pub struct Inquiry {
    name: String,
    witness: String,
    step: Step,
}

/// The later steps have the exit status of the first.
#[derive(Clone, Copy, Debug)]
enum Step {
    First,
    Impossible(i32),
    Witness(i32),
    Again(i32),
}

impl Inquiry {
    /// Begins an inquiry for the file `name`.
    pub fn new(name: &str, witness: &str) -> Inquiry {
        Inquiry { name: name.to_owned(), witness: witness.to_owned(), step: Step::First }
    }

    /// The file in question.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name to request next.
    pub fn request(&self) -> String {
        match self.step {
            Step::First | Step::Again(_) => self.name.clone(),
            // A command may treat each kind of file in its own way, so only the timeline differs.
            Step::Impossible(_) => format!("00000000{}", self.name.get(8..).unwrap_or_default()),
            Step::Witness(_) => self.witness.clone(),
        }
    }

    /// Takes the reply to [`Inquiry::request`]. `None` means that another request is needed.
    pub fn advance(&mut self, reply: Reply) -> Option<Answer> {
        self.step = match (self.step, reply) {
            (Step::First | Step::Again(_), Reply::File) => return Some(Answer::Found),
            (Step::First, Reply::Status(status)) => Step::Impossible(status),
            (Step::Impossible(first), Reply::Status(status)) if status == first => Step::Witness(first),
            (Step::Witness(first), Reply::File) => Step::Again(first),
            (Step::Again(first), Reply::Status(status)) if status == first => {
                return Some(Answer::Missing(status));
            }
            _ => return Some(Answer::Failed),
        };
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "00000003.history";
    const WITNESS: &str = "00000002.history";

    /// Asks an archive that is unreachable during these requests, and then exits with `failure`.
    fn ask(has_file: bool, outage: std::ops::Range<u32>, failure: i32) -> Option<Answer> {
        let mut inquiry = Inquiry::new(NAME, WITNESS);
        (0..4).find_map(|number| {
            let request = inquiry.request();
            inquiry.advance(if outage.contains(&number) {
                Reply::Status(failure)
            } else if request == WITNESS || request == NAME && has_file {
                Reply::File
            } else {
                Reply::Status(1)
            })
        })
    }

    #[test]
    fn no_outage_makes_a_file_missing() {
        for (failure, start, length) in (0..50).map(|n| ([1, 103][n as usize % 2], n / 10, n / 2 % 5)) {
            let answer = ask(true, start..start + length, failure);
            assert!(matches!(answer, Some(Answer::Found | Answer::Failed)), "{failure} {start} {length}");
        }
        assert_eq!(ask(false, 0..0, 1), Some(Answer::Missing(1)));
        assert_eq!(ask(false, 0..4, 1), Some(Answer::Failed));
    }

    #[test]
    fn a_file_that_fails_with_another_status_is_not_missing() {
        let mut inquiry = Inquiry::new(NAME, WITNESS);
        assert_eq!(inquiry.advance(Reply::Status(27)), None);
        assert_eq!(inquiry.request(), "00000000.history");
        assert_eq!(inquiry.advance(Reply::Status(1)), Some(Answer::Failed));
    }
}

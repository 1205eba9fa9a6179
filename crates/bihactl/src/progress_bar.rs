//! The line on a terminal that shows how far a comparison is.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

use crate::sql::verification::Progress;
use crate::{render, ui};

/// With this many characters in the bar, the line fits into 80 columns.
const WIDTH: usize = 24;

#[derive(Clone, Copy)]
pub struct ProgressBar {
    started: Instant,
}

impl ProgressBar {
    /// `None` unless standard error is a terminal that can overwrite a line.
    pub fn on_terminal() -> Option<ProgressBar> {
        let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        (stderr().is_terminal() && !is_dumb).then(|| ProgressBar { started: Instant::now() })
    }

    pub fn draw(self, progress: Progress) {
        ui::overwrite_line(&line(progress, self.started.elapsed()));
    }

    pub fn erase() {
        ui::overwrite_line("");
    }
}

fn line(Progress { done, total }: Progress, elapsed: Duration) -> String {
    // Tables can grow during the comparison.
    let total = total.max(done);
    let share = done as f64 / total.max(1) as f64;
    let bar = "#".repeat((share * WIDTH as f64) as usize);
    let left = match done {
        0 => String::new(),
        _ => format!(
            ", {} left",
            render::period((elapsed.as_secs_f64() * (1.0 - share) / share).ceil() as i64)
        ),
    };
    format!(
        "[{bar:<WIDTH$}] {:3}% {} of {}{left}",
        (share * 100.0).floor(),
        render::bytes(done),
        render::bytes(total)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_stays_between_empty_and_full() {
        let line = |done, total| line(Progress { done, total }, Duration::from_secs(10));
        assert_eq!(line(0, 0), "[                        ]   0% 0 B of 0 B");
        assert_eq!(line(25, 100), "[######                  ]  25% 25 B of 100 B, 30 s left");
        assert_eq!(line(120, 100), "[########################] 100% 120 B of 120 B, 0 s left");
    }
}

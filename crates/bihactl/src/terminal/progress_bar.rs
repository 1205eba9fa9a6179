//! Shows how far a comparison is: a terminal gets a bar, and any other output gets a line from time to time.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

use biha_io::ScanProgress;

use crate::sql::verification::Progress;
use crate::terminal::render;
use crate::ui;

/// With this many characters in the bar, the line fits into 80 columns.
const WIDTH: usize = 24;

pub struct ProgressBar {
    started: Instant,
    /// `None` on a terminal.
    lines: Option<ScanProgress>,
}

impl ProgressBar {
    pub fn start() -> ProgressBar {
        let lines = (!can_overwrite_line()).then(|| ScanProgress::new("comparing the data", "MB"));
        ProgressBar { started: Instant::now(), lines }
    }

    pub fn draw(&mut self, progress: Progress) {
        let Some(lines) = &mut self.lines else {
            return ui::overwrite_line(&line(progress, self.started.elapsed()));
        };
        lines.set_total(progress.total.unsigned_abs() >> 20);
        if let Some(line) = lines.advance_to(progress.done.unsigned_abs() >> 20) {
            ui::say(&line);
        }
    }

    pub fn erase() {
        if can_overwrite_line() {
            ui::overwrite_line("");
        }
    }
}

fn can_overwrite_line() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    stderr().is_terminal() && !is_dumb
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

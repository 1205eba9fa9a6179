//! Series of measurements, their targets, and the table of results.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cluster::Cluster;

/// Median, smallest and greatest value of a series.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The middle one, or the mean of the two in the middle.
    pub median: f64,
    /// The smallest.
    pub min: f64,
    /// The greatest.
    pub max: f64,
    /// How many.
    pub count: usize,
}

/// The target of a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Target {
    /// This or less.
    AtMost(f64),
    /// This or more.
    AtLeast(f64),
    /// None: other figures are compared with this one.
    Reference,
}

/// A figure with its series.
#[derive(Clone, Debug)]
pub struct Figure {
    /// What was measured.
    pub name: String,
    /// Unit of the series and the target.
    pub unit: &'static str,
    /// Its target.
    pub target: Target,
    /// The measured values.
    pub series: Vec<f64>,
}

impl Target {
    fn met(self, value: f64) -> bool {
        match self {
            Target::AtMost(limit) => value <= limit,
            Target::AtLeast(limit) => value >= limit,
            Target::Reference => true,
        }
    }
}

/// Measures a figure of a cluster `times` times, in ms, and shows each value at once.
pub fn repeat(
    name: &str,
    times: usize,
    cluster: &Cluster,
    mut measure: impl FnMut() -> Result<f64>,
) -> Result<Vec<f64>> {
    let once = |time| {
        let value = measure().with_context(|| format!("{name}\n{}", cluster.dump()))?;
        eprintln!("{name} {time}: {value:.0} ms");
        Ok(value)
    };
    (1..=times).map(once).collect()
}

/// The spread of some values. `None` if there are none.
pub fn spread(figures: &[f64]) -> Option<Spread> {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (min, max) = (*sorted.first()?, *sorted.last()?);
    let middle = sorted.len() / 2;
    let median =
        if sorted.len() % 2 == 1 { sorted[middle] } else { (sorted[middle - 1] + sorted[middle]) / 2.0 };
    Some(Spread { median, min, max, count: sorted.len() })
}

/// The median of a series, which must not be empty.
pub fn median(series: &[f64]) -> Result<f64> {
    Ok(spread(series).context("nothing was measured")?.median)
}

/// The table that is printed in the end.
pub fn table(figures: &[Figure]) -> String {
    let width = figures.iter().map(|figure| figure.name.chars().count()).max().unwrap_or(0);
    let mut text = format!(
        "{:<width$} {:>10} {:>19} {:>10} {:>4}  {}\n",
        "figure", "median", "(min–max)", "target", "n", "unit"
    );
    for figure in figures {
        let Some(Spread { median, min, max, count }) = spread(&figure.series) else { continue };
        let target = match figure.target {
            Target::AtMost(limit) => format!("≤ {}", short(limit)),
            Target::AtLeast(limit) => format!("≥ {}", short(limit)),
            Target::Reference => String::new(),
        };
        let separator = if min < 0.0 { " to " } else { "–" };
        let range = format!("({}{separator}{})", short(min), short(max));
        let missed = if figure.target.met(median) { "" } else { "  MISSED" };
        // Writing to a string can't fail.
        writeln!(
            text,
            "{:<width$} {:>10} {range:>19} {target:>10} {count:>4}  {}{missed}",
            figure.name,
            short(median),
            figure.unit
        )
        .ok();
    }
    text
}

/// A number with three significant digits.
fn short(value: f64) -> String {
    let decimals = if value.abs() >= 100.0 {
        0
    } else if value.abs() >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.decimals$}")
}

/// A time in milliseconds.
pub fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[3.0, 1.0, 2.0]), Some(Spread { median: 2.0, min: 1.0, max: 3.0, count: 3 }));
        assert_eq!(spread(&[4.0, 1.0]).map(|s| s.median), Some(2.5));
    }

    #[test]
    fn a_missed_target_is_told() {
        let figure =
            |target| Figure { name: "f".to_owned(), unit: "ms", target, series: vec![150.4, 160.0, 140.0] };
        let text = table(&[figure(Target::AtMost(150.0)), figure(Target::AtLeast(150.0))]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("150 ") && lines[1].ends_with("MISSED"), "{text}");
        assert!(lines[2].contains("(140–160)") && lines[2].ends_with("ms"), "{text}");
    }
}

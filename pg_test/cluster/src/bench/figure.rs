//! Series of measurements, their targets, and the table of results.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Deserializer, Serialize};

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
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Target {
    /// This or less.
    AtMost(f64),
    /// This or more.
    AtLeast(f64),
    /// None: other figures are compared with this one.
    Reference,
}

/// The name of a unit.
type Unit = &'static str;

/// The few units of one run are never freed.
fn read_unit<'de, D: Deserializer<'de>>(source: D) -> Result<Unit, D::Error> {
    Ok(String::deserialize(source)?.leak())
}

/// A figure with its series.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Figure {
    /// What was measured.
    pub name: String,
    /// Unit of the series and the target.
    #[serde(deserialize_with = "read_unit")]
    pub unit: Unit,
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

/// Appends further measurements to the figures of the same names. A target that depends on measurements becomes their weighted mean.
pub fn merge(figures: &mut Vec<Figure>, further: Vec<Figure>) {
    for new in further {
        let Some(known) = figures.iter_mut().find(|known| known.name == new.name) else {
            figures.push(new);
            continue;
        };
        known.series.extend(&new.series);
        if let (Target::AtMost(limit), Target::AtMost(other))
        | (Target::AtLeast(limit), Target::AtLeast(other)) = (&mut known.target, new.target)
        {
            *limit += (other - *limit) * new.series.len() as f64 / known.series.len() as f64;
        }
    }
}

/// The table that is printed in the end. `previous` are the figures of an earlier release.
pub fn table(figures: &[Figure], previous: &[Figure]) -> String {
    let width = figures.iter().map(|figure| figure.name.chars().count()).max().unwrap_or(0);
    let line = |[name, current, previous, target, count, unit]: [&str; 6]| {
        format!("{name:<width$} {current:>26} {previous:>26} {target:>10} {count:>4}  {unit}\n")
    };
    let cell = |Spread { median, min, max, .. }| {
        format!("{} ({}{}{})", short(median), short(min), if min < 0.0 { " to " } else { "–" }, short(max))
    };
    let mut text = line(["figure", "median (min–max)", "previous release", "target", "n", "unit"]);
    for figure in figures {
        let Some(current) = spread(&figure.series) else { continue };
        let earlier =
            previous.iter().find(|other| other.name == figure.name).and_then(|other| spread(&other.series));
        let target = match figure.target {
            Target::AtMost(limit) => format!("≤ {}", short(limit)),
            Target::AtLeast(limit) => format!("≥ {}", short(limit)),
            Target::Reference => String::new(),
        };
        let unit =
            format!("{}{}", figure.unit, if figure.target.met(current.median) { "" } else { "  MISSED" });
        text += &line([
            &figure.name,
            &cell(current),
            &earlier.map(cell).unwrap_or_default(),
            &target,
            &current.count.to_string(),
            &unit,
        ]);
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
    fn the_turns_of_a_release_form_one_series_beside_the_other_release() {
        let turn = |limit, series: &[f64]| {
            vec![Figure {
                name: "f".to_owned(),
                unit: "ms",
                target: Target::AtMost(limit),
                series: series.to_vec(),
            }]
        };
        let mut figures = turn(100.0, &[100.0, 120.0]);
        merge(&mut figures, turn(160.0, &[110.0]));
        let text = table(&figures, &turn(0.0, &[200.0]));
        let words: Vec<&str> = text.lines().skip(1).flat_map(str::split_whitespace).collect();
        assert_eq!(words.join(" "), "f 110 (100–120) 200 (200–200) ≤ 120 3 ms");
    }

    #[test]
    fn a_missed_target_is_told() {
        let figure =
            |target| Figure { name: "f".to_owned(), unit: "ms", target, series: vec![150.4, 160.0, 140.0] };
        let text = table(&[figure(Target::AtMost(150.0)), figure(Target::AtLeast(150.0))], &[]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("150 ") && lines[1].ends_with("MISSED"), "{text}");
        assert!(lines[2].contains("(140–160)") && lines[2].ends_with("ms"), "{text}");
    }
}

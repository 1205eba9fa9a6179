//! Reads the values of settings as an operator writes them. Each error is a sentence for the detail of a message.

use std::fmt;
use std::ops::RangeInclusive;

use crate::{Diagnostic, WhenUnavailable, failure, is_valid_site, not_a_site};

/// Splits `VALUE[,wait|continue]`.
pub(super) fn with_when(text: &str) -> Result<(&str, WhenUnavailable), Diagnostic> {
    let (value, when) = text.split_once(',').unwrap_or((text, WhenUnavailable::Wait.name()));
    Ok((value.trim(), when.trim().parse()?))
}

/// The name of a site, or an empty text.
pub fn site(text: &str) -> Result<String, Diagnostic> {
    if is_valid_site(text) { Ok(text.to_owned()) } else { Err(Diagnostic::of(not_a_site())) }
}

fn within<T>(number: Option<i64>, range: &RangeInclusive<T>) -> Option<T>
where
    T: TryFrom<i64> + PartialOrd,
{
    T::try_from(number?).ok().filter(|number| range.contains(number))
}

pub(super) fn integer<T>(text: &str, range: RangeInclusive<T>) -> Result<T, Diagnostic>
where
    T: TryFrom<i64> + PartialOrd + fmt::Display,
{
    within(text.parse().ok(), &range)
        .ok_or_else(|| failure!("The value must be an integer from {} to {}.", range.start(), range.end()))
}

/// Accepts the units with which SHOW prints a time.
pub fn milliseconds<T>(text: &str, range: RangeInclusive<T>) -> Result<T, Diagnostic>
where
    T: TryFrom<i64> + PartialOrd + fmt::Display,
{
    const UNITS: [(&str, i64); 6] =
        [("", 1), ("ms", 1), ("s", 1000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let number = UNITS.into_iter().find_map(|(unit, factor)| {
        text.strip_suffix(unit)?.trim_end().parse::<i64>().ok()?.checked_mul(factor)
    });
    within(number, &range)
        .ok_or_else(|| failure!("The value must be from {} to {} ms.", range.start(), range.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_have_a_unit() {
        assert_eq!(
            ["200", "2s", "1 min"].map(|text| milliseconds(text, 10..=60_000)),
            [Ok(200), Ok(2000), Ok(60_000)]
        );
    }
}

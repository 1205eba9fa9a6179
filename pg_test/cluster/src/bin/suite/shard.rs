//! `SHARD=i/n`: the division of a run among several machines.

use std::str::FromStr;

use anyhow::{Context, Error, Result};
use twox_hash::XxHash3_64;

/// One of `count` parts of the tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    /// From 1.
    number: u64,
    count: u64,
}

impl Shard {
    /// Only the name decides, so that machines which skip different tests still agree on the division.
    pub fn contains(self, key: &str) -> bool {
        XxHash3_64::oneshot(key.as_bytes()) % self.count == self.number - 1
    }
}

impl FromStr for Shard {
    type Err = Error;

    fn from_str(text: &str) -> Result<Shard> {
        let parse = || {
            let (number, count) = text.split_once('/')?;
            let shard = Shard { number: number.parse().ok()?, count: count.parse().ok()? };
            (1..=shard.count).contains(&shard.number).then_some(shard)
        };
        parse()
            .with_context(|| format!("SHARD must be i/n with i from 1 to n, such as 2/4, and not \"{text}\""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_test_is_in_exactly_one_shard() {
        let shards = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Shard>().unwrap());
        let keys: Vec<String> = (0..300).map(|number| format!("scenarios test_{number}")).collect();
        for key in &keys {
            assert_eq!(shards.iter().filter(|shard| shard.contains(key)).count(), 1);
        }
        for shard in shards {
            assert!(keys.iter().filter(|key| shard.contains(key)).count() > 70);
        }
    }

    #[test]
    fn a_shard_outside_the_division_is_refused() {
        for text in ["0/3", "4/3", "1/0", "1", "a/b", "-1/3", "1/2/3"] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }
}

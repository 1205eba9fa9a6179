//! The values of `--mode`. Their doc comments are help texts.

use biha_core::Mode;
use clap::ValueEnum;
use clap::builder::{EnumValueParser, TypedValueParser};

/// [`Mode`] as the command line spells it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Value {
    /// A data node: leader or follower.
    Regular,
    /// A small separate server that votes, but holds no data.
    Referee,
    /// A referee that also receives WAL without replaying it. It counts as a synchronous standby, and supplies the last
    /// commits to a follower that takes over.
    RefereeWithWal,
}

/// Parses a mode, and lists the possible values for the help.
pub fn parser() -> impl TypedValueParser<Value = Mode> {
    EnumValueParser::new().map(|value| match value {
        Value::Regular => Mode::Regular,
        Value::Referee => Mode::Referee,
        Value::RefereeWithWal => Mode::RefereeWithWal,
    })
}

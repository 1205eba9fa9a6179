//! The command of biha. All of it is in the library; see `bihactl --help`.

use std::process::ExitCode;

use bihactl::{cli, interrupt, outcome};

fn main() -> ExitCode {
    let cli = cli::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    outcome::report(interrupt::install().and_then(|()| cli::run(&cli)))
}

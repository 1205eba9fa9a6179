//! Writes the manual pages and shell completions of bihactl, made from the definition of its options, into the
//! directory that is given as argument, laid out as below /usr/share. `make build` runs it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use bihactl::cli;
use clap_complete::{Shell, generate_to};

fn main() -> Result<()> {
    let share = std::env::args_os().nth(1).context("which directory?")?;
    let made = |below: &str| -> Result<_> {
        let directory = Path::new(&share).join(below);
        fs::create_dir_all(&directory)?;
        Ok(directory)
    };
    let mut command = cli::definition();
    clap_mangen::generate_to(command.clone(), made("man/man1")?)?;
    generate_to(Shell::Zsh, &mut command, "bihactl", made("zsh/site-functions")?)?;
    generate_to(Shell::Fish, &mut command, "bihactl", made("fish/vendor_completions.d")?)?;
    let bash = made("bash-completion/completions")?;
    fs::rename(generate_to(Shell::Bash, &mut command, "bihactl", &bash)?, bash.join("bihactl"))?;
    Ok(())
}

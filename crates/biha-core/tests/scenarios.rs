//! One scenario, one file: script and expected output together, in tests/scripts.
//! `UPDATE=1 cargo test -p biha-core-tests --test scenarios` writes what now happens into the files; review the diff.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

mod script;
mod sim;

use libtest_mimic::{Arguments, Conclusion, Trial};

/// Each script is a test with its name, so that each can be run and fails by itself.
fn main() -> std::process::ExitCode {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let mut names: Vec<String> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned())
        .collect();
    names.sort();
    assert!(!names.is_empty(), "there is no script");
    let test = |name: String| {
        Trial::test(name.clone(), move || {
            script::run(&name);
            Ok(())
        })
    };
    let done: Conclusion = libtest_mimic::run(&Arguments::from_args(), names.into_iter().map(test).collect());
    done.exit_code()
}

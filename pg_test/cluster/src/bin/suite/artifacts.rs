//! The test programs that cargo has built, and the tests in them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::run::{both_streams, output};
use serde_json::Value;

/// A program with libtest's command line.
#[derive(Clone, Debug)]
pub struct TestProgram {
    /// The name of its library, program or integration test.
    pub name: String,
    /// Its executable file.
    pub path: PathBuf,
    /// The directory of its crate.
    directory: PathBuf,
}

impl TestProgram {
    /// Reads the messages that cargo prints with `--message-format=json`.
    pub fn read_all(messages: &Path) -> Result<Vec<TestProgram>> {
        let text =
            fs::read_to_string(messages).with_context(|| format!("could not read {}", messages.display()))?;
        let program = |message: Value| {
            (message["profile"]["test"] == true).then_some(())?;
            Some(TestProgram {
                name: message["target"]["name"].as_str()?.into(),
                path: message["executable"].as_str()?.into(),
                directory: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
            })
        };
        let messages = text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let mut programs: Vec<_> = messages.into_iter().filter_map(program).collect();
        programs.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(programs)
    }

    /// Runs the program as cargo would, through `wrapper` if there is one.
    pub fn command(&self, wrapper: Option<PathBuf>) -> Command {
        let mut command = Command::new(wrapper.as_ref().unwrap_or(&self.path));
        command.args(wrapper.map(|_| &self.path));
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        command
    }

    /// The tests that libtest would run with these arguments.
    pub fn list(&self, arguments: &[String]) -> Result<Vec<String>> {
        let list = |options: &[&str]| -> Result<Vec<String>> {
            let listed = output(self.command(None).arg("--list").args(arguments).args(options))?;
            ensure!(
                listed.status.success(),
                "could not list the tests of {}: {}",
                self.name,
                both_streams(&listed)
            );
            let text = String::from_utf8(listed.stdout)?;
            Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(Into::into).collect())
        };
        let mut tests = list(&[])?;
        if !arguments.iter().any(|argument| argument.ends_with("-ignored")) {
            let ignored = list(&["--ignored"])?;
            tests.retain(|test| !ignored.contains(test));
        }
        Ok(tests)
    }
}

//! Asks `postgres -C` for the values of settings, and remembers the answers.
//!
//! Each answer costs the start of a process, and a conversion asks about 100 times while applications wait. A value depends only on the
//! last line that sets it. Whether PostgreSQL accepts the configuration depends on all files, so it is asked again after any change.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

use super::LocalServer;
use crate::conf::{self, Source};
use crate::host::tools::{Show, run};

/// The answers for each combination of programs, data directory and configuration file.
static ANSWERS: Mutex<BTreeMap<[PathBuf; 3], Answers>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Answers {
    /// The files that PostgreSQL has last accepted, and their lines.
    accepted_texts: Vec<Vec<u8>>,
    accepted_lines: Vec<Source>,
    /// The values by the setting's name and by the text of its last line.
    values: BTreeMap<(String, Option<String>), String>,
}

impl Answers {
    fn get(
        &mut self,
        server: &LocalServer,
        name: &str,
        ask: impl FnOnce() -> Result<String>,
    ) -> Result<String> {
        let read_texts = || conf::source_texts(&server.config_file, &server.pgdata);
        let key = |lines: &[Source]| {
            let last = lines.iter().rfind(|line| line.name.eq_ignore_ascii_case(name));
            (name.to_owned(), last.map(|line| line.value.clone()))
        };
        let texts = read_texts();
        if texts == self.accepted_texts
            && let Some(value) = self.values.get(&key(&self.accepted_lines))
        {
            return Ok(value.clone());
        }
        let (lines, value) = (server.sources(), ask()?);
        // Another process may have edited a file meanwhile.
        if read_texts() == texts {
            self.values.insert(key(&lines), value.clone());
            (self.accepted_texts, self.accepted_lines) = (texts, lines);
        }
        Ok(value)
    }
}

impl LocalServer {
    /// A setting as the server would read it from its files at its next start.
    pub fn setting(&self, name: &str) -> Result<String> {
        let ask = || {
            let mut command = self.tools.command("postgres");
            command.arg("-D").arg(&self.pgdata).args(self.options()).args(["-C", name]);
            let text = run(&mut command, Show::Failure);
            Ok(text.with_context(|| format!("could not read setting \"{name}\""))?.trim_end().to_owned())
        };
        let server = [&self.tools.bindir, &self.pgdata, &self.config_file].map(PathBuf::clone);
        let mut answers = ANSWERS.lock().unwrap_or_else(PoisonError::into_inner);
        answers.entry(server).or_default().get(self, name, ask)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use anyhow::bail;

    use super::*;
    use crate::host::tools::Tools;

    #[test]
    fn an_answer_is_reused_while_its_line_is_unchanged_and_the_files_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let server = LocalServer {
            tools: Tools { bindir: PathBuf::new(), version: 15 },
            pgdata: dir.path().to_owned(),
            config_file: dir.path().join("postgresql.conf"),
        };
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let mut answers = Answers::default();
        // Without an answer, PostgreSQL rejects the files.
        let mut get = |name: &str, answer: Option<&str>| {
            let ask = || match answer {
                Some(value) => Ok(value.to_owned()),
                None => bail!("syntax error"),
            };
            answers.get(&server, name, ask).ok()
        };
        write("postgresql.conf", "port = 1\ninclude 'more.conf'\n");
        write("more.conf", "work_mem = 64\n");
        assert_eq!(get("port", Some("1")).as_deref(), Some("1"));
        assert_eq!(get("work_mem", Some("64")).as_deref(), Some("64"));
        assert_eq!(get("port", None).as_deref(), Some("1"));

        write("more.conf", "work_mem = 64\n'\n");
        assert_eq!(get("port", None), None);

        write("more.conf", "work_mem = 64\n");
        write("postgresql.auto.conf", "WORK_MEM = 128\n");
        assert_eq!(get("fsync", Some("on")).as_deref(), Some("on"));
        assert_eq!(get("port", None).as_deref(), Some("1"));
        assert_eq!(get("work_mem", Some("128")).as_deref(), Some("128"));
    }
}

//! An `hba_file` of the operator's that has no rules for the members.
//!
//! Such a file is usually mounted read-only, and PostgreSQL 15 cannot include it in another one. So the server reads a copy, which
//! begins with the members' rules and the cluster's rules.

use std::fs::{self, File, TryLockError};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use biha_pgdata::paths;

use crate::conf::{admits_members, hba_block};
use crate::{files, ui};

const COPY: &str = paths::RUN_HBA;
/// The extension holds a lock on this file while it changes the cluster's rules in the copy.
const LOCK: &str = paths::RULES_LOCK;
/// The operator's lines follow this one.
const MARK: &[u8] = b"# Copied by \"bihactl run\" from hba_file; changes below this line are lost.\n";
/// A file that was modified more recently may still be incomplete.
const SETTLING_TIME: Duration = Duration::from_millis(200);

/// The copy, and its origin.
pub struct RuleCopy {
    pgdata: PathBuf,
    source: PathBuf,
    /// The content of the source when it was last copied.
    copied: Vec<u8>,
}

impl RuleCopy {
    /// Writes the copy. `None` if the server can read `source` itself. No server may be running.
    pub fn prepare(pgdata: &Path, source: &Path) -> Result<Option<RuleCopy>> {
        let copy = RuleCopy { pgdata: pgdata.to_owned(), source: source.to_owned(), copied: read(source)? };
        // The extension restores the members' rules in the data directory's own file.
        if source == pgdata.join("pg_hba.conf") || admits_members(&copy.copied) {
            return if source == copy.path() {
                Ok(None)
            } else {
                files::remove_file(&copy.path()).map(|()| None)
            };
        }
        copy.write(&copy.copied)?;
        Ok(Some(copy))
    }

    /// The file that the server is to read.
    pub fn path(&self) -> PathBuf {
        self.pgdata.join(COPY)
    }

    /// Copies the source again if it has changed, and returns whether it has done so.
    pub fn refresh(&mut self) -> Result<bool> {
        let text = read(&self.source)?;
        let age = fs::metadata(&self.source)?.modified()?.elapsed();
        if text == self.copied || age.is_ok_and(|age| age < SETTLING_TIME) {
            return Ok(false);
        }
        let lock = File::options().create(true).append(true).open(self.pgdata.join(LOCK))?;
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(false);
        }
        self.write(&text)?;
        self.copied = text;
        ui::say(&format!("\"{}\" has changed: reloading the configuration", self.source.display()));
        Ok(true)
    }

    fn write(&self, rules: &[u8]) -> Result<()> {
        let present = files::read(&self.path())?.unwrap_or_default();
        let mut text = match present.windows(MARK.len()).position(|part| part == MARK) {
            Some(end) => present[..end].to_vec(),
            None => hba_block().into_bytes(),
        };
        text.extend(MARK);
        let directory = self.source.parent().unwrap_or(Path::new("/"));
        for line in rules.split_inclusive(|byte| *byte == b'\n') {
            text.extend(with_absolute_paths(line, directory));
        }
        files::replace(&self.path(), &text, 0o600)
    }
}

fn read(source: &Path) -> Result<Vec<u8>> {
    biha_io::read_user_file(source)
        .with_context(|| format!("could not read hba_file \"{}\"", source.display()))
}

/// A line in which `@file` and include directives no longer depend on the directory of their file. Quotes may stand anywhere in a
/// token, and two of them within quotes mean one (`next_token` in hba.c).
fn with_absolute_paths(line: &[u8], directory: &Path) -> Vec<u8> {
    let is_separator = |byte: &u8| b" \t\r\n,".contains(byte);
    let first = line.split(is_separator).find(|word| !word.is_empty()).unwrap_or_default();
    let is_include = [&b"include"[..], b"include_if_exists", b"include_dir"].contains(&first);
    let mut prefix = vec![b'"'];
    for byte in directory.as_os_str().as_bytes().iter().chain(b"/") {
        prefix.extend(std::iter::repeat_n(*byte, if *byte == b'"' { 2 } else { 1 }));
    }
    let (mut text, mut is_quoted, mut tokens, mut is_in_token) = (Vec::new(), false, 0, false);
    let mut copied = 0;
    for (at, byte) in line.iter().enumerate() {
        if !is_quoted && *byte == b'#' {
            break;
        }
        let was_in_token = std::mem::replace(&mut is_in_token, is_quoted || !is_separator(byte));
        is_quoted ^= *byte == b'"';
        if was_in_token || !is_in_token {
            continue;
        }
        tokens += 1;
        let start = match byte {
            b'@' => at + 1,
            _ if is_include && tokens == 2 => at,
            _ => continue,
        };
        let unquoted = line[start..].strip_prefix(b"\"");
        if unquoted.unwrap_or(&line[start..]).first().is_none_or(|byte| *byte == b'/' || is_separator(byte)) {
            continue;
        }
        text.extend([&line[copied..start], &prefix, if unquoted.is_some() { b"" } else { b"\"" }].concat());
        copied = start + usize::from(unquoted.is_some());
    }
    [&text, &line[copied..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_lead_to_the_same_files() {
        for (line, expected) in [
            (
                "host @dbs,@/abs @\"my users\" all md5\r\n",
                "host @\"/a b/\"dbs,@/abs @\"/a b/my users\" all md5\r\n",
            ),
            ("  include_dir rules # @x\n", "  include_dir \"/a b/\"rules # @x\n"),
            ("include \"x y\"", "include \"/a b/x y\""),
        ] {
            assert_eq!(with_absolute_paths(line.as_bytes(), "/a b".as_ref()), expected.as_bytes(), "{line}");
        }
        for line in [&b"host \"@a, @b\" u@c @ ldap ldapsuffix=@d\n"[..], b"include /x\n", b"# f\xfcr @a\n"] {
            assert_eq!(with_absolute_paths(line, "/a".as_ref()), line);
        }
    }

    #[test]
    fn a_new_copy_keeps_the_clusters_rules() {
        let dir = tempfile::tempdir().expect("directory");
        fs::create_dir(dir.path().join("pg_biha")).expect("made");
        let source = dir.path().join("mine.conf");
        let prepare = |text: &str| {
            fs::write(&source, text).expect("written");
            RuleCopy::prepare(dir.path(), &source).expect("prepared")
        };
        let copy = prepare("# biha_replication_user\nlocal all all peer\n").expect("a copy").path();
        let read = || fs::read_to_string(&copy).expect("read");
        fs::write(&copy, read().replace("# END biha\n", "# END biha\nhost of the cluster\n"))
            .expect("written");
        prepare("local all all trust").expect("a copy");
        assert!(read().starts_with(&(hba_block() + "host of the cluster\n")), "{}", read());
        assert!(read().ends_with("lost.\nlocal all all trust") && !read().contains("peer"), "{}", read());
        for incomplete in
            ["all biha_replication_user all cert", "all,replication biha_replication_user all reject"]
        {
            assert!(prepare(&format!("hostssl {incomplete}\n")).is_some(), "{incomplete}");
        }
        assert!(
            prepare("hostssl all,replication biha_replication_user all cert\n").is_none() && !copy.exists()
        );
    }
}

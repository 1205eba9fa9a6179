//! The cluster's block in pg_hba.conf and in pg_ident.conf. The other lines of these files stay as they are, to the byte.
//!
//! The first matching line of pg_hba.conf decides. The block therefore follows the members' own rules directly: it cannot lock a member
//! out, and it has precedence over the node's lines below it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use biha_core::parameters::{RULE_MARKERS, rule_block};
use biha_core::{Diagnostic, failure};

use crate::files;
use crate::pg::processes::postmaster;
use crate::settings::client_rules::{MEMBER_ROLE, RuleFile};
use crate::settings::parameters::Parameters;

const BEGIN: &str = RULE_MARKERS[0];
const END: &str = RULE_MARKERS[1];
/// The last line of the members' rules, from `bihactl`.
const MEMBERS_END: &str = "# END biha";

/// New content for a file.
pub struct Update {
    pub file: RuleFile,
    path: PathBuf,
    text: Vec<u8>,
}

/// A temporary file with the new content. It is removed when this value is dropped.
pub struct Candidate(PathBuf);

impl Candidate {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        // Nothing reads a file that is left.
        let _ = files::remove_file(&self.0);
    }
}

impl Update {
    /// Writes the content beside the file, because its lines may name other files by relative paths.
    pub fn candidate(&self) -> Result<Candidate, Diagnostic> {
        let candidate =
            Candidate(files::with_suffix(&self.path, &format!(".biha-trial-{}", postmaster::my_pid())));
        files::rewritable(&self.path)
            .and_then(|_| biha_io::durable_write(candidate.path(), &self.text))
            .map_err(|error| self.could_not(&error))?;
        Ok(candidate)
    }

    pub fn install(&self) -> Result<(), Diagnostic> {
        files::rewrite(&self.path, &self.text).map_err(|error| self.could_not(&error))
    }

    fn could_not(&self, error: &io::Error) -> Diagnostic {
        failure!("file \"{}\" cannot be changed: {error}", self.path.display())
    }
}

/// Where this server has the file.
pub fn path_of(file: RuleFile) -> PathBuf {
    match file {
        RuleFile::Hba => postmaster::hba_file(),
        RuleFile::Ident => postmaster::ident_file(),
    }
}

/// The rules in the present blocks, without parameters.
pub fn present() -> Parameters {
    let [pg_hba, pg_ident] = RuleFile::BOTH.map(|file| {
        let text = fs::read(path_of(file)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let block = text.lines().skip_while(|line| !line.starts_with(BEGIN)).skip(1);
        block.take_while(|line| !line.starts_with(END)).map(str::to_owned).collect()
    });
    Parameters { pg_hba, pg_ident, ..Parameters::default() }
}

/// The files whose block differs from these rules. Without rules a file has no block.
pub fn updates(parameters: &Parameters) -> Result<Vec<Update>, Diagnostic> {
    let mut updates = Vec::new();
    for file in RuleFile::BOTH {
        let (path, rules) = (path_of(file), parameters.rules(file));
        let present = match fs::read(&path) {
            Ok(text) => text,
            Err(_) if rules.is_empty() => continue,
            Err(error) => return Err(failure!("file \"{}\" cannot be read: {error}", path.display())),
        };
        let text = with_block(&present, file, rules)
            .map_err(|marker| failure!("file \"{}\" lacks the line \"{marker}\"", path.display()))?;
        if file == RuleFile::Hba && !rules.is_empty() && !begins_with_members(&text) {
            return Err(failure!(
                "file \"{}\" has no host rule for {MEMBER_ROLE} above the line \"{MEMBERS_END}\"",
                path.display()
            ));
        }
        if text != present {
            updates.push(Update { file, path, text });
        }
    }
    Ok(updates)
}

/// Whether these rules change pg_hba.conf so that a member's login could be refused, because the operator has narrowed the
/// members' rules above the block.
pub fn may_refuse_members(parameters: &Parameters) -> bool {
    let text = fs::read(path_of(RuleFile::Hba)).unwrap_or_default();
    parameters.pg_hba != present().pg_hba && !admits_members_everywhere(&String::from_utf8_lossy(&text))
}

fn admits_members_everywhere(text: &str) -> bool {
    ["biha_db", "replication"].into_iter().all(|database| {
        let mut above = text.lines().take_while(|line| !line.starts_with(MEMBERS_END));
        above.any(|line| line.split_whitespace().take(4).eq(["host", database, MEMBER_ROLE, "all"]))
    })
}

/// Whether the members have rules above the block. Rules that were moved below it would not protect them.
fn begins_with_members(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    let mut above = text.lines().take_while(|line| !line.starts_with(BEGIN));
    above.any(|line| line.trim_start().starts_with("host") && line.contains(MEMBER_ROLE))
}

/// The text with these rules in place of its block. Fails with the marker that is missing.
fn with_block(text: &[u8], file: RuleFile, rules: &[String]) -> Result<Vec<u8>, &'static str> {
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    let find =
        |lines: &[&[u8]], marker: &str| lines.iter().position(|line| line.starts_with(marker.as_bytes()));
    while let Some(begin) = find(&lines, BEGIN) {
        let length = find(&lines[begin..], END).ok_or(END)?;
        lines.drain(begin..=begin + length);
    }
    if rules.is_empty() {
        return Ok(lines.concat());
    }
    let place = match file {
        RuleFile::Hba => find(&lines, MEMBERS_END).ok_or(MEMBERS_END)? + 1,
        RuleFile::Ident => 0,
    };
    let mut text = lines[..place].concat();
    if text.last().is_some_and(|byte| *byte != b'\n') {
        text.push(b'\n');
    }
    text.extend(rule_block(rules).bytes());
    text.extend(lines[place..].concat());
    Ok(text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_members_rules_must_come_first() {
        let rule = "hostssl biha_db biha_replication_user all cert\n";
        let block = format!("{MEMBERS_END}\n{BEGIN}\nhost all all all reject\n{END}\n");
        assert!(begins_with_members(format!("{rule}{block}").as_bytes()));
        assert!(!begins_with_members(format!("# {rule}{block}{rule}").as_bytes()));
    }

    #[test]
    fn the_block_follows_the_members_rules_and_leaves_no_trace() {
        let (members, own) = (&b"# BEGIN biha\r\n# END biha\r\n"[..], b"# f\xfcr mich\r\nlocal all all peer");
        let before = [members, own].concat();
        let with = |text: &[u8], rules: &[&str]| {
            with_block(text, RuleFile::Hba, &rules.iter().map(|rule| (*rule).to_owned()).collect::<Vec<_>>())
        };
        let once = with(&before, &["host a", "host b"]).unwrap();
        assert!(once.starts_with(&[members, BEGIN.as_bytes()].concat()));
        assert!(once.ends_with(&[b"\nhost a\nhost b\n# END cluster rules\n", &own[..]].concat()));
        assert_eq!(with(&with(&before, &["host c"]).unwrap(), &["host a", "host b"]).unwrap(), once);
        assert_eq!(with(&once, &[]).unwrap(), before);
        assert_eq!(with(own, &[]).unwrap(), own);
        assert_eq!(with(own, &["host a"]), Err(MEMBERS_END));
        assert_eq!(with(&[BEGIN.as_bytes(), b"\n", own].concat(), &[]), Err(END));
        let unterminated = with(b"# END biha", &["host a"]).unwrap();
        assert_eq!(with(&unterminated, &["host a"]).unwrap(), unterminated);
    }
}

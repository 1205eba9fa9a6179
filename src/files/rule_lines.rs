//! Reads pg_hba.conf or pg_ident.conf as PostgreSQL does (`tokenize_auth_file` in hba.c), in a form that is valid on another node.
//!
//! Other nodes lack the files that include directives and `@file` lists name, so their content takes the place of the reference.
//! PostgreSQL's views would not do: they drop quotes, which tell a role "all" from the keyword, and some options.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::files;
use crate::settings::client_rules::{MEMBER_ROLE, RuleFile};

/// As deep as PostgreSQL follows references (`CONF_FILE_MAX_DEPTH`).
const MAX_DEPTH: u32 = 10;
/// The most bytes that are read. A file counts each time that it is named.
const MAX_SIZE: u64 = 16 << 20;
/// The position of the user names in a line of pg_hba.conf.
const USERS: usize = 2;

/// A word with its quotes, in whatever encoding the file has.
type Token = Vec<u8>;
/// The tokens of a comma-separated list.
type Field = Vec<Token>;

/// A line, joined with its continuation lines.
#[derive(Debug)]
pub struct Line {
    /// Without the line end.
    pub text: Vec<u8>,
    /// Empty for a comment.
    fields: Vec<Field>,
}

impl Line {
    /// The line as a cluster rule. `None` for a comment, a local rule, and a rule for the members alone.
    pub fn cluster_rule(&self, file: RuleFile) -> Option<Vec<u8>> {
        let mut fields = self.fields.clone();
        let first = unquoted(fields.first()?.first()?);
        if file == RuleFile::Hba {
            let users = fields.get_mut(USERS)?;
            users.retain(|user| unquoted(user) != MEMBER_ROLE.as_bytes());
            if first == b"local" || users.is_empty() {
                return None;
            }
        }
        Some(join(&fields))
    }
}

/// The lines of a file and of those that it includes, in order.
pub fn read(file: &Path) -> io::Result<Vec<Line>> {
    Reader { remaining: MAX_SIZE }.lines(file, 0)
}

struct Reader {
    /// How many more bytes may be read.
    remaining: u64,
}

impl Reader {
    fn lines(&mut self, file: &Path, depth: u32) -> io::Result<Vec<Line>> {
        let text = self.content(file, depth).map_err(|error| files::with_path(file, &error))?;
        let beside = |name: &[u8]| file.parent().unwrap_or(file).join(OsStr::from_bytes(name));
        let mut lines = Vec::new();
        for text in logical_lines(&text) {
            let written = split(&text);
            let mut fields = Vec::new();
            for field in &written {
                let mut tokens = Field::new();
                for token in field {
                    match token.strip_prefix(b"@").filter(|name| !name.is_empty()) {
                        Some(name) => {
                            let listed = self.lines(&beside(&unquoted(name)), depth + 1)?;
                            tokens.extend(listed.into_iter().flat_map(|line| line.fields).flatten());
                        }
                        None => tokens.push(token.clone()),
                    }
                }
                fields.extend(Some(tokens).filter(|tokens| !tokens.is_empty()));
            }
            let included = match &fields[..] {
                [keyword, name] => included_files(&unquoted(&keyword[0]), beside(&unquoted(&name[0])))?,
                _ => None,
            };
            match included {
                Some(included) => {
                    for file in included {
                        lines.extend(self.lines(&file, depth + 1)?);
                    }
                }
                None => {
                    lines.push(Line { text: if fields == written { text } else { join(&fields) }, fields })
                }
            }
        }
        Ok(lines)
    }

    fn content(&mut self, file: &Path, depth: u32) -> io::Result<Vec<u8>> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!("the files are nested more than {MAX_DEPTH} deep")));
        }
        let mut text = Vec::new();
        let size = File::open(file)?.take(self.remaining + 1).read_to_end(&mut text)?;
        let too_large = || io::Error::other(format!("the files have more than {} MB", MAX_SIZE >> 20));
        self.remaining = self.remaining.checked_sub(size as u64).ok_or_else(too_large)?;
        Ok(text)
    }
}

/// The files that a directive names; `None` if the keyword is none. PostgreSQL 15 has no directives, and no valid line of two fields.
fn included_files(keyword: &[u8], path: PathBuf) -> io::Result<Option<Vec<PathBuf>>> {
    Ok(match keyword {
        b"include" => Some(vec![path]),
        b"include_if_exists" => Some(path.try_exists()?.then_some(path).into_iter().collect()),
        b"include_dir" => {
            let entries = fs::read_dir(&path).map_err(|error| files::with_path(&path, &error))?;
            let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
            names.retain(|name| name.as_bytes().ends_with(b".conf") && !name.as_bytes().starts_with(b"."));
            names.sort();
            Some(names.iter().map(|name| path.join(name)).filter(|file| !file.is_dir()).collect())
        }
        _ => None,
    })
}

/// A backslash at the end of a line continues it, also within quotes and comments.
fn logical_lines(text: &[u8]) -> Vec<Vec<u8>> {
    let (mut lines, mut joined) = (Vec::new(), Vec::new());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let length = line.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let start = line[..length].strip_suffix(b"\\");
        joined.extend(start.unwrap_or(&line[..length]));
        if start.is_none() {
            lines.push(std::mem::take(&mut joined));
        }
    }
    lines.extend(Some(joined).filter(|rest| !rest.is_empty()));
    lines
}

/// A list continues only after a comma that directly follows a token (`next_token`).
fn split(line: &[u8]) -> Vec<Field> {
    let (mut fields, mut field, mut token) = (Vec::new(), Field::new(), Token::new());
    let mut is_quoted = false;
    for &byte in line {
        match byte {
            b'#' if !is_quoted => break,
            b' ' | b'\t' | b'\r' | b',' if !is_quoted && token.is_empty() => {}
            b' ' | b'\t' | b'\r' | b',' if !is_quoted => {
                field.push(std::mem::take(&mut token));
                if byte != b',' {
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => {
                is_quoted ^= byte == b'"';
                token.push(byte);
            }
        }
    }
    // The end of the line closes a quote, and the token may be followed by others after its file is expanded.
    token.extend(is_quoted.then_some(b'"'));
    field.extend(Some(token).filter(|token| !token.is_empty()));
    fields.extend(Some(field).filter(|field| !field.is_empty()));
    fields
}

fn join(fields: &[Field]) -> Vec<u8> {
    fields.iter().map(|field| field.join(&b',')).collect::<Vec<_>>().join(&b' ')
}

/// Within quotes, two quotes stand for one.
fn unquoted(token: &[u8]) -> Vec<u8> {
    let (mut is_quoted, mut was_quote) = (false, false);
    let is_kept = |byte: &u8| {
        let is_quote = *byte == b'"';
        let is_kept = !is_quote || was_quote;
        was_quote = is_quoted && is_quote && !was_quote;
        is_quoted ^= is_quote;
        is_kept
    };
    token.iter().copied().filter(is_kept).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn references_are_replaced_and_all_else_stays() {
        let place = tempfile::tempdir().unwrap();
        fs::create_dir(place.path().join("hba d")).unwrap();
        let write = |name: &str, text: &[u8]| fs::write(place.path().join(name), text).unwrap();
        write(
            "hba",
            b"# f\xfcr \\\r\nmich\r\nlocal all all peer\ninclude_dir \"hba d\"\ninclude_if_exists gone\n\
              host  \"all\" a,  \"@b #\" \\\n all  md5 # c\nhost all \"biha_replication_user\" all md5",
        );
        write("hba d/b.conf", b"host all biha_replication_user,@names all reject\n");
        write("hba d/a.conf", b"host a a all trust\n");
        write("hba d/.c.conf", b"host c c all trust\n");
        write("hba d/names", b"x y # z\n+ops,\"p q\n");
        let lines = read(&place.path().join("hba")).unwrap();
        assert_eq!(lines[0].text, b"# f\xfcr mich");
        assert_eq!(lines[3].text, b"host all biha_replication_user,x,y,+ops,\"p q\" all reject");
        let rules = lines.iter().filter_map(|line| line.cluster_rule(RuleFile::Hba));
        assert_eq!(
            rules.map(|rule| String::from_utf8(rule).unwrap()).collect::<Vec<_>>(),
            ["host a a all trust", "host all x,y,+ops,\"p q\" all reject", "host \"all\" a,\"@b #\" all md5"]
        );
        assert_eq!(unquoted(b"\"a\"\"b\"c"), b"a\"bc");

        for text in ["include hba", "host all @gone all md5", "include /dev/zero"] {
            write("hba", text.as_bytes());
            assert!(read(&place.path().join("hba")).is_err(), "{text}");
        }
    }
}

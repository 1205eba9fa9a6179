//! Removes secrets from biha's own texts, and from a server log that was requested in full.
//!
//! No list of patterns would find all secrets. The filter therefore keeps only what it knows to be
//! harmless: numbers, and the words of which PostgreSQL's and biha's own messages consist. A password can be such a word, so quoted and
//! assigned values and the known secrets are removed first.

use std::collections::HashSet;

use serde_json::Value;

pub const HIDDEN: &str = "[hidden]";
/// A shorter run of printable bytes in a program is likely to be machine code.
const MIN_MESSAGE: usize = 8;
/// The longest number, which is the name of a WAL file.
const MAX_NUMBER: usize = 24;

pub struct Filter {
    /// In lower case.
    words: HashSet<String>,
    /// The longest first.
    secrets: Vec<String>,
}

impl Filter {
    /// The words of `programs` and of `names` are kept.
    pub fn new<'a>(
        programs: &[Vec<u8>],
        names: &[String],
        secrets: impl Iterator<Item = &'a String>,
    ) -> Filter {
        let mut known: HashSet<String> =
            names.iter().flat_map(|name| words(name)).chain(words(HIDDEN)).map(str::to_lowercase).collect();
        known.extend(messages(programs).flat_map(words).map(str::to_ascii_lowercase));
        // A command is logged with its placeholders replaced.
        let parts = secrets.flat_map(|secret| {
            secret.split(['%', '\n']).enumerate().filter_map(|(index, part)| part.get(index.min(1)..))
        });
        let mut secrets: Vec<String> =
            parts.map(|part| part.trim().to_owned()).filter(|part| part.len() > 3).collect();
        secrets.sort_by_key(|secret| usize::MAX - secret.len());
        Filter { words: known, secrets }
    }

    pub fn json(&self, value: Value) -> Value {
        match value {
            Value::String(text) => self.text(&text).into(),
            Value::Array(items) => items.into_iter().map(|item| self.json(item)).collect(),
            Value::Object(fields) => {
                fields.into_iter().map(|(name, field)| (name, self.json(field))).collect()
            }
            other => other,
        }
    }

    /// PostgreSQL indents the further lines of a statement, which can begin within a quoted value.
    pub fn text(&self, text: &str) -> String {
        text.lines()
            .filter(|line| !line.starts_with('\t'))
            .map(|line| self.line(line))
            .collect::<Vec<_>>()
            .join("\n")
    }

    fn line(&self, line: &str) -> String {
        let line = self.secrets.iter().fold(line.to_owned(), |line, secret| line.replace(secret, HIDDEN));
        let mut kept = Vec::new();
        // PostgreSQL does not escape the quotes within a quoted value, so such a value may last until the line's last quote.
        let (mut later_quotes, mut is_in_value) = (line.matches('"').count(), false);
        for token in line.split(' ') {
            if begins_value(token) {
                kept.push(HIDDEN);
                break;
            }
            let is_hidden = is_in_value || !self.is_harmless(token);
            later_quotes -= token.matches('"').count();
            is_in_value = later_quotes > 0 && (is_in_value || is_hidden && token.contains('"'));
            kept.push(if is_hidden { HIDDEN } else { token });
        }
        kept.join(" ")
    }

    fn is_harmless(&self, token: &str) -> bool {
        // Names of files and settings are quoted too.
        let is_name = !token.contains('@')
            && ["_", ".conf", "\"base/", "\"global/"].iter().any(|part| token.contains(part));
        let is_quoted = token.contains('"') && !is_name && !words(token).any(|word| word.len() == MAX_NUMBER);
        let has_login = token.contains("://") && token.contains(['@', '?']);
        let is_assigned = token.split_once('=').is_some_and(|(_, value)| value.contains(char::is_alphabetic));
        !is_quoted
            && !has_login
            && !is_assigned
            && words(token).all(|word| is_number(word) || self.words.contains(&word.to_lowercase()))
    }
}

/// The texts in these programs, without the names of symbols.
pub fn messages(programs: &[Vec<u8>]) -> impl Iterator<Item = &str> {
    let runs = programs.iter().flat_map(|program| program.split(|byte| !(b' '..=b'~').contains(byte)));
    runs.filter(|run| run.len() >= MIN_MESSAGE && !run.starts_with(b"_"))
        .filter_map(|run| str::from_utf8(run).ok())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// Includes WAL positions, and the parts of a time in ISO 8601 format.
fn is_number(word: &str) -> bool {
    word.len() <= MAX_NUMBER
        && word.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F' | b'T' | b'Z'))
}

/// Whether a value of unknown length begins here: a statement, a row in an error, an SQL literal, or a credential in a command or a connection string.
fn begins_value(token: &str) -> bool {
    let lower = token.to_lowercase();
    let is_possessive = ["'s", "s'"]
        .iter()
        .filter_map(|ending| lower.strip_suffix(ending))
        .any(|owner| !owner.is_empty() && owner != "e" && owner.chars().all(char::is_alphanumeric));
    let names_credential =
        ["pass", "secret", "token", "key", "authorization"].iter().any(|name| lower.contains(name));
    ["statement:", "query:", "execute", "context:"].contains(&lower.as_str())
        || token.contains(")=(")
        || lower == "failing"
        || token.contains(['\'', '$']) && !is_possessive
        || names_credential && (token.contains(['=', ':']) || token.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_words_outside_of_values_remain() {
        let program = b"\0the leader's file is at role password simple biha_node host\0".to_vec();
        let filter = Filter::new(&[program], &["db1".to_owned()], ["file %p simple".to_owned()].iter());
        for (text, expected) in [
            ("the leader's \"biha_node_2\" is at db1:5432 0/3A0", None),
            ("role hunter2 is at Zm9v/YmFy", Some("role [hidden] is at [hidden]")),
            ("role password 'the host'\n\tthe role", Some("role password [hidden]")),
            ("role password E'host' $$role$$", Some("role password [hidden]")),
            ("host=db1 password=1234 the", Some("[hidden] [hidden]")),
            ("at \"host\" host://role:the@db1", Some("at [hidden] [hidden]")),
            ("file 12 simple", Some("[hidden] 12 [hidden]")),
        ] {
            assert_eq!(filter.text(text), expected.unwrap_or(text));
        }
    }

    #[test]
    fn a_quote_within_a_value_does_not_end_it() {
        let filter = Filter::new(&[], &["at".to_owned()], [].iter());
        assert_eq!(filter.text(r#"1 "a" 55443322 "b" at 2"#), "1 [hidden] [hidden] [hidden] at 2");
    }
}

//! Summarizes a server log by the templates of its messages.
//!
//! A log contains users' data in too many forms for a filter. So only the time of a line is copied. Its text is taken from the installed
//! programs, and a line that is misread can therefore reveal nothing else.

use std::collections::{BTreeSet, HashMap};

use super::filter::{HIDDEN, messages};

const LEVELS: [&str; 7] = ["LOG", "WARNING", "ERROR", "FATAL", "PANIC", "DETAIL", "HINT"];
/// These parts of a message quote SQL.
const QUOTING: [&str; 3] = ["STATEMENT", "CONTEXT", "QUERY"];
/// The form of a time in the log. A zero stands for any digit, and the fraction is optional.
const TIME: &[u8] = b"0000-00-00 00:00:00.000";
const WHOLE_SECONDS: usize = 19;
/// Templates are indexed by so many bytes. Those that begin with a placeholder have the empty key.
const KEY_BYTES: usize = 4;
/// Only so many bytes of a line are examined, and its message begins at one of so many places after the level.
const MAX_LINE: usize = 1000;
const MAX_STARTS: usize = 12;
/// A template with less fixed text would match by chance.
const MIN_FIXED: usize = 10;

struct Template<'a> {
    text: &'a str,
    /// The fixed text around the placeholders.
    pieces: Vec<&'a str>,
}

impl<'a> Template<'a> {
    fn parse(text: &'a str) -> Template<'a> {
        let after_placeholder = |part: &'a str| {
            part.trim_start_matches(|c: char| c.is_ascii_digit() || "-.*lz".contains(c))
                .get(1..)
                .unwrap_or_default()
        };
        let mut parts = text.split('%');
        Template { text, pieces: parts.next().into_iter().chain(parts.map(after_placeholder)).collect() }
    }

    fn fixed_length(&self) -> usize {
        self.pieces.iter().map(|piece| piece.len()).sum()
    }

    /// Whether a message begins as this template does. biha's library has each piece of a template as a text of its own.
    fn matches(&self, message: &str) -> bool {
        let after_first = message.strip_prefix(self.pieces[0]);
        after_first
            .and_then(|rest| {
                self.pieces[1..].iter().try_fold(rest, |rest, piece| Some(rest.split_once(piece)?.1))
            })
            .is_some()
    }
}

pub struct Templates<'a>(HashMap<&'a str, Vec<Template<'a>>>);

impl<'a> Templates<'a> {
    pub fn new(programs: &'a [Vec<u8>]) -> Templates<'a> {
        // In a Rust program a text can follow a byte with its length.
        let without_length =
            |text: &'a str| if usize::from(text.as_bytes()[0]) == text.len() - 1 { &text[1..] } else { text };
        let texts: BTreeSet<&str> = messages(programs)
            .filter(|text| text.contains(' '))
            .flat_map(|text| [text, without_length(text)])
            .collect();
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for template in
            texts.into_iter().map(Template::parse).filter(|template| template.fixed_length() >= MIN_FIXED)
        {
            index.entry(template.pieces[0].get(..KEY_BYTES).unwrap_or_default()).or_default().push(template);
        }
        Templates(index)
    }

    /// The time, the level and the template of each message, in any of PostgreSQL's log formats.
    pub fn summarize(&self, log: &str) -> String {
        // The further lines of a message are indented, or are within the quotes of a CSV field. They can contain times from rows.
        let is_record = |line: &str| {
            line.split(',').any(|field| LEVELS.contains(&field))
                && line.split(',').next().is_some_and(is_csv_time)
        };
        let (is_csv, mut is_in_field) = (log.lines().any(is_record), false);
        let lines = log.lines().skip_while(|line| is_csv && !is_record(line)).filter(|line| {
            let continues = is_in_field || line.starts_with('\t');
            is_in_field ^= is_csv && !line.matches('"').count().is_multiple_of(2);
            !continues
        });
        lines.filter_map(|line| self.line(&line[..line.floor_char_boundary(MAX_LINE)])).collect()
    }

    fn line(&self, line: &str) -> Option<String> {
        let (at, level) =
            LEVELS.iter().chain(&QUOTING).filter_map(|level| Some((line.find(level)?, level))).min()?;
        if QUOTING.contains(level) {
            return None;
        }
        let rest = line[at..].replace("\"\"", "\"").replace("\\\"", "\"");
        let starts = || {
            rest.match_indices([':', '"']).map(|(index, _)| rest[index + 1..].trim_start()).take(MAX_STARTS)
        };
        let best = |key_bytes: usize| {
            starts().find_map(|message| {
                let candidates = self.0.get(message.get(..key_bytes)?)?.iter();
                candidates
                    .filter(|template| template.matches(message))
                    .max_by_key(|template| template.fixed_length())
            })
        };
        let template = best(KEY_BYTES).or_else(|| best(0));
        Some(format!(
            "{} {level}:  {}\n",
            time(&line[..at]).unwrap_or("-"),
            template.map_or(HIDDEN, |template| template.text)
        ))
    }
}

/// Whether a field consists of a time and its zone.
fn is_csv_time(field: &str) -> bool {
    field.rsplit_once(' ').is_some_and(|(first, _)| time(first) == Some(first))
}

fn time(prefix: &str) -> Option<&str> {
    prefix.char_indices().find_map(|(start, _)| {
        let fits = |(byte, form): &(u8, &u8)| byte == *form || **form == b'0' && byte.is_ascii_digit();
        let length = prefix[start..].bytes().zip(TIME).take_while(fits).count();
        (length >= WHOLE_SECONDS).then(|| &prefix[start..start + length])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_is_copied_from_a_line() {
        let programs = [b"\0invalid input %s: \"%s\"\0invalid input\0%s (PID %d) has ended\0".to_vec()];
        let templates = Templates::new(&programs);
        let invalid = "2027-01-01 07:00:00.123 ERROR:  invalid input %s: \"%s\"\n";
        for (line, expected) in [
            (
                r#"2027-01-01 07:00:00.123 UTC [7] änne ERROR:  22P02: invalid input date: "23/11/1987""#,
                invalid,
            ),
            (r#"2027-01-01 07:00:00.123 UTC,"anne",7,ERROR,22P02,"invalid input date: ""1.5""",,"#, invalid),
            (
                r#"{"timestamp":"2027-01-01 07:00:00.123 UTC","error_severity":"ERROR","state_code":"22P02","message":"invalid input x: \"1\""}"#,
                invalid,
            ),
            (
                "1985-03-07 11:22:33 LOG: x\"\n2027-01-01 07:00:00.123 UTC,ERROR,22P02,\"invalid input x: \"\"1\"\"\n1985-03-07 11:22:33 LOG: x\"",
                invalid,
            ),
            ("LOG:  worker (PID 7) has ended", "- LOG:  %s (PID %d) has ended\n"),
            ("LOG:  born 1987-11-23 10:00:00", "- LOG:  [hidden]\n"),
            ("STATEMENT:  SELECT '1987-11-23 10:00:00', 'ERROR'\n\t'1987-11-23 10:00:00', 'LOG'\n4111", ""),
        ] {
            assert_eq!(templates.summarize(line), expected, "{line}");
        }
    }
}

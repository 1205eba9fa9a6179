//! The one line that postgresql.conf gets. It stays last, because the last setting of a name wins.

use biha_io::quote::conf_value;

use super::{BIHA_CONF_FILE, directive, lines};

const MARK: &str = "# biha: keep this line last";

/// Does this line include postgresql.biha.conf?
fn is_ours(line: &str) -> bool {
    directive(line).is_some_and(|(name, path)| {
        matches!(name.as_str(), "include" | "include_if_exists")
            && path.rsplit('/').next() == Some(BIHA_CONF_FILE)
    })
}

/// Puts the include of `file` (a path, absolute or relative to postgresql.conf) at the end of postgresql.conf.
pub fn insert_include(text: &[u8], file: &str) -> Vec<u8> {
    let mut text = remove_include(text);
    if !text.is_empty() && !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    text.extend(format!("include {} {MARK}\n", conf_value(file)).into_bytes());
    text
}

/// A line that includes a file if it exists.
pub fn include_line(file: &str) -> String {
    format!("include_if_exists {}\n", conf_value(file))
}

pub fn remove_include(text: &[u8]) -> Vec<u8> {
    lines(text).filter(|(_, shown)| !is_ours(shown)).flat_map(|(line, _)| line).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goes_in_last_and_once_and_out_without_a_trace() {
        let before = b"# R\xe9glage\r\nport = 1\r\ninclude_dir 'conf.d'\n";
        let once = insert_include(before, "postgresql.biha.conf");
        let line = format!("include 'postgresql.biha.conf' {MARK}\n");
        assert_eq!(once, [&before[..], line.as_bytes()].concat());
        assert_eq!(insert_include(&once, "postgresql.biha.conf"), once);
        assert_eq!(remove_include(&once), before);
    }

    #[test]
    fn moves_to_the_end_and_changes_its_path() {
        let text = b"include '/a/postgresql.biha.conf'\nport = 1";
        let moved = |text, file| String::from_utf8(insert_include(text, file)).expect("text");
        assert_eq!(
            moved(text, "/b/postgresql.biha.conf"),
            format!("port = 1\ninclude '/b/postgresql.biha.conf' {MARK}\n")
        );
        let file = "/it's a\\b/postgresql.biha.conf";
        let with = moved(b"", file);
        assert_eq!(with, format!("include '/it''s a\\\\b/postgresql.biha.conf' {MARK}\n"));
        assert_eq!(remove_include(with.as_bytes()), b"");
    }

    #[test]
    fn what_only_speaks_of_it_stays() {
        let text =
            b"# include 'postgresql.biha.conf' is biha's\ninclude 'x.conf' # before postgresql.biha.conf\n";
        assert_eq!(remove_include(text), text);
    }
}

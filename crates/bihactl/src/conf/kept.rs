//! Settings that bihactl writes into the operator's postgresql.conf.

use super::{lines, setting, setting_line};

const KEPT: &str = "kept from biha";
const FORMER: &[u8] = b"; it was: ";

/// Writes a setting that a server keeps when it leaves biha.
pub fn keep_setting(text: &[u8], name: &str, value: &str) -> Vec<u8> {
    replace_setting(text, name, value, KEPT)
}

/// Undoes [`keep_setting`].
pub fn forget_setting(text: &[u8], name: &str) -> Vec<u8> {
    let mut new = Vec::new();
    for (line, shown) in lines(text) {
        let is_named = setting(&shown).is_some_and(|(found, _)| found == name);
        match line.windows(KEPT.len()).rposition(|part| part == KEPT.as_bytes()).filter(|_| is_named) {
            Some(at) => new.extend(line[at + KEPT.len()..].strip_prefix(FORMER).unwrap_or_default()),
            None => new.extend(line),
        }
    }
    new
}

/// Gives a setting another value, with a comment that says why.
pub fn replace_setting(text: &[u8], name: &str, value: &str, comment: &str) -> Vec<u8> {
    put(text, name, format!("{} # {comment}", setting_line(name, value).trim_end()).as_bytes())
}

/// Writes a setting that a new node takes from the leader. The value may have any encoding.
pub fn copy_setting(text: &[u8], name: &str, value: &[u8]) -> Vec<u8> {
    put(text, name, &[&bytes_line(name, value)[..], b" # copied from the leader"].concat())
}

/// A line that makes a setting, without its end. The value may have any encoding.
pub fn bytes_line(name: &str, value: &[u8]) -> Vec<u8> {
    [name.as_bytes(), b" = ", &biha_io::quote::conf_bytes(value)].concat()
}

/// Puts a line in such a place that a line which the operator adds later overrules it: into the last line that
/// makes the setting now, or else into the first line of the file.
fn put(text: &[u8], name: &str, new_line: &[u8]) -> Vec<u8> {
    let makes = |line: &str| setting(line).is_some_and(|(found, _)| found == name);
    let all: Vec<_> = lines(text).collect();
    let Some(last) = all.iter().rposition(|(_, shown)| makes(shown)) else {
        return [new_line, b"\n", text].concat();
    };
    let mut new = Vec::new();
    for (n, (line, _)) in all.into_iter().enumerate() {
        if n == last {
            new.extend([new_line, FORMER].concat());
        }
        new.extend(line);
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stands_where_the_operator_would_change_it_or_before_all_that_comes() {
        let text = b"# R\xe9glage\nport = 1\nPort = 5432 # ours\nwork_mem = '4MB'\n";
        let new = keep_setting(text, "port", "5433");
        let line = b"port = '5433' # kept from biha; it was: Port = 5432 # ours\n";
        assert_eq!(new, [&b"# R\xe9glage\nport = 1\n"[..], line, b"work_mem = '4MB'\n"].concat());
        assert_eq!(keep_setting(b"#port = 1\n", "port", "2"), b"port = '2' # kept from biha\n#port = 1\n");
        assert_eq!(
            copy_setting(b"", "a.b", b"\xfc'\\\n"),
            b"a.b = '\xfc''\\\\\\n' # copied from the leader\n"
        );
        assert_eq!(keep_setting(b"", "port", "2"), b"port = '2' # kept from biha\n");
    }
}

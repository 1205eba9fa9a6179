//! Where settings are made: postgresql.conf, what it includes, and postgresql.auto.conf.

use std::fs;
use std::path::{Path, PathBuf};

use super::{directive, lines};

/// As deep as PostgreSQL follows includes.
const DEPTH: u32 = 10;

/// A line that makes a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub name: String,
    pub value: String,
    pub file: PathBuf,
    pub line: usize,
}

/// All settings in the order in which PostgreSQL reads them: of one name the last counts. What cannot be read is left
/// out; the server itself complains of it.
pub fn sources(config_file: &Path, pgdata: &Path) -> Vec<Source> {
    let mut found = Vec::new();
    read(config_file, 0, &mut found);
    read(&pgdata.join("postgresql.auto.conf"), 0, &mut found);
    found
}

fn read(file: &Path, depth: u32, found: &mut Vec<Source>) {
    let Ok(text) = fs::read(file) else { return };
    if depth > DEPTH {
        return;
    }
    let directory = file.parent().unwrap_or(Path::new("/"));
    for (n, (_, line)) in lines(&text).enumerate() {
        let Some((name, value)) = directive(&line) else { continue };
        match name.as_str() {
            "include" | "include_if_exists" => read(&directory.join(value), depth + 1, found),
            "include_dir" => {
                for file in config_files(&directory.join(value)) {
                    read(&file, depth + 1, found);
                }
            }
            _ => found.push(Source { name, value, file: file.to_owned(), line: n + 1 }),
        }
    }
}

/// The lines of a pg_hba.conf and of the files that it includes, without blank lines and comments.
pub fn hba_rules(file: &Path) -> Vec<String> {
    read_rules(file, 0)
}

fn read_rules(file: &Path, depth: u32) -> Vec<String> {
    let text = fs::read(file).ok().filter(|_| depth <= DEPTH).unwrap_or_default();
    let expand = |rule: String| {
        let (keyword, rest) = rule.split_once(char::is_whitespace).unwrap_or_default();
        let path = file.with_file_name(rest.split('#').next().unwrap_or_default().trim().trim_matches('"'));
        match keyword {
            "include" | "include_if_exists" => read_rules(&path, depth + 1),
            "include_dir" => {
                config_files(&path).iter().flat_map(|file| read_rules(file, depth + 1)).collect()
            }
            _ => vec![rule],
        }
    };
    rule_lines(&String::from_utf8_lossy(&text)).into_iter().flat_map(expand).collect()
}

/// The lines of a text without blank lines and comments.
pub fn rule_lines(text: &str) -> Vec<String> {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

fn config_files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries
        .filter(|entry| {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            name.ends_with(".conf") && !name.starts_with('.')
        })
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_are_followed_in_postgresqls_order() {
        let dir = tempfile::tempdir().expect("directory");
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("conf.d")).expect("made");
        let write = |name: &str, text: &[u8]| fs::write(path(name), text).expect("written");
        write("main.conf", b"port = 1 # \xfc\nINCLUDE_DIR = 'conf.d'\ninclude 'main.conf'\n");
        write("conf.d/b.conf", b"\n\nport = 3\n");
        write("conf.d/a.conf", b"port = 2\ninclude_if_exists 'missing'\n");
        write("conf.d/.c.conf", b"port = 9\n");
        write("postgresql.auto.conf", b"port = '4'\n");
        let found = sources(&path("main.conf"), dir.path());
        let ports: Vec<_> = found.iter().take(3).map(|source| source.value.as_str()).collect();
        assert_eq!(ports, ["1", "2", "3"]);
        assert_eq!((found[2].file.clone(), found[2].line), (path("conf.d/b.conf"), 3));
        assert_eq!(found.last().map(|source| source.value.as_str()), Some("4"));
    }
}

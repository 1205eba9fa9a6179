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

/// A line of a file that can include other files.
enum Line<T> {
    File(PathBuf),
    Directory(PathBuf),
    Entry(T),
}

/// Parses the content of the file with this path.
type Parser<T> = fn(&Path, &[u8]) -> Vec<Line<T>>;

/// The includes are nested deeper than PostgreSQL allows, usually because they form a loop.
struct TooDeep;

/// All settings in the order in which PostgreSQL reads them: of one name the last counts. What cannot be read is left
/// out; the server itself complains of it.
pub fn sources(config_file: &Path, pgdata: &Path) -> Vec<Source> {
    let mut found = entries(config_file, parse_settings);
    found.extend(entries(&pgdata.join("postgresql.auto.conf"), parse_settings));
    found
}

/// The content of each file that [`sources`] reads.
pub fn source_texts(config_file: &Path, pgdata: &Path) -> Vec<Vec<u8>> {
    let parse: Parser<Vec<u8>> = |file, text| {
        let includes = parse_settings(file, text).into_iter().filter_map(|line| match line {
            Line::File(file) => Some(Line::File(file)),
            Line::Directory(directory) => Some(Line::Directory(directory)),
            Line::Entry(_) => None,
        });
        includes.chain([Line::Entry(text.to_vec())]).collect()
    };
    [entries(config_file, parse), entries(&pgdata.join("postgresql.auto.conf"), parse)].concat()
}

/// The lines of a pg_hba.conf and of the files that it includes, without blank lines and comments.
pub fn hba_rules(file: &Path) -> Vec<String> {
    entries(file, parse_rules)
}

/// The entries of a main file and of the files that it includes.
fn entries<T>(main_file: &Path, parse: Parser<T>) -> Vec<T> {
    let mut found = Vec::new();
    for line in read(main_file, parse) {
        // Reading continues only in the main file, because a loop through several files has exponentially many paths.
        let (Ok(()) | Err(TooDeep)) = expand(line, 0, parse, &mut found);
    }
    found
}

/// Expands a line into its entries. `depth` is that of the line's own file.
fn expand<T>(line: Line<T>, depth: u32, parse: Parser<T>, found: &mut Vec<T>) -> Result<(), TooDeep> {
    let files = match line {
        Line::Entry(entry) => {
            found.push(entry);
            return Ok(());
        }
        Line::File(file) => vec![file],
        Line::Directory(directory) => config_files(&directory),
    };
    for file in files {
        if depth == DEPTH {
            return Err(TooDeep);
        }
        for line in read(&file, parse) {
            expand(line, depth + 1, parse, found)?;
        }
    }
    Ok(())
}

fn read<T>(file: &Path, parse: Parser<T>) -> Vec<Line<T>> {
    parse(file, &biha_io::read_user_file(file).unwrap_or_default())
}

fn parse_settings(file: &Path, text: &[u8]) -> Vec<Line<Source>> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    let mut parsed = Vec::new();
    for (n, (_, line)) in lines(text).enumerate() {
        let Some((name, value)) = directive(&line) else { continue };
        parsed.push(match name.as_str() {
            "include" | "include_if_exists" => Line::File(directory.join(value)),
            "include_dir" => Line::Directory(directory.join(value)),
            _ => Line::Entry(Source { name, value, file: file.to_owned(), line: n + 1 }),
        });
    }
    parsed
}

fn parse_rules(file: &Path, text: &[u8]) -> Vec<Line<String>> {
    let parse = |rule: String| {
        let (keyword, rest) = rule.split_once(char::is_whitespace).unwrap_or_default();
        let path = file.with_file_name(rest.split('#').next().unwrap_or_default().trim().trim_matches('"'));
        match keyword {
            "include" | "include_if_exists" => Line::File(path),
            "include_dir" => Line::Directory(path),
            _ => Line::Entry(rule),
        }
    };
    rule_lines(&String::from_utf8_lossy(text)).into_iter().map(parse).collect()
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

    #[test]
    fn a_loop_through_many_files_is_followed_once() {
        let dir = tempfile::tempdir().expect("directory");
        let (main, included) = (dir.path().join("main.conf"), dir.path().join("conf.d"));
        fs::create_dir(&included).expect("made");
        fs::write(&main, "include_dir conf.d\nport 2\n").expect("written");
        for number in 0..20 {
            fs::write(included.join(format!("{number}.conf")), "port 1\ninclude_dir .\n").expect("written");
        }
        let mut expected = vec!["port 1"; DEPTH as usize];
        expected.push("port 2");
        assert_eq!(hba_rules(&main), expected);
        assert_eq!(sources(&main, dir.path()).len(), expected.len());
    }
}

//! What ARCHITECTURE.md says of the source's structure, as far as reading the files can show it.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The rooms of the extension. Each uses only those before it, so that each can be understood, and changed, without those
/// after it.
const ROOMS: [&str; 16] = [
    "pg",
    "board",
    "settings",
    "files",
    "wal",
    "members",
    "verify",
    "replay",
    "session",
    "hooks",
    "health",
    "web",
    "lifecycle",
    "agent",
    "controller",
    "sqlapi",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The Rust files below a directory, with their text. Unit tests and comments are left out.
fn sources(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    collect(directory, &mut found);
    assert!(!found.is_empty(), "{} has no source", directory.display());
    found
}

fn collect(directory: &Path, found: &mut Vec<(PathBuf, String)>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, found);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]").next().unwrap();
            let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            found.push((path, lines.collect::<Vec<_>>().join("\n")));
        }
    }
}

/// The modules at the top of the crate that a file names: `crate::pg::…`, or `crate::{board, pg::…}`.
fn used_rooms(code: &str) -> BTreeSet<&'static str> {
    let mut used = BTreeSet::new();
    for (at, _) in code.match_indices("crate::").filter(|(at, _)| !code[..*at].ends_with('$')) {
        let rest = &code[at + "crate::".len()..];
        let names: Vec<&str> = match rest.strip_prefix('{') {
            Some(list) => top_names(list),
            None => vec![rest],
        };
        for name in names {
            let name = name.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
            used.extend(ROOMS.iter().find(|room| **room == name));
        }
    }
    used
}

/// The first words of a `use` list's members, up to its closing brace.
fn top_names(list: &str) -> Vec<&str> {
    let (mut depth, mut from, mut names) = (0, 0, Vec::new());
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => {
                names.push(list[from..at].trim());
                break;
            }
            '}' => depth -= 1,
            ',' if depth == 0 => {
                names.push(list[from..at].trim());
                from = at + 1;
            }
            _ => {}
        }
    }
    names
}

#[test]
fn each_room_uses_only_those_before_it() {
    let source = root().join("src");
    let folders = fs::read_dir(&source).unwrap().map(|entry| entry.unwrap().path());
    let folders = folders.filter(|path| path.is_dir());
    let names: BTreeSet<String> =
        folders.map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect();
    assert_eq!(names, ROOMS.iter().map(|room| (*room).to_owned()).collect(), "the folders of src");
    let mut wrong = Vec::new();
    for (place, room) in ROOMS.iter().enumerate() {
        for (path, code) in sources(&source.join(room)) {
            let later = used_rooms(&code).into_iter().filter(|used| ROOMS[place + 1..].contains(used));
            wrong.extend(later.map(|used| format!("{} uses {used}", path.display())));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn imports_are_read_as_rust_reads_them() {
    let code =
        "use crate::{board::{self, gate}, pg, settings::guc};\nfn f() { crate::wal::end(); $crate::web }";
    assert_eq!(used_rooms(code), BTreeSet::from(["board", "pg", "settings", "wal"]));
}

#[test]
fn only_the_web_worker_has_a_runtime() {
    for (path, code) in sources(&root().join("src")) {
        let is_web = path.starts_with(root().join("src/web"));
        assert!(is_web || !code.contains("tokio"), "{} uses tokio", path.display());
    }
}

/// The same inputs must give the same outputs, or no seed would repeat a simulation.
#[test]
fn the_core_has_no_clock_no_files_and_no_hash_maps() {
    let outside = [
        "std::fs",
        "std::net",
        "std::thread",
        "std::process",
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
        "unsafe ",
    ];
    for (path, code) in sources(&root().join("crates/biha-core/src")) {
        for word in outside {
            assert!(!code.contains(word), "{} uses {word}", path.display());
        }
    }
}

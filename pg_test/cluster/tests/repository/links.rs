//! Checks the relative links, images and anchors of all Markdown files, and that the book (`make docs`) has every page.
//! It also checks the source paths that these files name in backticks.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

const SUMMARY: &str = "docs/SUMMARY.md";

/// A path that begins with one of these directories is relative to the root. `sql/` is absent because bihactl has such
/// a module too, and `fuzz/` because the fuzzer creates directories there.
const SOURCE_ROOTS: [&str; 9] =
    [".ci/", ".github/", "crates/", "docs/", "examples/", "packaging/", "pg_test/", "scripts/", "src/"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The tracked files, relative to the root.
fn files() -> Vec<PathBuf> {
    match Command::new("git").args(["ls-files", "-z"]).current_dir(root()).output() {
        Ok(listed) if !listed.stdout.is_empty() => {
            String::from_utf8(listed.stdout).unwrap().split_terminator('\0').map(PathBuf::from).collect()
        }
        // A source archive has no repository.
        _ => files_below(Path::new("")),
    }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root().join(directory)).unwrap().map(Result::unwrap) {
        let path = directory.join(entry.file_name());
        if !entry.file_type().unwrap().is_dir() {
            files.push(path);
        } else if !path.ends_with("target") && !path.ends_with(".git") {
            files.extend(files_below(&path));
        }
    }
    files
}

fn markdown_files() -> Vec<PathBuf> {
    let mut files = files();
    files.retain(|path| is_markdown(path));
    assert!(files.contains(&SUMMARY.into()), "{SUMMARY} is not among {files:?}");
    files
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn read(file: &Path) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

fn parse(text: &str) -> Parser<'_> {
    Parser::new_ext(text, Options::ENABLE_TABLES)
}

/// The line number and the destination of each relative link and image.
fn links(text: &str) -> Vec<(usize, String)> {
    parse(text)
        .into_offset_iter()
        .filter_map(|(event, range)| match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. })
                if !dest_url.contains(':') =>
            {
                Some((text[..range.start].matches('\n').count() + 1, dest_url.into_string()))
            }
            _ => None,
        })
        .collect()
}

/// The anchors that GitHub and mdBook derive from the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut heading = String::new();
    for event in parse(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(part) | Event::Code(part) => heading.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut name = heading.to_lowercase().replace(' ', "-");
                name.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
                let mut anchor = name.clone();
                let mut repeats = 0;
                while !anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{name}-{repeats}");
                }
            }
            _ => {}
        }
    }
    anchors
}

/// The file that a link in `page` leads to, relative to the root, or the reason why the link is broken.
fn resolve(page: &Path, link: &str) -> Result<PathBuf, &'static str> {
    let (path, anchor) = link.split_once('#').map_or((link, None), |(path, anchor)| (path, Some(anchor)));
    let page = root().join(page);
    let file = if path.is_empty() { page } else { page.parent().unwrap().join(path) };
    let file = file.canonicalize().map_err(|_| "no such file")?;
    let file = file.strip_prefix(root()).map_err(|_| "outside the repository")?;
    match anchor {
        Some(anchor) if !is_markdown(file) || !anchors(&read(file)).contains(anchor) => {
            Err("no such heading")
        }
        _ => Ok(file.to_owned()),
    }
}

/// The source path with which a code span begins, as in `node/mod.rs: step`. Patterns and placeholders do not count.
fn source_path(code: &str) -> Option<&str> {
    let word = code.split([' ', ':']).next()?;
    let is_literal = word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "_./-".contains(c));
    let is_rust = Path::new(word).extension().is_some_and(|extension| extension == "rs");
    (is_literal && (is_rust || is_from_root(word))).then_some(word)
}

fn is_from_root(path: &str) -> bool {
    SOURCE_ROOTS.iter().any(|directory| path.starts_with(directory))
}

/// Any other path is relative to a directory that only the text names, so it may be the end of any file's path.
fn source_exists(path: &str, files: &[PathBuf]) -> bool {
    files.iter().any(|file| if is_from_root(path) { file.starts_with(path) } else { file.ends_with(path) })
}

fn book_pages() -> BTreeSet<PathBuf> {
    let summary = Path::new(SUMMARY);
    links(&read(summary)).iter().filter_map(|(_, link)| resolve(summary, link).ok()).collect()
}

/// The files and directories that scripts/build/docs copies into the book.
fn published() -> Vec<PathBuf> {
    let script = read(Path::new("scripts/build/docs"));
    let list = script.lines().find_map(|line| line.strip_prefix("published=(")?.strip_suffix(')')).unwrap();
    list.split(' ').map(PathBuf::from).collect()
}

#[test]
fn no_link_is_broken() {
    let (book, published) = (book_pages(), published());
    let mut broken = Vec::new();
    for page in markdown_files() {
        for (line, link) in links(&read(&page)) {
            let reason = match resolve(&page, &link) {
                Err(reason) => reason,
                Ok(file) if book.contains(&page) && !published.iter().any(|path| file.starts_with(path)) => {
                    "scripts/build/docs does not copy the file into the book"
                }
                Ok(_) => continue,
            };
            broken.push(format!("{}:{line}: {link}: {reason}", page.display()));
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_book_has_every_page() {
    let book = book_pages();
    let mut missing = markdown_files();
    missing.retain(|page| page.starts_with("docs") && page != Path::new(SUMMARY) && !book.contains(page));
    assert!(missing.is_empty(), "{SUMMARY} lacks {missing:?}");
}

#[test]
fn every_page_is_in_the_folder_of_its_section() {
    let mut misplaced = Vec::new();
    for section in read(Path::new(SUMMARY)).split("\n# ") {
        let folder = Path::new("docs").join(section.lines().next().unwrap().to_lowercase());
        let pages =
            links(section).into_iter().filter_map(|(_, link)| resolve(Path::new(SUMMARY), &link).ok());
        misplaced
            .extend(pages.filter(|page| page.starts_with("docs") && page.parent() != Some(folder.as_path())));
    }
    assert!(misplaced.is_empty(), "{SUMMARY} lists {misplaced:?} in another section");
}

#[test]
fn every_named_source_path_exists() {
    let (files, mut count, mut missing) = (files(), 0, Vec::new());
    // The changelog also describes files of earlier releases.
    for page in markdown_files().iter().filter(|page| !page.ends_with("CHANGELOG.md")) {
        for event in parse(&read(page)) {
            let Event::Code(code) = event else { continue };
            let Some(path) = source_path(&code) else { continue };
            count += 1;
            if !source_exists(path, &files) {
                missing.push(format!("{}: {path}", page.display()));
            }
        }
    }
    assert!(count > 100, "only {count} source paths were found");
    assert!(missing.is_empty(), "no such source paths:\n{}", missing.join("\n"));
}

#[test]
fn wrong_source_paths_are_recognized() {
    assert_eq!(source_path("node/mod.rs: step"), Some("node/mod.rs"));
    assert_eq!(source_path("scripts/test/soak NAME"), Some("scripts/test/soak"));
    for other in ["pg_biha/biha.state", "pg_test/*.rs", "src/NAME.rs", ".rs"] {
        assert_eq!(source_path(other), None, "{other}");
    }
    let files = ["crates/core/src/node/mod.rs".into()];
    for path in ["crates/core/", "crates/core/src/node/mod.rs", "node/mod.rs"] {
        assert!(source_exists(path, &files), "{path}");
    }
    for path in ["crates/co", "src/node/mod.rs", "ode/mod.rs", "wal/mod.rs"] {
        assert!(!source_exists(path, &files), "{path}");
    }
}

#[test]
fn broken_links_are_recognized() {
    let page = Path::new(SUMMARY);
    assert_eq!(resolve(page, "../README.md"), Ok("README.md".into()));
    assert_eq!(resolve(page, "#contents"), Ok(page.into()));
    assert_eq!(resolve(page, "README.md"), Err("no such file"));
    assert_eq!(resolve(page, "../README.md#contents-of-nothing"), Err("no such heading"));
    assert_eq!(resolve(page, "../.."), Err("outside the repository"));
}

#[test]
fn markdown_is_read_as_github_reads_it() {
    let text =
        "# `biha.set_leader()`, again\n## Up\n## Up\n```\n# no [a](b)\n```\n![c](d.svg) [e](https://f/)\n";
    assert_eq!(anchors(text), ["bihaset_leader-again", "up", "up-1"].map(String::from).into());
    assert_eq!(links(text), [(7, "d.svg".to_owned())]);
}

//! Checks the relative links, images and anchors of all Markdown files, and that the book (`make docs`) has every page.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

const SUMMARY: &str = "docs/SUMMARY.md";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The tracked Markdown files, relative to the root.
fn markdown_files() -> Vec<PathBuf> {
    let listed = Command::new("git").args(["ls-files", "-z", "*.md"]).current_dir(root()).output();
    let files: Vec<PathBuf> = match listed {
        Ok(listed) if !listed.stdout.is_empty() => {
            String::from_utf8(listed.stdout).unwrap().split_terminator('\0').map(PathBuf::from).collect()
        }
        // A source archive has no repository.
        _ => ["", "docs"]
            .into_iter()
            .flat_map(|directory| fs::read_dir(root().join(directory)).unwrap())
            .map(|entry| entry.unwrap().path().strip_prefix(root()).unwrap().to_owned())
            .filter(|path| is_markdown(path))
            .collect(),
    };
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

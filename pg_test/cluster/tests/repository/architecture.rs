//! What ARCHITECTURE.md says of the source's structure, as far as reading the files can show it.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::Lit;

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

/// The folders of bihactl's `command/` that hold several commands.
const COMMAND_GROUPS: [&str; 4] = ["inspect", "integrate", "operate", "setup"];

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
            // Code may follow the declaration of tests that have their own file.
            let text = fs::read_to_string(&path).unwrap().replace("#[cfg(test)]\nmod tests;", "");
            let text = text.replace("#[cfg(test)]\nmod reference;", "");
            let code = text.split("\n#[cfg(test)]").next().unwrap();
            // An attribute within a function applies to the next line.
            let mut parts = code.split("#[cfg(test)]\n");
            let first = parts.next().unwrap().to_owned();
            let code = parts.fold(first, |code, part| code + part.split_once('\n').unwrap().1);
            let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            found.push((path, lines.collect::<Vec<_>>().join("\n")));
        }
    }
}

/// The modules at the top of the crate that a file names.
fn used_rooms(code: &str) -> BTreeSet<&'static str> {
    // A macro names its own crate, and a path with `super` never leaves its room.
    let code = code.replace("$crate::", "").replace("super::", "");
    let paths = named_paths(&[], &code);
    ROOMS.into_iter().filter(|room| paths.iter().any(|path| path.first() == Some(room))).collect()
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

/// The product's Rust files, with their paths from the root of the repository.
fn product_sources() -> Vec<(String, String)> {
    let crates = ["biha-core", "biha-health", "biha-io", "biha-pgdata", "bihactl"];
    let mut found = sources(&root().join("src"));
    for name in crates {
        found.extend(sources(&root().join("crates").join(name).join("src")));
    }
    found.retain(|(path, _)| !path.ends_with("tests.rs"));
    let relative = |path: &Path| path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
    found.into_iter().map(|(path, code)| (relative(&path), code)).collect()
}

/// Texts that reveal a mechanism, each with the only files or folders that may contain it. ARCHITECTURE.md lists the mechanisms.
const MECHANISMS: [(&str, &[&str]); 12] = [
    ("KEPT_SUFFIX", &["crates/biha-io/src/record.rs", "crates/biha-pgdata/src/"]),
    ("load_dynamic", &["src/pg/task/"]),
    ("remove_dir_all", &["crates/biha-io/src/files/"]),
    ("statvfs", &["crates/biha-io/src/files/"]),
    ("const SHORT_PAGE_HEADER", &["crates/biha-core/src/wal/page_header.rs"]),
    ("\"pg_waldump\"", &["crates/bihactl/src/wal/dump.rs"]),
    // The other two files only look for this option on a command line.
    (
        "\"--single\"",
        &[
            "crates/bihactl/src/local_server/temporary/",
            "crates/bihactl/src/command/run/arguments.rs",
            "src/lifecycle/start/single_user.rs",
        ],
    ),
    ("ErrorReport::new", &["src/pg/report.rs"]),
    ("\\nHINT:", &["crates/biha-core/src/diagnostic.rs"]),
    ("\\nDETAIL:", &["crates/biha-core/src/diagnostic.rs", "crates/biha-core/src/protocol_texts.rs"]),
    ("Psql::start", &["src/members/", "src/verify/connection.rs"]),
    ("how_to_change: c", &["crates/biha-core/src/settings/table.rs"]),
];

#[test]
fn each_mechanism_stays_in_its_module() {
    let sources = product_sources();
    let mut wrong = Vec::new();
    for (file, code) in &sources {
        if ["xlp_", "XLP_", "XLogPageHeaderData"].iter().any(|name| code.contains(name)) {
            wrong.push(format!("{file} reads a WAL page header without biha_core::wal::PageHeader"));
        }
    }
    for (text, owners) in MECHANISMS {
        assert!(sources.iter().any(|(_, code)| code.contains(text)), "no file has {text}");
        for (file, code) in &sources {
            if code.contains(text) && !owners.iter().any(|owner| file.starts_with(owner)) {
                wrong.push(format!("{file} has {text}, which belongs to {}", owners[0]));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Whether a line of code has a `Result` whose error is a string.
fn has_string_error(line: &str) -> bool {
    line.match_indices("Result<").any(|(at, start)| {
        let mut depth = 1;
        let arguments = &line[at + start.len()..];
        let end = arguments.find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth == 0
        });
        end.is_some_and(|end| arguments[..end].ends_with(", String"))
    })
}

#[test]
fn errors_for_people_are_diagnostics() {
    assert!(has_string_error("fn f() -> Result<Vec<u8>, String> {"));
    assert!(!has_string_error("fn f() -> Result<BTreeMap<u8, String>> {"));
    // These errors are a released format between members, and the name of an unknown placeholder.
    let exceptions = ["Result<Vec<Relation>, String>", "fn expand("];
    let mut wrong = Vec::new();
    for (file, code) in product_sources() {
        for line in code.lines().filter(|line| has_string_error(line)) {
            if !exceptions.iter().any(|exception| line.contains(exception)) {
                wrong.push(format!("{file}: {line}"));
            }
        }
    }
    assert!(wrong.is_empty(), "use biha_core::Diagnostic:\n{}", wrong.join("\n"));
}

#[test]
fn a_scenario_damages_every_record() {
    let scenario = include_str!("../scenarios/repairs/damaged_records.rs");
    let mut records = BTreeSet::new();
    for (_, code) in product_sources() {
        // A record is a constant whose first argument is its path.
        for (at, _) in code.match_indices(": Record<") {
            let definition = code[at..].split(';').next().unwrap();
            if let Some((_, rest)) = definition.rsplit_once("paths::") {
                records.insert(rest.split([',', ')']).next().unwrap().to_owned());
            }
        }
    }
    assert!(records.len() > 20, "only {records:?} were found");
    records.retain(|record| !scenario.contains(&format!("paths::{record},")));
    assert_eq!(records, BTreeSet::new(), "add these records to damaged_records.rs");
}

/// The paths that `text` begins with: one, or those of a `use` list.
fn leading_paths(text: &str) -> Vec<Vec<&str>> {
    if let Some(list) = text.strip_prefix('{') {
        let members = top_names(list).into_iter().filter(|member| !member.is_empty());
        return members.flat_map(leading_paths).collect();
    }
    let (name, rest) =
        text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    match rest.strip_prefix("::") {
        Some(rest) => leading_paths(rest).into_iter().map(|path| [vec![name], path].concat()).collect(),
        None => vec![vec![name]],
    }
}

/// What the code of a module names through `crate::` and `super::`, as paths from the crate's root.
fn named_paths<'a>(module: &[&'a str], code: &'a str) -> Vec<Vec<&'a str>> {
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let starts = starts.filter(|(at, _)| !code[..*at].ends_with("super::"));
    let resolve = |path: Vec<&'a str>| {
        let mut resolved = module.to_vec();
        for name in path {
            match name {
                "crate" => resolved.clear(),
                "super" => resolved.truncate(resolved.len().saturating_sub(1)),
                "self" => {}
                name => resolved.push(name),
            }
        }
        resolved
    };
    starts.flat_map(|(at, _)| leading_paths(&code[at..])).map(resolve).collect()
}

/// The layers of bihactl, from the bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Base,
    Operation,
    Command,
    Dispatch,
}

/// A module at the top of bihactl, an operation, or a command.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    layer: Layer,
    name: String,
}

impl Part {
    fn of(path: &[&str]) -> Part {
        let (layer, length) = match path {
            ["cli" | "main", ..] => (Layer::Dispatch, 1),
            ["command", group, ..] if COMMAND_GROUPS.contains(group) => (Layer::Command, 3),
            ["command", ..] => (Layer::Command, 2),
            ["ops", ..] => (Layer::Operation, 2),
            _ => (Layer::Base, 1),
        };
        Part { layer, name: path[..length.min(path.len())].join("::") }
    }
}

/// Each part of bihactl with each other part that it uses, and a file in which it does.
fn uses_in_bihactl() -> BTreeMap<(Part, Part), String> {
    let source = root().join("crates/bihactl/src");
    let mut uses = BTreeMap::new();
    for (path, code) in sources(&source).iter().filter(|(path, _)| !path.ends_with("tests.rs")) {
        let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
        let module: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let user = Part::of(&module);
        let used = named_paths(&module, code).into_iter().map(|path| Part::of(&path));
        uses.extend(used.filter(|used| *used != user).map(|used| ((user.clone(), used), file.to_owned())));
    }
    assert!(uses.len() > 200, "only {} uses were found", uses.len());
    uses
}

fn describe(uses: &BTreeMap<(Part, Part), String>) -> String {
    let lines = uses.iter().map(|((_, used), file)| format!("{file} uses {}", used.name));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn no_part_of_bihactl_uses_a_higher_layer_and_no_command_uses_another() {
    let mut wrong = uses_in_bihactl();
    wrong.retain(|(user, used), _| {
        used.layer > user.layer || used.layer == Layer::Command && user.layer == Layer::Command
    });
    assert!(wrong.is_empty(), "{}", describe(&wrong));
}

/// The uses that lie on a cycle, or between two cycles.
fn cycles<T: Clone + Ord>(mut uses: BTreeMap<(T, T), String>) -> BTreeMap<(T, T), String> {
    // A part of a cycle both uses and is used. Removing all other parts repeatedly leaves only cycles.
    loop {
        let (users, used): (BTreeSet<T>, BTreeSet<T>) = uses.keys().cloned().unzip();
        let before = uses.len();
        uses.retain(|(from, to), _| used.contains(from) && users.contains(to));
        if uses.len() == before {
            return uses;
        }
    }
}

/// The source directories of the product's crates, and that of the test harness.
const CRATES: [&str; 7] = [
    "src",
    "crates/biha-core/src",
    "crates/biha-health/src",
    "crates/biha-io/src",
    "crates/biha-pgdata/src",
    "crates/bihactl/src",
    "pg_test/cluster/src",
];

/// A folder's `mod.rs` and its modules may use each other.
#[test]
fn the_modules_of_no_folder_form_a_cycle() {
    for name in CRATES {
        let source = root().join(name);
        let mut uses_by_folder: BTreeMap<String, BTreeMap<(String, String), String>> = BTreeMap::new();
        for (path, code) in sources(&source) {
            let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
            // Each program of the harness is a crate.
            if file.ends_with("tests.rs") || file.starts_with("bin/") {
                continue;
            }
            let module: Vec<&str> =
                file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
            for used in named_paths(&module, &code) {
                let common = module.iter().zip(&used).take_while(|(own, other)| own == other).count();
                if let (Some(from), Some(to)) = (module.get(common), used.get(common)) {
                    let uses = uses_by_folder.entry(module[..common].join("/")).or_default();
                    uses.insert(((*from).to_owned(), (*to).to_owned()), file.to_owned());
                }
            }
        }
        assert!(!uses_by_folder.is_empty(), "no use was found in {name}");
        for (folder, uses) in uses_by_folder {
            assert_eq!(cycles(uses), BTreeMap::new(), "in {name}/{folder}");
        }
    }
}

#[test]
fn relative_paths_and_nested_lists_are_resolved() {
    let code = "use crate::{\n    ops::{self, settle::wait},\n    ui,\n};\npub(super) fn f() { super::super::off::on(); super::g() }";
    let paths = named_paths(&["command", "operate", "drill", "load"], code);
    let paths: Vec<String> = paths.iter().map(|path| path.join("::")).collect();
    assert_eq!(
        paths,
        ["ops", "ops::settle::wait", "ui", "command::operate::off::on", "command::operate::drill::g"]
    );
}

/// The help, whose examples have their own test, and the type that builds command lines.
const MAY_SPELL_COMMANDS: [&str; 2] = ["cli/", "hint/"];

/// Other programs that hints name.
const PROGRAMS: [&str; 12] = [
    "chmod",
    "chown",
    "install",
    "pg_ctl",
    "pg_ctlcluster",
    "pg_dump",
    "psql",
    "reindexdb",
    "rm",
    "sudo",
    "systemctl",
    "vacuumdb",
];

/// Phrases that name a command without asking the operator to type it as it stands.
const MENTIONS: &[&str] = &[
    "\"bihactl run\"",
    "\"bihactl vip\"",
    "\"bihactl proxy\"",
    "\"bihactl generate ",
    "since \"bihactl off\"",
    "does not start before \"bihactl on\"",
    "Until \"bihactl on\"",
    "an interrupted \"bihactl on\"",
    "Repeat \"bihactl upgrade\"",
    "waiting for \"bihactl upgrade\"",
    "another \"bihactl upgrade\"",
    "another bihactl add has begun",
    "bihactl proxy could not",
    "bihactl verify-wal was not run",
    "See the log of the proxy, and \"bihactl status\"",
    // In files and in SQL.
    "\"bihactl on\" lets this server start",
    "'Run bihactl lost again.'",
    "trial of bihactl upgrade",
    "Delete this line only after \"bihactl remove -D\"",
    "see \"bihactl add --from-backup\"",
    "hashtext('bihactl add')",
    "bihactl add [OPTIONS]",
];

/// Whole lines that are names, and no commands.
const NAMES: [&str; 5] =
    ["bihactl run", "bihactl proxy", "bihactl vip {}", "bihactl {name}", "bihactl verify-wal: "];

/// The string literals of Rust code, including those in macros.
fn literals(code: &str) -> Vec<String> {
    fn collect(tokens: TokenStream, found: &mut Vec<String>) {
        for token in tokens {
            match token {
                TokenTree::Group(group) => collect(group.stream(), found),
                TokenTree::Literal(literal) if let Lit::Str(text) = Lit::new(literal.clone()) => {
                    found.push(text.value())
                }
                _ => {}
            }
        }
    }
    let mut found = Vec::new();
    collect(code.parse().unwrap(), &mut found);
    found
}

/// Whether a line of text has one of bihactl's `commands`, or another program with an argument.
fn spells_command(line: &str, commands: &BTreeSet<&str>) -> bool {
    let is_comment_in_file = line.trim_start().starts_with(['#', ';']);
    if is_comment_in_file || NAMES.contains(&line) {
        return false;
    }
    let line = MENTIONS.iter().fold(line.to_owned(), |line, mention| line.replace(mention, "…"));
    let words: Vec<&str> = line.split(' ').collect();
    words.windows(2).any(|pair| {
        let program = pair[0].rsplit(['"', '(', '/']).next().unwrap();
        let name = pair[1].trim_end_matches(|c: char| !c.is_alphanumeric());
        let name = name.split(['{', '"']).next().unwrap();
        let is_value = pair[1].starts_with(['-', '{']);
        match program {
            "bihactl" => is_value || commands.contains(name),
            "sudo" | "patronictl" => true,
            _ => {
                let is_action = ["start", "stop", "restart", "reload", "promote"].contains(&name);
                PROGRAMS.contains(&program) && (is_value || is_action)
            }
        }
    })
}

/// The names of bihactl's commands, from its reference page.
fn commands(reference: &str) -> BTreeSet<&str> {
    let headings = reference.lines().filter_map(|line| line.strip_prefix("## bihactl "));
    let names = headings
        .flat_map(|heading| heading.split([' ', ',']))
        .filter(|word| !["", "and", "bihactl"].contains(word));
    names.chain(["cluster", "node"]).collect()
}

#[test]
fn no_text_of_bihactl_spells_out_a_command_line() {
    let reference = fs::read_to_string(root().join("docs/reference/bihactl.md")).unwrap();
    let (commands, source) = (commands(&reference), root().join("crates/bihactl/src"));
    assert!(["status", "off", "on"].iter().all(|name| commands.contains(name)), "{commands:?}");
    let mut wrong = Vec::new();
    for (path, code) in sources(&source).iter().filter(|(path, _)| !path.ends_with("tests.rs")) {
        let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
        if MAY_SPELL_COMMANDS.iter().any(|exempt| file.starts_with(exempt)) {
            continue;
        }
        let is_help = |line: &&str| line.trim_start().starts_with("#[command(") && line.ends_with(")]");
        for text in literals(&code.lines().filter(|line| !is_help(line)).collect::<Vec<_>>().join("\n")) {
            let lines = text.lines().filter(|line| spells_command(line, &commands));
            wrong.extend(lines.map(|line| format!("{file}: {line}")));
        }
    }
    assert!(wrong.is_empty(), "build these with bihactl's module \"hint\":\n{}", wrong.join("\n"));
}

#[test]
fn a_command_line_is_found_in_a_literal() {
    let spells = |code: &str| {
        let texts = literals(code);
        texts.iter().flat_map(|text| text.lines()).any(|line| spells_command(line, &BTreeSet::from(["on"])))
    };
    for code in [
        "f('\"', \"Run \\\"bihactl \\\n    on\\\".\")",
        r#"format!("Type: bihactl on{options}")"#,
        r#"format!("{}/pg_ctl -D {dir} stop")"#,
        r##"r#"psql -c "SELECT""#"##,
    ] {
        assert!(spells(code), "{code}");
    }
    for code in [r#"bihactl("on") // "bihactl on""#, r#""bihactl turns it on, with pg_ctl or systemctl.""#] {
        assert!(!spells(code), "{code}");
    }
}

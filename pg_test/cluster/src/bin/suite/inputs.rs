//! The inputs of each test, and their fingerprint. `RESUME=1` reuses a result only if that fingerprint is unchanged.
//!
//! A needless input only repeats a test, whereas a missing input hides a failure. So the groups of files are coarse, except for the
//! scenarios' sources and the manual's pages, which change most often.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::time::SystemTime;
use std::{env, fs, io};

use anyhow::{Context, Result};
use biha_cluster_tests::run::{base_directory, find_bihactl, output, private_directory, run};
use twox_hash::XxHash3_64;

use crate::project;

const HARNESS: &str = "pg_test/cluster/src/";
const RUNNER: &str = "pg_test/cluster/src/bin/";
/// The file that sets the depth and the seeds of the short proofs.
const PLAN: &str = "pg_test/cluster/src/bin/suite/plan.rs";
const SCENARIOS: &str = "pg_test/cluster/tests/scenarios/";
/// The root of the scenarios' modules. Its list of modules is no input, so that a new file does not repeat all scenarios.
const SCENARIOS_ROOT: &str = "pg_test/cluster/tests/scenarios/main.rs";
/// The files that only select tests or start the runner.
const SELECTIONS: [&str; 5] = [
    ".ci/",
    ".github/",
    "pg_test/cluster/check-scenarios",
    "pg_test/cluster/ci-omissions",
    "pg_test/cluster/long-scenarios",
];
/// The variables that name the installations of PostgreSQL.
const SERVERS: [&str; 3] = ["PG_CONFIG", "BIHA_SERVER_CONFIG", "NEWEST_PG_CONFIG"];

/// What the result of a test depends on. All kinds but `Proof` include the library, bihactl, PostgreSQL and the scripts.
#[derive(Clone, Copy, Debug)]
pub enum Dependencies<'a> {
    /// Every file of the checkout.
    Everything,
    /// This test program, and the tests of the core and of the fuzz targets with their data.
    Proof(&'a Path),
    /// This test program, which starts servers.
    Program(&'a Path),
    /// The manual and the crates' sources, from which a package is made and tested.
    Package,
    /// The harness, the file of the scenario with this name, the files that it uses, and the pages that those name.
    Scenario(&'a str),
}

/// A file of the checkout.
#[derive(Debug, Default)]
struct Source {
    /// `None` if the file has changed since the build began, so that the programs may not match it.
    hash: Option<u64>,
    file: Option<Rc<Path>>,
    /// The environment variables that are set, and that this Rust file names.
    variables: Vec<(String, String)>,
    /// The modules and pages that this file of the scenarios uses.
    uses: BTreeSet<String>,
}

/// The state of all inputs at the beginning of a run.
#[derive(Debug, Default)]
pub struct Inputs {
    /// By their paths in the checkout. Without git the files are unknown, and no result is reused.
    sources: BTreeMap<String, Source>,
    programs: BTreeMap<PathBuf, u64>,
    /// The hash of the library, bihactl and the versions of PostgreSQL.
    installation: u64,
    build_start: Option<SystemTime>,
    /// The files of each fingerprint.
    files: BTreeMap<u64, Vec<Rc<Path>>>,
}

impl Inputs {
    /// Reads the checkout and the installation. `build_start` is the time at which the build of the tests began.
    pub fn read(build_start: SystemTime) -> Result<Inputs> {
        let mut git = Command::new("git");
        git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(project());
        let listing = output(&mut git).map(|listed| listed.stdout).unwrap_or_default();
        let mut contents = BTreeMap::new();
        let mut changed = Vec::new();
        for path in String::from_utf8_lossy(&listing).split_terminator('\0') {
            let file = project().join(path);
            match fs::read(&file) {
                Ok(bytes) => contents.insert(path.to_owned(), bytes),
                // git also lists deleted files, and links to directories.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) =>
                {
                    continue;
                }
                Err(error) => return Err(error).with_context(|| format!("could not read {path}")),
            };
            if file.metadata()?.modified()? > build_start {
                changed.push(path.to_owned());
            }
        }
        let mut inputs = Inputs::of(&contents, &environment());
        for path in changed {
            inputs.sources.entry(path).or_default().hash = None;
        }
        inputs.installation = installation()?;
        inputs.build_start = Some(build_start);
        Ok(inputs)
    }

    fn of(contents: &BTreeMap<String, Vec<u8>>, environment: &BTreeMap<String, String>) -> Inputs {
        let mut sources = BTreeMap::new();
        for (path, bytes) in contents {
            let mut source = Source { hash: Some(XxHash3_64::oneshot(bytes)), ..Source::default() };
            source.file = Some(project().join(path).into());
            if is_test_source(path) {
                let text = String::from_utf8_lossy(bytes);
                let words: BTreeSet<&str> = text.split('"').collect();
                let named = environment.iter().filter(|(name, _)| words.contains(name.as_str()));
                source.variables = named.map(|(name, value)| (name.clone(), value.clone())).collect();
                if path == SCENARIOS_ROOT {
                    let rest: String = text.lines().filter(|line| !line.starts_with("mod ")).collect();
                    source.hash = Some(XxHash3_64::oneshot(rest.as_bytes()));
                } else if path.starts_with(SCENARIOS) {
                    source.uses = used_files(&text, contents);
                }
            }
            sources.insert(path.clone(), source);
        }
        Inputs { sources, ..Inputs::default() }
    }

    /// The fingerprint of a test's inputs, or `None` if one of them is unknown.
    pub fn fingerprint(&mut self, dependencies: Dependencies) -> Result<Option<u64>> {
        if self.sources.is_empty() {
            return Ok(None);
        }
        let mut hasher = DefaultHasher::new();
        if let Dependencies::Proof(program) | Dependencies::Program(program) = dependencies {
            self.program(program)?.hash(&mut hasher);
        }
        if !matches!(dependencies, Dependencies::Proof(_)) {
            self.installation.hash(&mut hasher);
        }
        let own = match dependencies {
            Dependencies::Scenario(name) => self.scenario_files(name),
            _ => BTreeSet::new(),
        };
        let is_input = |path: &str| match dependencies {
            Dependencies::Everything => true,
            Dependencies::Proof(_) => {
                path.starts_with("crates/biha-core/") || path.starts_with("fuzz/") || path == PLAN
            }
            Dependencies::Program(_) => is_common_input(path),
            Dependencies::Package => is_common_input(path) || is_page(path) || path.starts_with("crates/"),
            Dependencies::Scenario(_) => is_common_input(path) || is_harness(path) || own.contains(path),
        };
        let mut files = Vec::new();
        for (path, source) in self.sources.iter().filter(|(path, _)| is_input(path)) {
            let Some(hash) = source.hash else { return Ok(None) };
            (path, hash, &source.variables).hash(&mut hasher);
            files.extend(source.file.clone());
        }
        self.files.insert(hasher.finish(), files);
        Ok(Some(hasher.finish()))
    }

    /// Whether a file of this fingerprint has changed since the build began. Tests read scripts and examples while they run, so a pass
    /// would otherwise count for the earlier content when the change is reverted.
    pub fn has_changed(&self, fingerprint: u64) -> bool {
        let is_unchanged = |file: &Rc<Path>| {
            file.metadata()
                .and_then(|found| found.modified())
                .is_ok_and(|time| Some(time) <= self.build_start)
        };
        !self.files.get(&fingerprint).into_iter().flatten().all(is_unchanged)
    }

    fn program(&mut self, path: &Path) -> Result<u64> {
        if !self.programs.contains_key(path) {
            self.programs.insert(path.into(), hash_file(path)?);
        }
        Ok(self.programs[path])
    }

    /// The files of the scenario's subject, and all files that these use, directly or indirectly.
    fn scenario_files(&self, name: &str) -> BTreeSet<&str> {
        let mut pending: Vec<&str> = name
            .split("::")
            .take(2)
            .flat_map(|module| module_files(module, &self.sources))
            .map(String::as_str)
            .collect();
        let mut found = BTreeSet::new();
        while let Some(path) = pending.pop() {
            if found.insert(path) {
                pending.extend(self.sources[path].uses.iter().map(String::as_str));
            }
        }
        found
    }
}

fn is_page(path: &str) -> bool {
    path.starts_with("docs/") || path.ends_with(".md")
}

fn is_harness(path: &str) -> bool {
    path == SCENARIOS_ROOT || path.starts_with(HARNESS) && !path.starts_with(RUNNER)
}

/// The runner's own variables, such as `RESUME`, change no result.
fn is_test_source(path: &str) -> bool {
    let is_of_tests = path.starts_with("pg_test/") || path.starts_with("fuzz/") || path.contains("/tests/");
    path.ends_with(".rs") && is_of_tests && !path.starts_with(RUNNER)
}

/// Scripts, SQL, examples, manifests and other data. The extension's sources count too, because the library for the newest PostgreSQL
/// is built only later, and so do its in-server tests, which include the generator of their SQL script.
fn is_common_input(path: &str) -> bool {
    let is_elsewhere = path.starts_with("crates/") || path.starts_with("fuzz/");
    let is_selection = SELECTIONS.iter().any(|prefix| path.starts_with(prefix));
    let is_of_extension = path.starts_with("src/") || Path::new(path).parent() == Some(Path::new("pg_test"));
    is_of_extension || !(path.ends_with(".rs") || is_page(path) || is_elsewhere || is_selection)
}

/// The file of a top-level module of the scenarios, and those of its submodules.
fn module_files<'a, T>(
    module: &str,
    files: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = &'a String> + use<'a, T> {
    let (file, directory) = (format!("/{module}.rs"), format!("/{module}/"));
    // A folder with a file mod.rs is a group of subjects, which do not depend on each other.
    let is_group = files.contains_key(&format!("{SCENARIOS}{module}/mod.rs"));
    let scenarios = files
        .range(SCENARIOS.to_owned()..)
        .map(|(path, _)| path)
        .take_while(|path| path.starts_with(SCENARIOS));
    scenarios.filter(move |path| {
        !is_group && (path.ends_with(&file) || path[SCENARIOS.len() - 1..].contains(&directory))
    })
}

/// The modules that a text names after `crate::`, and the pages that its strings name.
fn used_files(text: &str, files: &BTreeMap<String, Vec<u8>>) -> BTreeSet<String> {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let mut used = BTreeSet::new();
    for rest in text.split("crate::").skip(1).chain(text.split("super::").skip(1)) {
        let (path, after) = rest.split_at(rest.find(|c| is_separator(c) && c != ':').unwrap_or(rest.len()));
        let list = after.strip_prefix('{').and_then(|list| list.split(';').next());
        for name in path.split("::").take(2).chain(list.unwrap_or_default().split(is_separator)) {
            used.extend(module_files(name, files).cloned());
        }
    }
    for string in text.split('"') {
        let path = string.trim_start_matches(['.', '/']);
        if is_page(path) && files.contains_key(path) {
            used.insert(path.to_owned());
        }
    }
    used
}

/// The variables of this process, without the name of the directory that each run creates.
fn environment() -> BTreeMap<String, String> {
    let directory = base_directory().display().to_string();
    let variables = env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().replace(&directory, ""))
    });
    variables.collect()
}

fn installation() -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    hash_file(&private_directory().join("current/libraries/biha.so"))?.hash(&mut hasher);
    hash_file(&find_bihactl()?)?.hash(&mut hasher);
    for variable in SERVERS {
        if let Some(pg_config) = env::var_os(variable).filter(|value| !value.is_empty()) {
            (variable, run(Command::new(pg_config).args(["--version", "--configure"]))?).hash(&mut hasher);
        }
    }
    Ok(hasher.finish())
}

fn hash_file(path: &Path) -> Result<u64> {
    let bytes = fs::read(path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(XxHash3_64::oneshot(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [(&str, &str); 15] = [
        ("pg_test/cluster/tests/scenarios/main.rs", "mod a;\n"),
        ("pg_test/cluster/tests/scenarios/a.rs", "use crate::{b::x, c};\nenv::var(\"SEED\")"),
        ("pg_test/cluster/tests/scenarios/a/part.rs", ""),
        ("pg_test/cluster/tests/scenarios/a_other.rs", ""),
        ("pg_test/cluster/tests/scenarios/b.rs", "crate::d::y(); crate::a::z()"),
        ("pg_test/cluster/tests/scenarios/c.rs", ""),
        ("pg_test/cluster/tests/scenarios/d.rs", "include_str!(\"../../../../docs/used.md\")"),
        ("pg_test/cluster/src/node.rs", ""),
        ("pg_test/cluster/src/bin/suite/main.rs", "\"RESUME\""),
        ("pg_test/cluster/ci-omissions", ""),
        ("docs/used.md", ""),
        ("docs/other.md", ""),
        ("scripts/test/isolated", ""),
        ("src/lib.rs", ""),
        ("pg_test/schema.rs", ""),
    ];

    fn inputs(changed: &str, variables: &[&str]) -> Inputs {
        let content = |(path, text): (&str, &str)| {
            let addition = if path == changed { "mod added;\n" } else { "" };
            (path.to_owned(), format!("{text}{addition}").into_bytes())
        };
        let environment = variables.iter().map(|name| (name.to_string(), "1".to_owned())).collect();
        Inputs::of(&FILES.into_iter().map(content).collect(), &environment)
    }

    fn scenario(mut inputs: Inputs) -> Option<u64> {
        inputs.fingerprint(Dependencies::Scenario("a::part::test")).unwrap()
    }

    #[test]
    fn a_scenario_depends_on_the_files_that_it_uses_and_on_no_other_scenario_or_page() {
        let unchanged = scenario(inputs("", &[]));
        let mut ignored = FILES.map(|(path, _)| path).to_vec();
        ignored.retain(|path| scenario(inputs(path, &[])) == unchanged);
        assert_eq!(
            ignored,
            [
                "pg_test/cluster/tests/scenarios/main.rs",
                "pg_test/cluster/tests/scenarios/a_other.rs",
                "pg_test/cluster/src/bin/suite/main.rs",
                "pg_test/cluster/ci-omissions",
                "docs/other.md",
            ]
        );
    }

    #[test]
    fn the_variables_that_a_test_reads_and_the_installation_are_inputs() {
        let unchanged = scenario(inputs("", &[]));
        assert_ne!(scenario(inputs("", &["SEED"])), unchanged);
        assert_eq!(scenario(inputs("", &["RESUME", "SHLVL"])), unchanged);
        assert_ne!(scenario(Inputs { installation: 1, ..inputs("", &[]) }), unchanged);
    }

    #[test]
    fn a_change_of_an_input_during_the_run_is_noticed() {
        let contents = BTreeMap::from([("Makefile".to_owned(), Vec::new())]);
        let mut inputs = Inputs::of(&contents, &BTreeMap::new());
        let fingerprint = inputs.fingerprint(Dependencies::Package).unwrap().unwrap();
        let modified = project().join("Makefile").metadata().unwrap().modified().unwrap();
        inputs.build_start = Some(modified);
        assert!(!inputs.has_changed(fingerprint));
        inputs.build_start = Some(modified - std::time::Duration::from_millis(1));
        assert!(inputs.has_changed(fingerprint));
    }

    #[test]
    fn an_unknown_input_leaves_no_fingerprint() {
        let mut edited = inputs("", &[]);
        edited.sources.get_mut("docs/used.md").unwrap().hash = None;
        assert_eq!(scenario(edited), None);
        assert_eq!(scenario(Inputs::default()), None);
    }
}

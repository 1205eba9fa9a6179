use std::path::PathBuf;

use super::*;

fn list(procedure: Procedure, action: Action) -> Vec<&'static str> {
    procedure.entries(action).collect()
}

/// The Rust files below a directory, without the files of unit tests.
fn sources(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(sources(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            found.push(path);
        }
    }
    Ok(found)
}

/// The entries of `pg_biha` that a text spells out. A name with a placeholder is left to the scenarios.
fn named_entries(text: &str) -> Vec<String> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "._-{*".contains(c);
    let names = text.split("pg_biha/").skip(1).filter_map(|rest| rest.split(|c| !is_in_name(c)).next());
    let names = names.map(|name| name.trim_end_matches('.'));
    names
        .filter(|name| !name.is_empty() && !name.contains('{'))
        .map(|name| format!("pg_biha/{name}"))
        .collect()
}

#[test]
fn each_entry_that_the_source_names_has_a_row() -> io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = sources(&root.join("src"))?;
    for member in fs::read_dir(root.join("crates"))? {
        files.extend(sources(&member?.path().join("src"))?);
    }
    let mut named = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file)?;
        let code = text.split("\nmod tests {").next().unwrap_or_default();
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        named.extend(lines.flat_map(named_entries).map(|path| (path, file.clone())));
    }
    assert!(named.iter().any(|(path, _)| path == paths::STATE));
    named.retain(|(path, _)| !has_row(path));
    assert!(named.is_empty(), "crates/biha-pgdata/src/table.rs needs a row for each of {named:#?}");
    Ok(())
}

#[test]
fn only_entries_of_biha_without_a_row_are_unknown() -> io::Result<()> {
    let data = tempfile::tempdir()?;
    fs::create_dir(data.path().join(paths::DIR))?;
    let unknown = ["biha.new", "pg_biha/biha.state2"];
    let others = ["notes.txt", paths::STATE, "pg_biha/biha.state.tmp", "pg_biha/server.conf.spare1"];
    unknown.iter().chain(&others).try_for_each(|path| fs::write(data.path().join(path), ""))?;
    assert_eq!(unknown_entries(data.path())?, unknown);
    Ok(())
}

#[test]
fn a_copy_loses_the_secrets_of_former_clusters_and_a_removal_keeps_them() -> io::Result<()> {
    let data = tempfile::tempdir()?;
    ["base", "pg_biha.removed", "pg_biha.removed.2"]
        .iter()
        .try_for_each(|name| fs::create_dir(data.path().join(name)))?;
    for procedure in [Procedure::Add, Procedure::Restore, Procedure::Clone] {
        let mut removed = procedure.present(Remove, data.path())?;
        removed.sort();
        assert_eq!(removed, ["pg_biha.removed", "pg_biha.removed.2"]);
    }
    assert!(Procedure::Removal.present(Remove, data.path())?.is_empty());
    Ok(())
}

#[test]
fn no_row_contradicts_another() {
    for (at, entry) in TABLE.iter().enumerate() {
        let path = entry.path;
        assert!(TABLE[..at].iter().all(|earlier| earlier.path != path), "{path} has two rows");
        let parent =
            path.rsplit_once('/').map(|(parent, _)| TABLE[..at].iter().find(|row| row.path == parent));
        assert!(!matches!(parent, Some(None)), "{path} precedes its directory");
        for (column, action) in entry.actions.into_iter().enumerate() {
            match parent.flatten().map(|parent| parent.actions[column]) {
                None => assert_ne!(action, Parent, "{path}"),
                Some(Replace | Remove | Empty) => assert_eq!(action, Parent, "{path}"),
                Some(_) => {}
            }
            // These procedures use `present`, which expands patterns but reads no subdirectory.
            let procedures = [Procedure::Add, Procedure::Restore, Procedure::Clone, Procedure::Removal];
            if action == Remove && procedures.iter().any(|procedure| *procedure as usize == column) {
                assert!(!path.contains('/'), "{path} is in a subdirectory");
            } else {
                assert!(!path.ends_with('*') || matches!(action, Keep | Parent | Step), "{path} is no name");
            }
        }
    }
}

/// A re-clone takes over from an interrupted rewind, and both move the files back with the same code.
#[test]
fn both_repairs_replace_the_same_entries() {
    assert_eq!(list(Procedure::RestoreInPlace, Replace), list(Procedure::Reclone, Replace));
    assert_eq!(list(Procedure::Rewind, Replace), list(Procedure::Reclone, Replace));
}

#[test]
fn an_upgrade_moves_the_control_file_first() {
    assert_eq!(Procedure::Upgrade.entries(Replace).next(), Some("global"));
}

/// Changing a cell to an action that its procedure does not read would have no effect.
#[test]
fn each_procedure_has_only_the_lists_that_it_reads() {
    let read: [(Procedure, &[Action]); 8] = [
        (Procedure::Rewind, &[Replace]),
        (Procedure::Reclone, &[Replace, Remove]),
        (Procedure::Add, &[Remove]),
        (Procedure::Restore, &[Remove]),
        (Procedure::Clone, &[Remove, Empty]),
        (Procedure::Upgrade, &[Replace, Remove]),
        (Procedure::Removal, &[Remove]),
        (Procedure::RestoreInPlace, &[Replace, Remove]),
    ];
    for (procedure, actions) in read {
        for action in [Replace, Remove, Empty] {
            assert_eq!(
                list(procedure, action).is_empty(),
                !actions.contains(&action),
                "{procedure:?} {action:?}"
            );
        }
    }
}

//! The extension's SQL scripts. The server has the objects that the code declares: those that `sql/` makes must be the same.

use std::collections::BTreeSet;

use pgrx::prelude::*;

/// The script of this version.
const NEWEST: &str = include_str!(concat!("../sql/biha--", env!("CARGO_PKG_VERSION"), ".sql"));
/// From the first version to this one: the script that creates the objects, then those that update them.
const UPDATED: [&str; 8] = [
    include_str!("../sql/biha--0.1.0.sql"),
    include_str!("../sql/biha--0.1.0--0.2.0.sql"),
    include_str!("../sql/biha--0.2.0--0.3.0.sql"),
    include_str!("../sql/biha--0.3.0--0.4.0.sql"),
    include_str!("../sql/biha--0.4.0--0.5.0.sql"),
    include_str!("../sql/biha--0.5.0--0.6.0.sql"),
    include_str!("../sql/biha--0.6.0--0.7.0.sql"),
    include_str!("../sql/biha--0.7.0--0.8.0.sql"),
];

fn objects() -> BTreeSet<String> {
    Spi::connect(|client| {
        let lines = client.select(include_str!("objects.sql"), None, &[]).unwrap();
        lines.map(|line| line.get(1).unwrap().unwrap()).collect()
    })
}

/// Runs the scripts in an empty schema, as CREATE EXTENSION and ALTER EXTENSION do, and compares what is there then.
fn expect_declared(scripts: &[&str], what_to_do: &str) {
    let declared = objects();
    assert!(declared.iter().any(|line| line.contains("status_v")), "{declared:#?}");
    Spi::run("ALTER SCHEMA biha RENAME TO declared; CREATE SCHEMA biha; SET LOCAL search_path = biha")
        .unwrap();
    for script in scripts {
        // PostgreSQL allows this function only in CREATE EXTENSION and ALTER EXTENSION.
        let script: Vec<&str> =
            script.lines().filter(|line| !line.contains("pg_extension_config_dump")).collect();
        Spi::run(&script.join("\n").replace("MODULE_PATHNAME", "$libdir/biha")).unwrap();
    }
    Spi::run("RESET search_path").unwrap();
    let made = objects();
    let missing: Vec<_> = declared.difference(&made).collect();
    let other: Vec<_> = made.difference(&declared).collect();
    assert!(
        missing.is_empty() && other.is_empty(),
        "{what_to_do}\nonly in the code: {missing:#?}\nonly in sql/: {other:#?}"
    );
}

/// The tests that run in the server.
#[pg_schema]
mod tests {
    use super::*;

    #[pg_test]
    fn the_newest_script_has_what_the_code_declares() {
        expect_declared(&[NEWEST], "run \"make sql\"");
    }

    #[pg_test]
    fn an_update_gives_what_a_new_installation_has() {
        expect_declared(&UPDATED, "add to the newest update script in sql/ what it lacks");
    }

    #[pg_test]
    fn the_control_file_names_this_version() {
        let control = include_str!("../biha.control");
        let line = format!("default_version = '{}'", env!("CARGO_PKG_VERSION"));
        assert!(control.lines().any(|found| found == line), "{control}");
    }
}

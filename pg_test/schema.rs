//! Prints the SQL script that the code declares. pgrx puts what the code declares into a section of the library, which
//! `scripts/build/sql-script` passes to this program.

use std::io::{Read, stdin, stdout};

use pgrx_sql_entity_graph::{ControlFile, PgrxSql, SqlGraphEntity, section};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut declared = Vec::new();
    stdin().read_to_end(&mut declared)?;
    let mut entities = section::decode_entities(&declared)?;
    if !std::env::args().any(|argument| argument == "--with-tests") {
        entities.retain(|entity| !is_test(entity));
    }
    let control = ControlFile::from_str(include_str!("../biha.control"))?;
    entities.push(SqlGraphEntity::ExtensionRoot(control));
    let mut script = PgrxSql::build(entities.into_iter(), "biha".to_owned(), false)?;
    // pgrx-tests creates the schema `tests` before the extension.
    script.shared_test_schema = true;
    script.write(&mut stdout())?;
    Ok(())
}

/// Whether it belongs to the tests in the server: functions in modules named `tests`, each the schema `tests`.
fn is_test(entity: &SqlGraphEntity) -> bool {
    let module = match entity {
        SqlGraphEntity::Schema(schema) => schema.module_path,
        SqlGraphEntity::Function(function) => function.module_path,
        _ => return false,
    };
    module.ends_with("::tests")
}

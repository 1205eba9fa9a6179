//! Generates the script of the stand-in extension, which needs no library.
//!
//! It has the real views and privileges. `simulated.sql` defines the functions whose answers the tests need. Any other routine that the
//! views or privileges name gets its declaration from the install script, and an empty body.

const INSTALL_SCRIPT: &str =
    include_str!(concat!("../../../../../sql/biha--", env!("CARGO_PKG_VERSION"), ".sql"));
const SIMULATED: &str = include_str!("simulated.sql");
const TABLES: &str = include_str!("../../../../../sql/upgrade_tasks.sql");
const VIEWS_AND_GRANTS: &str =
    concat!(include_str!("../../../../../sql/views.sql"), include_str!("../../../../../sql/grants.sql"));
/// Further functions that bihactl calls, and that may return nothing.
const CALLED: [&str; 2] = ["biha.problems(", "biha.client_rule_lines("];

pub fn script() -> String {
    let empty: String = INSTALL_SCRIPT.split("CREATE ").filter_map(empty_routine).collect();
    [&empty, SIMULATED, TABLES, VIEWS_AND_GRANTS].concat()
}

/// `None` unless the text after CREATE declares a routine of the library that is needed and not simulated.
fn empty_routine(statement: &str) -> Option<String> {
    let (declaration, _) = statement.split_once("LANGUAGE c")?;
    let mention = format!("biha.{}(", declaration.split('"').nth(1)?);
    let has_value = declaration.starts_with("FUNCTION") && !declaration.contains("RETURNS TABLE");
    let body = if has_value { "RETURN NULL;" } else { "" };
    ((VIEWS_AND_GRANTS.contains(&mention) || CALLED.contains(&mention.as_str()))
        && !SIMULATED.contains(&mention))
    .then(|| format!("CREATE {declaration} LANGUAGE plpgsql AS 'BEGIN {body} END';\n"))
}

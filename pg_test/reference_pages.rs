//! The reference pages in `docs/` have every function and every setting, and no setting that does not exist.

use pgrx::prelude::*;

const FUNCTIONS: &str = include_str!("../docs/reference/sql.md");
const SETTINGS: &str = include_str!("../docs/reference/configuration.md");
const EFFECTS: &str = include_str!("../docs/reference/files-and-effects.md");

fn names(sql: &str) -> Vec<String> {
    Spi::connect(|client| {
        client.select(sql, None, &[]).unwrap().map(|row| row.get(1).unwrap().unwrap()).collect()
    })
}

/// The tests that run in the server.
#[pg_schema]
mod tests {
    use super::*;

    #[pg_test]
    fn every_function_is_in_the_reference() {
        let there =
            names("SELECT DISTINCT proname::text FROM pg_proc WHERE pronamespace = 'biha'::regnamespace");
        assert!(there.len() > 20, "{there:?}");
        let missing = there.iter().filter(|name| !FUNCTIONS.contains(&format!("{name}(")));
        let missing: Vec<&String> = missing.collect();
        assert!(missing.is_empty(), "docs/reference/sql.md does not have {missing:?}");
    }

    #[pg_test]
    fn every_setting_is_in_the_reference() {
        let there = names("SELECT name FROM pg_settings WHERE name LIKE 'biha.%'");
        assert!(there.len() > 20, "{there:?}");
        // Those of the cluster stand there without the prefix.
        let has = |name: &String| {
            let short = name.trim_start_matches("biha.");
            SETTINGS.contains(&format!("`{name}`")) || SETTINGS.contains(&format!("\n| `{short}` |"))
        };
        let missing: Vec<&String> = there.iter().filter(|name| !has(name)).collect();
        assert!(missing.is_empty(), "docs/reference/configuration.md does not have {missing:?}");
    }

    #[pg_test]
    fn every_setting_in_the_reference_exists() {
        // The names of some files look like those of settings.
        let (effects, _files) = EFFECTS.split_once("\n## Files in the data directory\n").unwrap();
        let lines = SETTINGS.lines().chain(effects.lines());
        let rows = lines.filter_map(|line| line.strip_prefix("| `biha.")?.split('`').next());
        let named: Vec<&str> = rows.collect();
        assert!(named.len() > 15, "{named:?}");
        for name in named {
            let sql = format!("SELECT current_setting('biha.{name}', true) IS NOT NULL");
            assert_eq!(Spi::get_one(&sql).unwrap(), Some(true), "biha.{name} is in the reference");
        }
    }
}

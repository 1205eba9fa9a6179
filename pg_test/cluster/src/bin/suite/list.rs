//! The files in `pg_test/cluster` that select tests. Each line is a full name, or the beginning of names if it ends with "::".

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::project;

/// The names that a file selects, in its order. A renamed test would leave the list unnoticed, so each line must select something.
pub fn read(file: &str, all: &[String]) -> Result<Vec<String>> {
    let path = project().join("pg_test/cluster").join(file);
    let text = fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))?;
    select(&text, all).with_context(|| format!("in pg_test/cluster/{file}"))
}

fn select(list: &str, all: &[String]) -> Result<Vec<String>> {
    let mut selected = Vec::new();
    for line in list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let matches =
            |name: &&String| if line.ends_with("::") { name.starts_with(line) } else { *name == line };
        let before = selected.len();
        selected.extend(all.iter().filter(matches).cloned());
        ensure!(selected.len() > before, "there is no test \"{line}\"");
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_a_test_or_a_file() {
        let all = ["a::one", "a::one_more", "b::two", "b::three"].map(String::from);
        assert_eq!(
            select("# comment\r\nb::\r\n\r\na::one\r\n", &all).unwrap(),
            ["b::two", "b::three", "a::one"]
        );
        assert!(select("a::on\n", &all).is_err());
    }
}

//! Patroni's configuration: the node's YAML files, and the copy of the dynamic configuration in the data directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;

use crate::conf::is_true;

/// A first line with which Patroni does not start, because no YAML token begins with "@".
pub const GUARD: &str = "@biha manages this server, so Patroni must not start. Delete this line only after \"bihactl remove -D\".\n";

/// The environment variables that override the keys which a conversion needs.
const VARIABLES: [(&str, &[&str]); 12] = [
    ("PATRONI_NAME", &["name"]),
    ("PATRONI_SCOPE", &["scope"]),
    ("PATRONI_RESTAPI_LISTEN", &["restapi", "listen"]),
    ("PATRONI_RESTAPI_CERTFILE", &["restapi", "certfile"]),
    ("PATRONI_RESTAPI_KEYFILE", &["restapi", "keyfile"]),
    ("PATRONI_RESTAPI_VERIFY_CLIENT", &["restapi", "verify_client"]),
    ("PATRONI_CTL_CERTFILE", &["ctl", "certfile"]),
    ("PATRONI_CTL_KEYFILE", &["ctl", "keyfile"]),
    ("PATRONI_POSTGRESQL_DATA_DIR", &["postgresql", "data_dir"]),
    ("PATRONI_POSTGRESQL_CONNECT_ADDRESS", &["postgresql", "connect_address"]),
    ("PATRONI_SUPERUSER_USERNAME", &["postgresql", "authentication", "superuser", "username"]),
    ("PATRONI_SUPERUSER_PASSWORD", &["postgresql", "authentication", "superuser", "password"]),
];

#[derive(Default)]
pub struct Config {
    /// The file that gets the [`GUARD`].
    pub first_file: PathBuf,
    pub local: Value,
    pub dynamic: Value,
}

impl Config {
    /// `path` is a file or a directory, as for Patroni.
    pub fn read(path: &Path, environment: &BTreeMap<String, String>, pgdata: &Path) -> Result<Config> {
        let files = yaml_files(path)?;
        let mut local = Value::Null;
        for file in &files {
            merge(
                &mut local,
                read_limited(file)
                    .and_then(|bytes| parse(&bytes))
                    .with_context(|| format!("could not read \"{}\"", file.display()))?,
            );
        }
        for (variable, keys) in VARIABLES {
            if let Some(value) = environment.get(variable).filter(|value| !value.is_empty()) {
                merge(
                    &mut local,
                    keys.iter()
                        .rfold(Value::from(value.as_str()), |inner, key| Value::from_iter([(*key, inner)])),
                );
            }
        }
        let cache = pgdata.join("patroni.dynamic.json");
        let dynamic = read_limited(&cache).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let dynamic = dynamic.with_context(|| {
            format!("could not read Patroni's dynamic configuration in \"{}\"", cache.display())
        })?;
        let first_file = files
            .into_iter()
            .next()
            .with_context(|| format!("\"{}\" contains no YAML file", path.display()))?;
        Ok(Config { first_file, local, dynamic })
    }

    /// A key of the section `postgresql`. The node's value replaces the cluster's.
    pub fn postgresql(&self, key: &str) -> &Value {
        self.local["postgresql"].get(key).unwrap_or(&self.dynamic["postgresql"][key])
    }

    pub fn tag(&self, name: &str) -> &Value {
        &self.local["tags"][name]
    }
}

fn yaml_files(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path).with_context(|| format!("could not read \"{}\"", path.display()))?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| {
        file.is_file() && file.extension().is_some_and(|ending| ending == "yml" || ending == "yaml")
    });
    files.sort();
    Ok(files)
}

/// The most values that aliases may repeat. Nested aliases grow exponentially.
const MAX_REPEATED: usize = 100_000;

fn read_limited(file: &Path) -> Result<Vec<u8>> {
    ensure!(fs::metadata(file)?.is_file(), "it is not a regular file");
    crate::files::read_small(fs::File::open(file)?)
}

fn parse(bytes: &[u8]) -> Result<Value> {
    ensure!(!bytes.contains(&0), "it is not in UTF-8, which Patroni requires too");
    let text = String::from_utf8_lossy(bytes);
    let options = serde_saphyr::options! { duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
    alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: MAX_REPEATED } };
    // The parser's message would quote the file, which contains passwords.
    let value: Value = serde_saphyr::from_str_with_options(
        text.trim_start_matches(GUARD).trim_start_matches('\u{feff}'),
        options,
    )
    .map_err(|error| {
        anyhow!(
            "it is not valid YAML, or has more than 64 levels or more than {MAX_REPEATED} values that aliases repeat{}",
            error.location().map(|place| format!(", near line {}", place.line())).unwrap_or_default()
        )
    })?;
    ensure!(value.is_object(), "it does not contain a mapping");
    Ok(value)
}

/// A later file overrides an earlier file key by key, and null removes a key.
fn merge(base: &mut Value, patch: Value) {
    match (base, patch) {
        (Value::Object(base), Value::Object(patch)) => {
            for (key, value) in patch {
                match value {
                    Value::Null => drop(base.remove(&key)),
                    value => merge(base.entry(key).or_insert(Value::Null), value),
                }
            }
        }
        (base, patch) => *base = patch,
    }
}

/// A scalar as text.
pub fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

pub fn is_on(value: &Value) -> bool {
    text(value).is_some_and(|text| is_true(&text))
}

pub fn integer(value: &Value) -> Option<i32> {
    text(value)?.trim().parse().ok()
}

/// The entries of a mapping. Any other value has none.
pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_forms_that_people_write_mean_the_same() {
        let forms: [&[u8]; 5] = [
            b"name: db1\ntags:\n  nofailover: true\n",
            b"\xef\xbb\xbf---\r\n# f\xfcr db1\r\ntags: {nofailover: Yes}\r\nname: \"db1\"\r\n",
            b"common: &common\n  nofailover: on\nname: old\nname: >-\n  db1\ntags:\n  <<: *common\n",
            br#"{"name": "db1", "tags": {"nofailover": "true"}}"#,
            &[GUARD.as_bytes(), b"name: !!str db1\ntags:\n    nofailover: 1"].concat(),
        ];
        for form in forms {
            let local = parse(form).unwrap();
            assert!(local["name"] == "db1" && is_on(&local["tags"]["nofailover"]), "{local}");
        }
    }

    #[test]
    fn an_error_does_not_quote_the_file() {
        for form in ["password: secret\n  a: [", "- secret", "s\0e\0"] {
            assert!(!format!("{:#}", parse(form.as_bytes()).unwrap_err()).contains("secret"));
        }
    }

    #[test]
    fn later_files_and_variables_have_precedence() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("b.yaml", "tags: {a: null, b: 2}"),
            ("a.yml", "name: x\ntags: {a: 1, b: 1, c: 1}"),
            ("patroni.dynamic.json", "{}"),
        ] {
            fs::write(directory.path().join(name), text).unwrap();
        }
        let config =
            Config::read(directory.path(), &[("PATRONI_NAME".into(), "y".into())].into(), directory.path())
                .unwrap();
        assert_eq!(config.local, serde_json::json!({"name": "y", "tags": {"b": 2, "c": 1}}));
    }
}

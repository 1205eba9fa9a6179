//! `postgresql.cluster.conf`: this node's copy of the cluster parameters.
//!
//! postgresql.biha.conf includes the file directly before `server.conf`. So it overrules postgresql.conf and bihactl's
//! values, and is overruled by ALTER SYSTEM. It lies outside of `pg_biha`, so that a new node and a restored backup start with it.

use std::ffi::CString;
use std::fs;
use std::io;

use biha_core::{Diagnostic, failure};

use crate::files::{self, paths};
use crate::pg::intercept::config_files::{self, Line};
use crate::pg::processes::postmaster;
use crate::pg::settings;
use crate::settings::parameters::Values;

/// The last parameter of the file.
pub const VERSION: &str = "biha.parameters_version";

/// The file's text. The values have passed [`check`](crate::settings::parameters::check).
pub fn text(version: i32, values: &Values) -> String {
    let mut text = String::from("# Written by biha; changes are lost. Use \"bihactl settings\".\n");
    for (name, value) in values {
        text.push_str(&format!("{name} = {}\n", biha_io::quote::conf_value(value)));
    }
    text + &format!("{VERSION} = '{version}'\n")
}

/// The present text; empty if there is no file.
pub fn read() -> io::Result<String> {
    match fs::read(paths::CLUSTER_CONF) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}

/// The parameters in a text, by when they take effect.
#[derive(Default)]
pub struct Parts {
    pub at_reload: String,
    pub at_restart: String,
}

impl Parts {
    pub fn of(text: &str) -> Parts {
        let mut parts = Parts::default();
        for line in text.split_inclusive('\n').filter(|line| !line.starts_with('#')) {
            let part = match line.split(' ').next().unwrap_or_default() {
                VERSION => continue,
                name if needs_restart(name) => &mut parts.at_restart,
                _ => &mut parts.at_reload,
            };
            part.push_str(line);
        }
        parts
    }
}

/// Whether a new value of this parameter takes effect only at a restart.
pub fn needs_restart(name: &str) -> bool {
    CString::new(name).is_ok_and(|name| settings::needs_restart(&name))
}

/// The text with other lines in place of the lines `old`. The order is that of [`text`].
pub fn replace(text: &str, old: &str, new: &str) -> String {
    let kept = text.split_inclusive('\n').filter(|line| !old.split_inclusive('\n').any(|old| old == *line));
    let mut lines: Vec<&str> = kept.chain(new.split_inclusive('\n')).collect();
    lines.sort_by_key(|line| (line.starts_with(VERSION), *line));
    lines.dedup();
    lines.concat()
}

/// Whether the file has this text, and is included.
pub fn is_installed(text: &str) -> bool {
    fs::read(paths::CLUSTER_CONF).is_ok_and(|present| present == text.as_bytes()) && is_included()
}

fn is_included() -> bool {
    let lines = config_files::parse(paths::NODE_CONF.as_ref(), false);
    lines.iter().any(|line| line.file.ends_with(paths::CLUSTER_CONF))
}

/// Replaces the file, and then includes it. Each step is atomic and durable, and after a crash the call can be repeated.
pub fn install(text: &str) -> io::Result<()> {
    let write = |file: &str, text: &[u8]| {
        biha_io::durable_write(file.as_ref(), text).map_err(|error| files::with_path(file.as_ref(), &error))
    };
    write(paths::CLUSTER_CONF, text.as_bytes())?;
    if is_included() {
        return Ok(());
    }
    let permissions = fs::metadata(paths::NODE_CONF)?.permissions();
    let text = with_include(&fs::read(paths::NODE_CONF)?).ok_or_else(|| io::Error::other(lost_include()))?;
    write(paths::NODE_CONF, &text)?;
    fs::set_permissions(paths::NODE_CONF, permissions)
}

/// postgresql.biha.conf with the include line; `None` if it does not include `server.conf`.
fn with_include(text: &[u8]) -> Option<Vec<u8>> {
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    let place = lines.iter().position(|line| {
        let line = String::from_utf8_lossy(line);
        line.trim_start().starts_with("include") && line.contains(paths::SERVER_CONF)
    })?;
    let include = format!("include_if_exists '{}'\n", paths::CLUSTER_CONF);
    lines.insert(place, include.as_bytes());
    Some(lines.concat())
}

/// One file that sets what this server's configuration files would set after [`install`] with this text.
pub fn whole_configuration(text: &str) -> Result<Vec<u8>, Diagnostic> {
    let mut lines = config_files::parse(&postmaster::config_file(), true);
    lines.retain(|line| !line.file.ends_with(paths::CLUSTER_CONF));
    if let Some(error) = lines.iter().find_map(Line::describe_error) {
        return Err(failure!("the configuration files have an error: {error}"));
    }
    let place = lines.iter().position(|line| line.file.ends_with(paths::SERVER_CONF));
    let (before, after) = lines.split_at(place.ok_or_else(lost_include)?);
    let [before, after] = [before, after].map(|lines| lines.iter().flat_map(Line::text));
    Ok(before.chain(text.bytes()).chain(after).collect())
}

fn lost_include() -> String {
    format!("postgresql.conf must include \"{}\", and that file \"{}\"", paths::NODE_CONF, paths::SERVER_CONF)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_include_comes_directly_before_that_of_the_roles_settings() {
        let (before, after) =
            (&b"# f\xfcr pg_biha/server.conf\r\n"[..], b"include 'pg_biha/server.conf'\nport = 1");
        let include = b"include_if_exists 'postgresql.cluster.conf'\n";
        assert_eq!(with_include(&[before, after].concat()), Some([before, include, after].concat()));
        assert_eq!(with_include(before), None);
    }

    #[test]
    fn a_replacement_can_be_undone_and_repeated() {
        let original =
            text(3, &["a", "a.b", "a_b", "z"].map(|name| (name.to_owned(), "1".to_owned())).into());
        let (old, new) = ("a = '1'\nz = '1'\n", "a = '2'\n");
        let changed = replace(&original, old, new);
        assert!(changed.contains(new) && !changed.contains("z = "));
        assert_eq!((replace(&changed, new, old), replace(&changed, old, new)), (original, changed));
    }
}

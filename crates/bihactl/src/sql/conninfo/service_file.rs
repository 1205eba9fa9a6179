//! libpq's connection service file (`parseServiceInfo` in fe-connect.c).

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::is_keyword;
use super::syntax::Pairs;
use crate::files;
use crate::outcome::{Advice, failed};

const SYSTEM_FILE: &str = "pg_service.conf";
/// Where the packages of Debian and of Red Hat keep the system-wide file.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/etc/postgresql-common", "/etc/sysconfig/pgsql"];

/// The parameters of a service, from the user's file or else from the system-wide file. `variable` reads the environment.
pub fn lookup(service: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<Pairs> {
    let own = match variable("PGSERVICEFILE").map(PathBuf::from) {
        Some(file) if !file.exists() => bail!("service file \"{}\" not found", file.display()),
        Some(file) => Some(file),
        None => variable("HOME").map(|home| Path::new(&home).join(".pg_service.conf")),
    };
    let system = std::iter::once_with(|| match variable("PGSYSCONFDIR") {
        Some(directory) => Some(Path::new(&directory).join(SYSTEM_FILE)),
        None => system_file(),
    });
    // `exists` is also false for a file in a directory that this user may not search, which libpq skips as well.
    for file in own.into_iter().chain(system.flatten()).filter(|file| file.exists()) {
        let text = files::read_text(&file)?.unwrap_or_default();
        let found =
            section(&text, service).with_context(|| format!("service file \"{}\"", file.display()))?;
        if let Some(pairs) = found {
            return Ok(pairs);
        }
    }
    Err(failed(format!("definition of service \"{service}\" not found")).hint(
        "Define it in ~/.pg_service.conf, or name another file with \
         PGSERVICEFILE.",
    ))
}

/// libpq has this directory compiled in. A client machine may lack pg_config, which reports it.
fn system_file() -> Option<PathBuf> {
    let output = Command::new("pg_config").arg("--sysconfdir").output().ok().filter(|o| o.status.success());
    let reported = output.map(|output| PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()));
    let directories = reported.into_iter().chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    directories.map(|directory| directory.join(SYSTEM_FILE)).find(|file| file.exists())
}

/// The entries of the first section with this name. Mistakes in other sections do not matter.
fn section(text: &str, service: &str) -> Result<Option<Pairs>> {
    let header = format!("[{service}]");
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim_ascii));
    let mut lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    if !lines.any(|(_, line)| line.starts_with(&header)) {
        return Ok(None);
    }
    let entry = |(number, line): (usize, &str)| match line.split_once('=') {
        _ if line.starts_with("ldap") => bail!("line {number}: bihactl does not support LDAP lookups"),
        Some(("service", _)) => bail!("line {number}: services cannot be nested"),
        Some((keyword, value)) if is_keyword(keyword) => Ok((keyword.to_owned(), value.to_owned())),
        _ => Err(failed(format!("syntax error in line {number}"))
            .hint("Write keyword=value, without spaces around \"=\".")),
    };
    lines.take_while(|(_, line)| !line.starts_with('[')).map(entry).collect::<Result<_>>().map(Some)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_named_section_is_read() {
        let text = "\u{feff}[a]\r\n# comment\r\n\r\n  host=x y \r\n[ab]\r\nwrong\r\n[c]\nservice=a\n[d]\nport = 1\n[a]\nport=1";
        assert_eq!(section(text, "a").expect("read"), Some(vec![("host".to_owned(), "x y".to_owned())]));
        assert_eq!(section(text, "b").expect("read"), None);
        for (service, line) in [("ab", "line 6"), ("c", "line 8"), ("d", "line 10")] {
            assert!(section(text, service).expect_err("a mistake").to_string().contains(line), "{service}");
        }
    }

    #[test]
    fn the_users_file_precedes_the_system_wide_file() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().display().to_string();
        fs::write(directory.path().join(".pg_service.conf"), "[a]\nport=1").expect("written");
        fs::write(directory.path().join(SYSTEM_FILE), "[a]\nhost=h\n[b]\nport=2").expect("written");
        let variable = |name: &str| (name != "PGSERVICEFILE").then(|| path.clone());
        let port = |value: &str| vec![("port".to_owned(), value.to_owned())];
        assert_eq!(lookup("a", &variable).expect("found"), port("1"));
        assert_eq!(lookup("b", &variable).expect("found"), port("2"));
        assert!(lookup("c", &variable).is_err());
        let missing_file = |name: &str| variable(name).or(Some(format!("{path}/missing")));
        assert!(lookup("b", &missing_file).is_err());
    }
}

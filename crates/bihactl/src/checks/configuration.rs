//! Checks that the server would start with its configuration, as it is now and with biha's settings added to it.

use std::path::Path;

use super::Findings;
use crate::conf::{BihaConf, MANAGED, RECOVERY_TARGETS, Source, items, with_biha_first};
use crate::files;
use crate::hint;
use crate::settings::ServerSettings;
use crate::sql::os_user;

/// Checks that the files can be changed that get or lose a line.
pub fn can_be_edited(findings: &mut Findings, paths: &[&Path]) {
    for path in paths {
        if let Some(reason) = files::why_not_writable(path) {
            findings.error(
                format!("\"{}\" cannot be changed: {reason}", path.display()),
                format!(
                    "biha adds a line to it. Mount it writable, or run as root: {}",
                    hint::program("chown").arg(os_user()).arg(*path)
                ),
            );
        }
    }
}

/// Reports lines of pg_hba.conf with which no server starts.
pub fn hba(findings: &mut Findings, file: &Path, mistakes: &[(i32, String)]) {
    for (line, error) in mistakes {
        let mut hint = "The running server still uses the file as it was before. Correct the line, and repeat \
             this.";
        if *line == 1 && has_byte_order_mark(file) {
            hint = BYTE_ORDER_MARK;
        }
        findings.error(format!("\"{}\", line {line}: {error}", file.display()), hint);
    }
}

/// The hint for a file that begins with a byte-order mark.
pub const BYTE_ORDER_MARK: &str =
    "The file begins with a byte-order mark, which PostgreSQL cannot parse: save it as UTF-8 without a BOM.";

/// Does the file begin with a byte-order mark, as some editors write it?
pub fn has_byte_order_mark(file: &Path) -> bool {
    let text = files::read(file).ok().flatten().unwrap_or_default();
    [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"].iter().any(|mark| text.starts_with(mark))
}

/// Reports settings that were left from a restore. Those in postgresql.auto.conf are no error, because bihactl
/// removes them.
pub fn recovery_targets(findings: &mut Findings, now: &ServerSettings) {
    for name in RECOVERY_TARGETS {
        if let Some(source) = left_in_files(now, name).filter(|source| !source.value.is_empty()) {
            findings.error(
                format!("{name} is set ({})", place(source)),
                "With this setting, biha assumes that the server is being restored, and stays \
                 inactive. If the restore is complete, remove the line, and repeat this command.",
            );
        }
    }
    let timeline = left_in_files(now, "recovery_target_timeline");
    if let Some(source) = timeline.filter(|source| source.value != "latest" && !source.value.is_empty()) {
        findings.error(
            format!("recovery_target_timeline is \"{}\" ({})", source.value, place(source)),
            "A follower must follow the timeline of each new leader: remove the line, and repeat this \
             command.",
        );
    }
}

fn left_in_files<'a>(now: &'a ServerSettings, name: &str) -> Option<&'a Source> {
    let auto = |source: &&Source| source.file.ends_with("postgresql.auto.conf");
    now.sources.iter().filter(|source| !auto(source)).rfind(|source| source.name == name)
}

/// File and line of a setting, for a message.
pub fn place(source: &Source) -> String {
    format!("\"{}\", line {}", source.file.display(), source.line)
}

/// Who starts the server the next time, and so decides on its command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Starter {
    /// bihactl restarts it.
    Bihactl,
    /// A service or the operator starts it.
    Others,
    /// The server is stopped, and only the command line of its last start is known.
    Unknown,
}

/// Reports settings on the server's command line that would overrule biha's files. Gives the other ones, which can
/// stay there.
pub fn command_line(
    findings: &mut Findings,
    given: &[(String, String)],
    conf: &BihaConf,
    starter: Starter,
) -> Vec<(String, String)> {
    let (harmful, kept): (Vec<_>, Vec<_>) =
        given.iter().cloned().partition(|(name, value)| overrules(name, value, conf));
    for (name, value) in harmful {
        let hint = format!(
            "Write it in postgresql.conf instead, and start the server without it: look for -c, -o or --{name} in its \
             service, container or script."
        );
        let started = format!("the server was started with \"{name}={value}\" on its command line, which");
        match starter {
            Starter::Others => findings.error(format!("{started} overrides biha's settings"), hint),
            Starter::Bihactl => findings.warn(
                format!(
                    "{started} would override biha's settings: the server is restarted without that option"
                ),
                format!(
                    "Remove the option from whatever starts the server next: look for -c, -o or --{name}."
                ),
            ),
            Starter::Unknown => findings.warn(
                format!(
                    "the server was last started with \"{name}={value}\" on its command line, which \
                     would override biha's settings"
                ),
                hint,
            ),
        }
    }
    kept
}

fn overrules(name: &str, value: &str, conf: &BihaConf) -> bool {
    match (name, conf.get(name)) {
        ("shared_preload_libraries", _) => items(value) != items(&with_biha_first(value)),
        ("listen_addresses", Some("*")) => {
            !value.split(',').any(|one| matches!(one.trim(), "*" | "0.0.0.0" | "::"))
        }
        ("cluster_name" | "recovery_init_sync_method", _) => false,
        (_, Some(wanted)) => wanted != value,
        (name, None) => !value.is_empty() && (MANAGED.contains(&name) || RECOVERY_TARGETS.contains(&name)),
    }
}

/// The settings on the command line with which a stopped server was started last.
pub fn last_command_line(pgdata: &Path) -> Vec<(String, String)> {
    let text = files::read_text(&pgdata.join("postmaster.opts")).ok().flatten().unwrap_or_default();
    let words = shlex::split(text.trim()).unwrap_or_default();
    let mut words = words.iter().skip(1).map(String::as_str);
    let mut given = Vec::new();
    while let Some(word) = words.next() {
        let setting = match word {
            // pg_upgrade has started the server for itself (binary upgrade mode), with options of its own.
            "-b" => return Vec::new(),
            "-c" => words.next().map(str::to_owned),
            "-p" => words.next().map(|port| format!("port={port}")),
            "-h" => words.next().map(|addresses| format!("listen_addresses={addresses}")),
            "-k" => words.next().map(|directories| format!("unix_socket_directories={directories}")),
            "-B" => words.next().map(|size| format!("shared_buffers={size}")),
            "-N" => words.next().map(|count| format!("max_connections={count}")),
            "-l" => Some("ssl=on".to_owned()),
            word => word.strip_prefix("--").or(word.strip_prefix("-c")).map(str::to_owned),
        };
        if let Some((name, value)) = setting.as_deref().and_then(|setting| setting.split_once('=')) {
            given.push((name.trim().to_lowercase().replace('-', "_"), value.to_owned()));
        }
    }
    // A server that bihactl had started for itself does not say how the operator starts it.
    let own =
        |(name, value): &(String, String)| name == "unix_socket_directories" && value.contains("bihactl-");
    if given.iter().any(own) { Vec::new() } else { given }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(check: impl FnOnce(&mut Findings)) -> Vec<String> {
        let mut findings = Findings::default();
        check(&mut findings);
        findings.errors.into_iter().map(|error| error.message).collect()
    }

    fn source(name: &str, value: &str, file: &str) -> Source {
        Source { name: name.into(), value: value.into(), file: file.into(), line: 7 }
    }

    #[test]
    fn a_command_line_may_say_only_what_biha_says() {
        let mut conf = BihaConf::default();
        conf.set_identity(biha_core::NodeId(1), "a", 5432, 5433, "*");
        conf.set_libraries("x");
        conf.set("max_wal_senders", "10");
        let check = |name: &str, value: &str| {
            let given = [(name.to_owned(), value.to_owned())];
            errors(|f| drop(command_line(f, &given, &conf, Starter::Others))).len()
        };
        for (name, value) in [
            ("port", "5432"),
            ("max_connections", "7"),
            ("config_file", "/x"),
            ("listen_addresses", "localhost, 0.0.0.0"),
            ("shared_preload_libraries", "biha,x"),
            ("primary_conninfo", ""),
        ] {
            assert_eq!(check(name, value), 0, "{name}");
        }
        for (name, value) in [
            ("port", "5444"),
            ("max_wal_senders", "5"),
            ("listen_addresses", "localhost"),
            ("shared_preload_libraries", "x"),
            ("synchronous_standby_names", "*"),
            ("recovery_target_time", "2020-01-01"),
        ] {
            assert_eq!(check(name, value), 1, "{name}");
        }
    }

    #[test]
    fn the_last_start_tells_its_options() {
        let dir = tempfile::tempdir().expect("directory");
        let of = |options: &str| {
            let text = format!("/usr/bin/postgres \"-D\" \"/d\" {options}\n");
            std::fs::write(dir.path().join("postmaster.opts"), text).expect("written");
            let given = last_command_line(dir.path()).into_iter();
            given.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
        };
        let given = of(
            "\"-c\" \"max_connections=5\" \"--shared-preload-libraries=a, b\" \"-p\" \"5433\" \"-cx=y\" \"-F\"",
        );
        assert_eq!(given, ["max_connections=5", "shared_preload_libraries=a, b", "port=5433", "x=y"]);
        assert_eq!(of("\"-c\" \"unix_socket_directories=/tmp/bihactl-Ab1\" \"-c\" \"x=y\"").len(), 0);
        assert_eq!(of("\"-p\" \"50432\" \"-b\" \"-c\" \"listen_addresses=\"").len(), 0, "by pg_upgrade");
    }

    #[test]
    fn a_restore_that_is_over_is_found_where_nobody_takes_it_out() {
        let with = |sources| {
            let now = ServerSettings { sources, ..ServerSettings::default() };
            errors(|f| recovery_targets(f, &now))
        };
        let target = |value, file| source("recovery_target_time", value, file);
        assert_eq!(with(vec![target("x", "/d/postgresql.auto.conf")]), Vec::<String>::new());
        assert_eq!(with(vec![target("x", "/c"), target("", "/c")]), Vec::<String>::new());
        assert_eq!(with(vec![target("x", "/c")]), ["recovery_target_time is set (\"/c\", line 7)"]);
        assert_eq!(with(vec![source("recovery_target_timeline", "latest", "/c")]), Vec::<String>::new());
        assert_eq!(with(vec![source("recovery_target_timeline", "3", "/c")]).len(), 1);
    }
}

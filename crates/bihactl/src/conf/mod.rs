//! Edits of PostgreSQL's configuration files, as functions from text to text. All are idempotent, and what
//! is put in can be taken out again without a trace. Nothing here writes a file, and only `sources.rs` reads some.
//!
//! Texts are bytes: PostgreSQL does not care for the encoding of comments, so what is not touched stays to the byte.

mod auto;
mod biha;
mod hba;
mod include;
mod kept;
mod libraries;
mod parameters;
mod per_node;
mod quoted;
mod sources;

use std::borrow::Cow;

pub use auto::clean_auto_conf;
pub use biha::{BihaConf, CLUSTER_FILE as CLUSTER_CONF_FILE, FILE as BIHA_CONF_FILE, insert_before_includes};
pub use hba::{FILE as HBA_COPY_FILE, admits_members, block as hba_block, insert_hba, remove_hba};
pub use include::{include_line, insert_include, remove_include};
pub use kept::{bytes_line, copy_setting, forget_setting, keep_setting, replace_setting};
pub use libraries::{items, lists_biha, with_biha_first, without_biha};
pub use parameters::{Change, NodeValue, Parameters, RULE_FILES, Role};
pub use per_node::is_per_node;
pub use sources::{Source, hba_rules, rule_lines, source_texts, sources};

/// Settings that ask for a recovery up to a certain point. biha does nothing on a server that has one of them.
pub const RECOVERY_TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// The note for an operator who lowers one of the [`STANDBY_LIMITS`].
pub const LOWERED_LIMITS: &str = "a rolling restart does not apply a lower max_connections or related limit, because a standby needs its \
                                  leader's value. Stop all nodes, the leader last, and start them again. Then restart the followers once more; \
                                  see docs/operate/maintenance.md";

/// The limits that a standby needs at least as high as its primary: each name in pg_waldump and pg_controldata, and the setting.
pub const STANDBY_LIMITS: [(&str, &str); 5] = [
    ("max_connections", "max_connections"),
    ("max_worker_processes", "max_worker_processes"),
    ("max_wal_senders", "max_wal_senders"),
    ("max_prepared_xacts", "max_prepared_transactions"),
    ("max_locks_per_xact", "max_locks_per_transaction"),
];

/// The settings that read or write the WAL archive. An upgraded cluster must not keep them, because its history files would mislead
/// the recovery of earlier backups.
pub const ARCHIVE_ACCESS: [&str; 5] = [
    "archive_command",
    "archive_library",
    "restore_command",
    "archive_cleanup_command",
    "recovery_end_command",
];

/// Settings that biha alone writes, at run time: no other file may set them.
pub const MANAGED: [&str; 4] =
    ["primary_conninfo", "primary_slot_name", "synchronous_standby_names", "synchronized_standby_slots"];

/// The lines with their line ends, each as bytes to be kept, and as text to be read.
fn lines(text: &[u8]) -> impl Iterator<Item = (&[u8], Cow<'_, str>)> {
    text.split_inclusive(|byte| *byte == b'\n').map(|line| (line, String::from_utf8_lossy(line)))
}

/// The setting that a line of postgresql.conf makes: its name in lower case, and its value without quotes.
/// `None` for comments, blank lines and include directives.
pub fn setting(line: &str) -> Option<(String, String)> {
    directive(line).filter(|(name, _)| !INCLUDES.contains(&name.as_str()))
}

const INCLUDES: [&str; 3] = ["include", "include_if_exists", "include_dir"];

/// Like [`setting`], but include directives count, too.
fn directive(line: &str) -> Option<(String, String)> {
    let line = line.trim_start();
    let end = line.find(|c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c))).unwrap_or(line.len());
    let (name, rest) = line.split_at(end);
    if name.is_empty() {
        return None;
    }
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    Some((name.to_ascii_lowercase(), value(rest)))
}

/// The value at the start of `text`: quoted, or up to a blank or a comment.
fn value(text: &str) -> String {
    match text.strip_prefix('\'').and_then(quoted::unquote) {
        Some((value, _)) => String::from_utf8_lossy(&value).into_owned(),
        None => text.split(|c: char| c.is_whitespace() || c == '#').next().unwrap_or("").to_owned(),
    }
}

/// A line of postgresql.conf that makes a setting.
pub fn setting_line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", biha_io::quote::conf_value(value))
}

/// PostgreSQL accepts any unambiguous prefix of a Boolean value.
pub fn is_true(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    value == "on" || !value.is_empty() && ["true", "yes", "1"].iter().any(|word| word.starts_with(&value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_lines_as_postgresql_does() {
        let of = |line| setting(line).map(|(n, v)| format!("{n}={v}"));
        assert_eq!(of("port = 5432 # here"), Some("port=5432".into()));
        assert_eq!(of(r"x = '\101\b\f\8\303\251''' # y"), Some("x=A\u{8}\u{c}8\u{e9}'".into()));
        assert_eq!(of("  Port=5432"), Some("port=5432".into()));
        assert_eq!(of("work_mem 4MB#x"), Some("work_mem=4MB".into()));
        assert_eq!(of("a.b = 'it''s \\'so\\'' # c"), Some("a.b=it's 'so'".into()));
        assert_eq!(of("# port = 1"), None);
        assert_eq!(of("include 'x'"), None);
        assert_eq!(of("include_if_exists = 'x'"), None);
        assert_eq!(of(""), None);
    }

    #[test]
    fn written_lines_read_back() {
        for value in ["", "a b", "it's", "back\\nslash", "#", "two\nlines"] {
            assert_eq!(setting(&setting_line("x", value)), Some(("x".into(), value.into())));
        }
    }
}

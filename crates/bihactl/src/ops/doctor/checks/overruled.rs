//! Lines of the operator's configuration files that have no effect, because postgresql.biha.conf is read after them.

use super::{Code, Judged, Subject};
use crate::conf::{BIHA_CONF_FILE, Source, items};
use crate::sql::{Answer, Configuration};

pub(super) fn check(subject: &Subject<'_>) -> Answer<Judged> {
    judge(&subject.facts.configuration)
}

fn judge(configuration: &Configuration) -> Answer<Judged> {
    let lines = configuration.lines.as_ref()?;
    let is_bihas = |line: &Source| line.file.ends_with(BIHA_CONF_FILE);
    let mut judged = Judged::seen("none");
    for winner in
        lines.iter().filter(|line| is_bihas(line) && configuration.last_line(&line.name) == Some(line))
    {
        let loser = lines.iter().rfind(|line| line.name == winner.name && !is_bihas(line));
        let Some(Source { name, value, file, line }) = loser else { continue };
        if !satisfies(name, &winner.value, value) {
            judged.warn(
                Code::SettingOverridden,
                format!(
                    "{name} = '{value}' in \"{}\", line {line}, has no effect: {BIHA_CONF_FILE} sets '{}'",
                    file.display(),
                    winner.value
                ),
                format!("Change the value in \"{}\" instead, or remove the line.", winner.file.display()),
            );
        }
    }
    Ok(judged)
}

/// Does biha's value give all that the operator's line asks for? bihactl replaces or raises some values on purpose.
fn satisfies(name: &str, bihas: &str, operators: &str) -> bool {
    let is_contained = || items(operators).iter().all(|item| items(bihas).contains(item));
    match name {
        "port" | "cluster_name" | "hot_standby" | "wal_log_hints" => true,
        "listen_addresses" => operators == "localhost" || is_contained(),
        "shared_preload_libraries" => is_contained(),
        "wal_level" => !operators.eq_ignore_ascii_case("logical") || bihas.eq_ignore_ascii_case("logical"),
        "max_wal_senders" | "max_replication_slots" | "max_worker_processes" => {
            operators.parse::<u32>().ok() <= bihas.parse().ok()
        }
        _ => operators == bihas,
    }
}

#[cfg(test)]
mod tests {
    use super::super::differences::tests::server;
    use super::*;

    #[test]
    fn a_line_is_named_if_it_asks_for_more_than_it_gets() {
        for (name, operators, bihas, is_named) in [
            ("port", "5432", "5433", false),
            ("wal_level", "logical", "replica", true),
            ("wal_level", "minimal", "replica", false),
            ("shared_preload_libraries", "auto_explain", "biha, auto_explain", false),
            ("shared_preload_libraries", "auto_explain", "biha", true),
            ("max_wal_senders", "5", "10", false),
            ("max_wal_senders", "20", "10", true),
            ("max_slot_wal_keep_size", "50GB", "5GB", true),
        ] {
            let mut lines = vec![("/d/a.conf", name, operators), ("/d/postgresql.biha.conf", name, bihas)];
            let count = |lines: &[_]| judge(&server(&[], lines)).expect("the lines are known").problems.len();
            assert_eq!(count(&lines), usize::from(is_named), "{name} = {operators}");
            lines.push(("/d/postgresql.auto.conf", name, operators));
            assert_eq!(count(&lines), 0, "{name} is set again after biha's file");
        }
    }
}

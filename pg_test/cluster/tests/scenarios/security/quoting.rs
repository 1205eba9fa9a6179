//! Random texts with quotes, blanks, `$`, `%` and backslashes reach each real consumer unchanged.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_core::quote_conninfo_value;
use biha_io::quote;

use crate::backups::archive::{Archive, base_backup};
use crate::backups::archives::finish_file;
use crate::common::fault_lines;

const PIECES: [&str; 20] = [
    "'", "\"", " ", "$", "$HOME", "%", "%p", "\\", "`", "#", ";", "=", "*", "~", "!", "n", "a", "$(", "\t",
    "\n",
];
const TEXTS: usize = 60;

fn texts() -> Vec<String> {
    let mut random = Random::new(1);
    let mut text = || (0..=random.index(8)).map(|_| PIECES[random.index(PIECES.len())]).collect();
    (0..TEXTS).map(|_| text()).collect()
}

/// Reads a label's value as Prometheus's text format defines it; `None` if the value would end early or has an unknown escape.
fn read_label(value: &str) -> Option<String> {
    let (mut text, mut characters) = (String::new(), value.chars());
    while let Some(character) = characters.next() {
        text.push(match character {
            '"' | '\n' => return None,
            '\\' => match characters.next()? {
                'n' => '\n',
                escaped @ ('"' | '\\') => escaped,
                _ => return None,
            },
            other => other,
        });
    }
    Some(text)
}

#[test]
fn texts_stay_texts_in_every_destination() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        for text in texts() {
            let expect = |destination: &str, found: &str| -> Result<()> {
                ensure!(found == text, "{destination} has made {found:?} of {text:?}");
                Ok(())
            };
            // The final dot protects trailing blanks and line breaks from being trimmed.
            let before_dot =
                |output: String| output.trim_end().strip_suffix('.').unwrap_or_default().to_owned();

            let script = format!("printf %s. {}", quote::shell_word(&text));
            expect("the shell", &before_dot(run_program(Command::new("sh").args(["-c", &script]))?))?;

            for conforming in ["on", "off"] {
                let mut psql = node.program("psql");
                let options = format!("-c standard_conforming_strings={conforming}");
                let conninfo = format!(
                    "host={} port={} user=postgres options='{options}'",
                    node.address.host, node.address.port
                );
                let query = format!("SELECT {} || '.'", quote::sql_literal(&text));
                psql.args(["-XAt", "-d", &conninfo, "-c", &query]);
                expect("an SQL constant", &before_dot(run_program(&mut psql)?))?;
            }

            let query = format!(
                "SELECT json_object_keys(to_json(t)) FROM (SELECT 1 AS {}) t",
                quote::identifier(&text)
            );
            expect("an identifier", &node.value(&query)?)?;

            node.append("postgresql.conf", &format!("test.text = {}\n", quote::conf_value(&text)))?;
            let query =
                "SELECT setting FROM pg_file_settings WHERE name = 'test.text' ORDER BY seqno DESC LIMIT 1";
            expect("postgresql.conf", &node.value(query)?)?;

            // psql sets this variable from libpq's option.
            let conninfo = format!(
                "hostaddr={} port={} user=postgres dbname=postgres host={}",
                node.address.host,
                node.address.port,
                quote_conninfo_value(&text)
            );
            let mut psql = node.program("psql");
            psql.args(["-XAt", "-d", &conninfo, "-c", "\\echo :HOST."]);
            expect("a connection string", &before_dot(run_program(&mut psql)?))?;

            expect("a metric's label", &read_label(&quote::label_value(&text)).unwrap_or_default())?;
        }
        Ok(())
    });
}

/// The temporary server's `restore_command` runs bihactl again, with the path of a temporary directory.
#[test]
fn a_rehearsal_works_wherever_bihactl_and_its_temporary_files_are() {
    let archive = Archive::make().expect("the archive's directory");
    let builder =
        Cluster::builder().nodes(1).small_segments().setting("restore_command", &archive.restore_command());
    run(test_name!(), archive.that_takes_all(builder), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let backup = base_backup(cluster, node)?;
        archive.wait_for(&finish_file(node)?)?;
        let directory = cluster.directory.join(r#"a 'b' "c" $HOME %p \n"#);
        make_directory(&directory)?;
        let program = directory.join("bihactl");
        fs::copy(&cluster.bihactl, &program)?;
        let mut command = node.runner.command(&program);
        command.env("TMPDIR", &directory).args(["restore", "--verify", "-U", "postgres", "--json"]);
        command.arg("--cluster").arg(&node.data);
        command.arg("-D").arg(cluster.directory.join("rehearsal")).arg("--bindir").arg(&node.bindir);
        command.arg(format!("--from-backup=cp -a {}/. %d", backup.display()));
        command.arg(format!("--restore-command={}", archive.restore_command()));
        let report = run_program(&mut command)?;
        ensure!(report.contains(r#""result":"equal""#), "{report}");
        Ok(())
    });
}

//! Command lines have their target, and a shell reads back their words.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::Command;

use super::*;
use crate::cli;

/// The target of an invocation with these arguments.
fn target_of(arguments: &[&str]) -> Target {
    cli::parse([BIHACTL].iter().chain(arguments).copied()).expect("parses").target
}

#[test]
fn a_command_gets_the_options_that_it_takes() {
    let local = target_of(&["settings", "show", "-D", "/my data", "-U", "boss"]);
    assert_eq!(bihactl("remove --id").arg(3).text(&local), "bihactl remove --id 3 -D '/my data' -U boss");
    assert_eq!(bihactl("on").text(&local), "bihactl on -D '/my data'");
    assert_eq!(bihactl("upgrade --finish").text(&local), "bihactl upgrade --finish -D '/my data'");
    assert_eq!(bihactl("proxy --nodes a:1,b:2").text(&local), "bihactl proxy --nodes a:1,b:2");
    assert_eq!(bihactl("doctor").on("/b").text(&local), "bihactl doctor -D /b");
    assert_eq!(bihactl("doctor").elsewhere().text(&local), "bihactl doctor -D DIRECTORY");

    let remote = target_of(&["status", "--host", "db1", "-p", "5", "-D", "/d"]);
    assert_eq!(bihactl("settings history").text(&remote), "bihactl settings history -D /d --host db1 -p 5");
    assert_eq!(bihactl("on").text(&remote), "bihactl on -D DIRECTORY");
}

#[test]
fn the_address_of_a_new_node_is_no_target() {
    let status = |arguments: &[&str]| bihactl("status").text(&target_of(arguments));
    assert_eq!(status(&["init", "-D", "/d", "--host", "h", "-p", "5"]), "bihactl status -D /d");
    assert_eq!(
        status(&["add", "-D", "/d", "--host", "h", "-I", "2", "-s", "x"]),
        "bihactl status -D DIRECTORY"
    );
}

#[test]
fn no_password_is_repeated() {
    for conninfo in [
        "postgresql://boss:Secret@db1/x",
        "postgres://boss@db1?password=Secret",
        "user=boss password = 'a Secret'",
    ] {
        let text = bihactl("doctor").text(&target_of(&["status", "-d", conninfo]));
        assert!(text.contains("boss") && !text.contains("Secret"), "{text}");
    }
    let text = bihactl("doctor").text(&target_of(&["status", "-d", "password=Secret unknown=1"]));
    assert!(!text.contains("Secret"), "{text}");
}

#[test]
fn another_member_replaces_the_address_in_a_connection_string() {
    let target = target_of(&["status", "-d", "host=db1 port=5 sslmode=require"]).at("db2", 6);
    let words = shlex::split(&bihactl("status").text(&target)).expect("words");
    let cli::Command::Status(status) = cli::parse(words).expect("parses").command else {
        panic!("no status")
    };
    assert_eq!(crate::connect::login(&status.connect).expect("a login").hosts, [("db2".to_owned(), 6)]);
    assert!(status.connect.dbname.expose().contains("sslmode"), "{status:?}");
}

#[test]
fn a_value_stays_a_value() {
    assert_eq!(bihactl("status").on("-d").to_string(), "bihactl status -D=-d");
    let psql = |name| client("psql", "db1", 5).database(name).to_string();
    assert_eq!(psql("my shop"), "psql -h db1 -p 5 -d 'my shop'");
    for name in ["host=other", "postgresql://other/it's"] {
        let words = shlex::split(&psql(name)).expect("words");
        let parameters = crate::sql::Parameters::parse(&words[6]).expect("a connection string");
        assert_eq!((parameters.get("dbname"), parameters.get("host")), (Some(name), None));
    }
    assert_eq!(program("a=b/pg_ctl").to_string(), "'a=b/pg_ctl'");
    assert_eq!(serde_json::json!(program("ls").arg("a b")), "ls 'a b'");
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "is invalid")]
fn a_hint_that_lacks_a_required_option_is_noticed() {
    let _ = bihactl("add --convert-standby").to_string();
}

#[test]
fn a_servers_advice_is_followed_by_the_options() {
    let target = target_of(&["status", "-p", "5"]);
    assert_eq!(
        target.with_route("Run \"bihactl repair\"."),
        "Run \"bihactl repair\". From here, bihactl reaches this cluster with: -p 5"
    );
    assert_eq!(target.with_route("Start it."), "Start it.");
    assert_eq!(Target::Implicit.with_route("Run bihactl repair"), "Run bihactl repair");
}

#[test]
fn a_shell_reads_back_random_words() {
    const SPECIAL: &[u8] = b" \t\n'\"\\$`!*?[]{}()<>|&;#~=,^%-a1";
    for seed in 1..=8_u64 {
        let mut state = seed;
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % limit
        };
        let mut word = || {
            let bytes = (0..below(9)).flat_map(|_| match below(8) {
                0 => vec![1 + below(255) as u8],
                1 => "é".as_bytes().to_vec(),
                _ => vec![SPECIAL[below(SPECIAL.len())]],
            });
            OsString::from_vec(bytes.collect())
        };
        let words: Vec<OsString> = (0..200).map(|_| word()).collect();
        let line = program("printf").arg("%s\\0").args(words.clone()).to_string();
        let output = Command::new("sh").args(["-c", &line]).output().expect("sh runs");
        let read: Vec<&[u8]> = output.stdout.split(|byte| *byte == 0).collect();
        let given: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).chain([&b""[..]]).collect();
        assert_eq!(read, given, "seed {seed}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn a_text_counts_as_literal_if_a_shell_leaves_it_unchanged() {
    let characters = ["", "$", "\\", "\"", "a", "1", " ", "%", "'", "-", "/", "\n", "é"];
    for first in characters {
        for second in characters {
            let text = format!("x{first}{second}");
            let output =
                Command::new("sh").env_clear().args(["-c", &format!("printf %s \"{text}\"")]).output();
            let is_unchanged = output.expect("sh runs").stdout == text.as_bytes();
            assert_eq!(super::is_literal_in_double_quotes(&text), is_unchanged, "{text:?}");
        }
    }
    for text in ["`true`", "$(true)", "${x}"] {
        assert!(!super::is_literal_in_double_quotes(text), "{text}");
    }
}

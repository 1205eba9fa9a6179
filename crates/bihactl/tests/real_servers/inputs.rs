//! Large files, special characters in paths, and the signal of a terminal that is closed.

use std::fs;
use std::process::Output;

use crate::setup::init;
use crate::support::{World, ports, text};

/// Runs `bihactl init --start` for the directory n1 through a program such as nohup.
fn init_through(world: &World, wrapper: &[&str]) -> Output {
    let (data, ports) = (world.path("n1").display().to_string(), ports());
    let mut command = world.command(wrapper[0].as_ref());
    command.args(&wrapper[1..]).arg(world.path("bihactl"));
    command.args(["init", "--no-encryption", "--start", "--options=--no-sync --auth=trust"]);
    command.args(world.node(&data, &ports)).output().expect("bihactl runs")
}

#[test]
fn a_hangup_interrupts_a_command_unless_nohup_protects_it() {
    let world = World::new();
    world.script_pg_ctl("start*) kill -HUP $PPID;;");
    let unprotected = init_through(&world, &["env", "--default-signal=HUP"]);
    assert!(text(&unprotected).contains("interrupted"), "{}", text(&unprotected));
    assert!(!world.path("n1").exists());
    let protected = init_through(&world, &["nohup"]);
    assert!(protected.status.success(), "{}", text(&protected));
}

#[test]
fn a_failed_start_quotes_a_log_that_exceeds_the_memory() {
    let world = World::new();
    world.run("truncate", &["-s", "4G", "n1.log"]);
    world.script_pg_ctl("start*n1.log*) printf '\\nFATAL:  the last line\\n' >>n1.log; exit 1;;");
    let output = init_through(&world, &["prlimit", "--data=1000000000"]);
    assert!(text(&output).contains("FATAL:  the last line"), "{:.2000}", text(&output));
}

#[test]
fn an_endless_magic_string_is_refused() {
    let (world, ports) = (World::new(), ports());
    for source in [["--magic-file", "/dev/zero"], ["--magic-string", "-"]] {
        let mut command = world.command("prlimit".as_ref());
        command.arg("--data=1000000000").arg(world.path("bihactl")).args(["add", "-I", "2"]);
        command.args(source).args(world.node("n2", &ports));
        let output =
            command.stdin(fs::File::open("/dev/zero").expect("opened")).output().expect("bihactl runs");
        assert!(text(&output).contains("larger than 1 MB"), "{}", text(&output));
        assert!(!output.status.success() && !world.path("n2").exists());
    }
}

#[test]
fn a_path_is_refused_only_if_the_shell_of_pg_ctl_would_change_it() {
    let world = World::new();
    for more in [&[][..], &["--start"]] {
        for name in ["pg$main", "pg`touch ran`"] {
            let output = init(&world, &world.path(name).display().to_string(), &ports(), more);
            assert_eq!(output.status.code(), Some(1));
            assert!(text(&output).contains("special characters") && !text(&output).contains("initdb"));
            assert!(!world.path(name).exists() && !world.path("ran").exists());
        }
    }
    let harmless = world.path("pg 100% $").display().to_string();
    let log = r#"$main `id` "\\.log"#;
    assert!(init(&world, &harmless, &ports(), &["--start", "--log", log]).status.success());
    assert!(fs::metadata(world.path(log)).is_ok_and(|file| file.len() > 0));
}

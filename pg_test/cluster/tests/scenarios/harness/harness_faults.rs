//! The harness's cut links and faulty disks behave as the scenarios assume.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::Context;
use biha_cluster_tests::disk::{Disk, remove_stale};
use biha_cluster_tests::need::{Need, end_declarations, expect_declared, require};
use biha_cluster_tests::network::{CLIENT, Namespaces, address};
use biha_cluster_tests::run::base_directory;
use biha_cluster_tests::scenario::run_without_cluster;

use crate::common::LONG_ENOUGH;

#[test]
fn an_undeclared_facility_is_refused() {
    require(Need::Postgres(15));
    end_declarations();
    expect_declared(&Need::Postgres(15)).unwrap();
    let mount = base_directory().join("undeclared");
    assert!(Disk::create(&mount).is_err() && !mount.with_extension("image").exists());
    assert!(std::panic::catch_unwind(|| require(Need::Network)).is_err());
}

#[test]
fn a_cut_is_silent_and_heals() {
    require(Need::Network);
    run_without_cluster(test_name!(), |_| {
        let mut network = Namespaces::create()?;
        network.add_node(1)?;
        let listener = network.inside(1, || Ok(TcpListener::bind((address(1), 7000))?))?;
        let target = listener.local_addr()?;
        let dial = |timeout| TcpStream::connect_timeout(&target, timeout);
        dial(LONG_ENOUGH).context("before the cut")?;
        network.cut(1, CLIENT)?;
        assert_eq!(
            dial(Duration::from_millis(200)).unwrap_err().kind(),
            ErrorKind::TimedOut,
            "silent, not refused"
        );
        network.heal()?;
        dial(LONG_ENOUGH).context("after the cut").map(drop)
    });
}

fn made(pid: i32, name: &str) -> (PathBuf, Disk) {
    let directory = base_directory().join(format!("biha-test-{pid}-{name}"));
    fs::create_dir_all(&directory).unwrap();
    let directory = directory.canonicalize().unwrap();
    let disk = Disk::create(&directory.join("disk1")).unwrap();
    (directory, disk)
}

#[test]
fn a_disk_is_full_refuses_hangs_and_forgets() {
    require(Need::Disk);
    end_declarations();
    let (directory, disk) = made(i32::try_from(std::process::id()).unwrap(), "disk");
    let path = disk.mount.join("file");
    let mut file = fs::File::create(&path).unwrap();
    file.write_all(&[1; 4096]).unwrap();
    file.sync_all().unwrap();
    disk.fill(0).unwrap();
    let full = file.write_all(&[2; 1 << 20]);
    assert_eq!(full.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    disk.empty().unwrap();
    disk.hang().unwrap();
    let writer = std::thread::scope(|scope| {
        let writer = scope.spawn(|| fs::write(disk.mount.join("late"), "x"));
        sleep(Duration::from_millis(200));
        let hung = !writer.is_finished();
        disk.thaw();
        writer.join().unwrap().unwrap();
        hung
    });
    assert!(writer, "a write to a disk that hung came through");
    file.set_len(4096).unwrap();
    file.sync_all().unwrap();
    fs::write(disk.mount.join("unsynced"), [3; 4096]).unwrap();
    drop(file);
    disk.lose_power().unwrap();
    disk.mend().unwrap();
    let unsynced = fs::read(disk.mount.join("unsynced")).unwrap_or_default();
    assert!(unsynced.is_empty(), "what was not synced is lost");
    let mut bytes = Vec::new();
    fs::File::open(&path).unwrap().read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes, [1; 4096], "what was synced is there");
    disk.refuse_writes().unwrap();
    assert!(fs::write(&path, "x").is_err());
    // Scenarios that start at the same time copy the mounts into namespaces of their own.
    let mut namespace = Command::new("unshare");
    namespace.args(["--mount", "--propagation", "private", "sh", "-c", "echo; exec cat"]);
    let mut namespace = namespace.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    namespace.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    disk.mend().unwrap();
    fs::write(&path, "x").unwrap();
    assert!(namespace.wait().unwrap().success());
    disk.destroy().unwrap();
    fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn a_disk_that_a_killed_run_left_is_removed() {
    require(Need::Disk);
    end_declarations();
    let mut killed = Command::new("true").spawn().unwrap();
    killed.wait().unwrap();
    let (directory, disk) = made(i32::try_from(killed.id()).unwrap(), "left");
    let mut server = Command::new("sleep").arg("600").current_dir(&disk.mount).spawn().unwrap();
    disk.hang().unwrap();
    let mount = disk.mount.clone();
    std::mem::forget(disk);
    remove_stale().unwrap();
    assert!(!fs::read_to_string("/proc/self/mounts").unwrap().contains(mount.to_str().unwrap()));
    assert!(!server.wait().unwrap().success(), "what ran there was ended");
    fs::remove_dir_all(&directory).unwrap();
}

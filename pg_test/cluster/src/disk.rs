//! A disk of its own for a node: an ext4 file system in a file. It can be full, refuse writes, hang, be slow, and
//! lose its power together with everything that was not synced.
//!
//! A disk hangs while its file system is frozen. A process that writes to it then cannot even be killed. So disks are
//! thawed before servers are killed, and each run first thaws the disks that a killed run has left behind.

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags, statfs, statvfs};

use crate::need::{Need, expect_declared};
use crate::process::{alive, kill_below};
use crate::run::{make_directory, run};
use crate::wait::{LONG_ENOUGH, wait_for, wait_until};

/// Size of a disk. Its file is sparse: it takes only as much room as was written.
const SIZE: u64 = 2 << 30;
/// Directories of clusters are named `biha-test-<pid>-<number>`.
const CLUSTER: &str = "biha-test-";
/// Name of the file that fills a disk.
const BALLAST: &str = "ballast";
/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` (linux/ext4.h): nothing that is only in memory reaches the
/// disk any more.
const POWER_OFF: &str =
    "my $how = pack('L', 2); open(my $d, '<', $ARGV[0]) or die $!; ioctl($d, 0x8004587d, $how) or die $!";
/// A slow disk hangs for so long, in ms, and then answers for so long.
const SLOW: (u64, u64) = (60, 15);
/// The type that statfs(2) reports for ext4.
const EXT4_SUPER_MAGIC: rustix::fs::FsWord = 0xef53;

/// Makes ext4 allocate each new subdirectory in another block group (attribute `T` of chattr(1)). Other file systems are left unchanged.
///
/// Nodes create a WAL segment at the same moment, so the segments' inodes may otherwise share a block. Without a journal, one node's
/// `fdatasync` then writes that block for all nodes, and the others save a third of their I/O requests.
pub fn spread_subdirectories(directory: &Path) -> Result<()> {
    if statfs(directory)?.f_type != EXT4_SUPER_MAGIC {
        return Ok(());
    }
    let opened = fs::File::open(directory)?;
    ioctl_setflags(&opened, ioctl_getflags(&opened)? | IFlags::TOPDIR)
        .with_context(|| format!("could not set the attributes of {}", directory.display()))
}

/// One disk; unmounted when dropped.
#[derive(Debug)]
pub struct Disk {
    /// Where it is mounted.
    pub mount: PathBuf,
    image: PathBuf,
    /// How many seconds ext4 waits before it commits its journal unasked. With 0 it takes its default of 5.
    commit_interval: u32,
    slow: Mutex<Option<(Arc<AtomicBool>, JoinHandle<()>)>>,
}

impl Disk {
    /// Makes a disk and mounts it at `mount`.
    pub fn create(mount: &Path) -> Result<Disk> {
        Disk::create_with(mount, 0, SIZE)
    }

    /// Makes a disk of this size, of which the file system uses about 25 MB.
    pub fn create_small(mount: &Path, bytes: u64) -> Result<Disk> {
        Disk::create_with(mount, 0, bytes)
    }

    /// Makes a disk on which time alone makes no change of names durable, so that a slow machine hides no missing sync.
    pub fn create_lazy(mount: &Path) -> Result<Disk> {
        Disk::create_with(mount, 3600, SIZE)
    }

    fn create_with(mount: &Path, commit_interval: u32, bytes: u64) -> Result<Disk> {
        expect_declared(&Need::Disk)?;
        let image = mount.with_extension("image");
        fs::File::create(&image)?.set_len(bytes)?;
        let mut make = Command::new("mkfs.ext4");
        make.args(["-q", "-m", "0", "-J", "size=16", "-E", "lazy_itable_init=1,lazy_journal_init=1"]);
        run(make.arg(&image))?;
        make_directory(mount)?;
        let disk = Disk { mount: mount.to_path_buf(), image, commit_interval, slow: Mutex::default() };
        disk.attach()?;
        make_directory(mount)?;
        Ok(disk)
    }

    fn attach(&self) -> Result<()> {
        // The option discard is left out: with it ext4 would discard blocks that a transaction has freed, although a
        // power loss may undo that transaction.
        let options = format!("loop,noatime,errors=remount-ro,commit={}", self.commit_interval);
        run(Command::new("mount").args(["-t", "ext4", "-o", &options]).args([&self.image, &self.mount]))
            .map(drop)
    }

    /// Fills the disk until only `left` bytes are free, in whole blocks.
    pub fn fill(&self, left: u64) -> Result<()> {
        let ballast = fs::File::create(self.mount.join(BALLAST))?;
        // The room of deleted files is free only once the file system has written the deletion to the disk.
        rustix::fs::syncfs(&ballast)?;
        let mut end = 0;
        // The free room changes meanwhile, and the metadata of the ballast takes some of it. So this goes on until
        // nothing fits.
        loop {
            let free = statvfs(&self.mount)?;
            let mut piece = free.f_bavail * free.f_frsize;
            while piece > 0 && fallocate(ballast.as_fd(), FallocateFlags::empty(), end, piece).is_err() {
                piece /= 2;
            }
            if piece == 0 {
                // An fallocate that fails keeps the blocks that it could get.
                let length = ballast.metadata()?.len();
                return Ok(ballast.set_len(length.saturating_sub(left))?);
            }
            end += piece;
        }
    }

    /// Deletes the ballast.
    pub fn empty(&self) -> Result<()> {
        fs::remove_file(self.mount.join(BALLAST)).context("could not make room on a full disk")
    }

    /// Makes the disk refuse writes until [`Disk::mend`], as after an error that the kernel could not correct.
    pub fn refuse_writes(&self) -> Result<()> {
        let device = run(Command::new("findmnt").args(["-n", "-o", "SOURCE"]).arg(&self.mount))?;
        let device = Path::new(device.trim()).file_name().context("a disk without a device")?;
        let trigger = Path::new("/sys/fs/ext4").join(device).join("trigger_fs_error");
        fs::write(&trigger, "biha's cluster tests").with_context(|| trigger.display().to_string())
    }

    /// Cuts the disk's power, so that everything that was not synced is lost. No process may run there.
    /// [`Disk::mend`] makes the disk usable again.
    pub fn lose_power(&self) -> Result<()> {
        run(Command::new("perl").args(["-e", POWER_OFF]).arg(&self.mount)).map(drop)
    }

    /// Commits the file system's journal, as ext4 does every five seconds. New names are then on the disk, but not the contents of new files.
    pub fn commit_metadata(&self) -> Result<()> {
        Ok(fs::File::create(self.mount.join("commit"))?.sync_all()?)
    }

    /// Checks the file system, and mounts it again. No process may run there.
    pub fn mend(&self) -> Result<()> {
        wait_until("a disk to be unmounted", LONG_ENOUGH, || self.detach(&[]))?;
        // A mount namespace that was created meanwhile has a copy of the mount, which keeps the failed file system in use. Removing the
        // mount point unmounts the copies (mount_namespaces(7)).
        fs::remove_dir(&self.mount)?;
        make_directory(&self.mount)?;
        wait_until("a loop device to be released", LONG_ENOUGH, || {
            let devices = run(Command::new("losetup").arg("--associated").arg(&self.image))?;
            ensure!(devices.trim().is_empty(), "{devices}");
            Ok(())
        })?;
        let output = Command::new("e2fsck").args(["-p"]).arg(&self.image).output()?;
        // Exit code 1 means that errors were corrected.
        ensure!(matches!(output.status.code(), Some(0 | 1)), "e2fsck: {output:?}");
        self.attach()
    }

    fn detach(&self, options: &[&str]) -> Result<()> {
        run(Command::new("umount").args(options).arg(&self.mount)).map(drop)
    }

    /// Makes the disk hang: a process that writes to it waits until [`Disk::thaw`].
    pub fn hang(&self) -> Result<()> {
        freeze(&self.mount)
    }

    /// Makes the disk hang again and again for a short time, until [`Disk::thaw`].
    pub fn slow_down(&self) -> Result<()> {
        let stop = Arc::new(AtomicBool::new(false));
        let (theirs, mount) = (stop.clone(), self.mount.clone());
        let work = move || {
            while !theirs.load(Ordering::Relaxed) && freeze(&mount).is_ok() {
                sleep(Duration::from_millis(SLOW.0));
                thaw(&mount);
                sleep(Duration::from_millis(SLOW.1));
            }
        };
        let thread = Builder::new().name("slow disk".into()).spawn(work)?;
        *self.slow.lock() = Some((stop, thread));
        Ok(())
    }

    /// Lets a disk that hangs or is slow answer again.
    pub fn thaw(&self) {
        let slow = self.slow.lock().take();
        if let Some((stop, thread)) = slow {
            stop.store(true, Ordering::Relaxed);
            // A panic of the thread does not matter, as the disk is thawed below.
            thread.join().ok();
        }
        thaw(&self.mount);
    }

    /// The file that holds the file system, to be looked at after a failed test.
    pub fn image(&self) -> &Path {
        &self.image
    }

    /// Unmounts the disk, and deletes its file.
    pub fn destroy(self) -> Result<()> {
        self.thaw();
        let image = self.image.clone();
        wait_until("a disk to be unmounted", LONG_ENOUGH, || self.detach(&[]))?;
        fs::remove_file(&image).with_context(|| image.display().to_string())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        if !is_mounted(&self.mount) {
            return;
        }
        // If a process still runs there the disk is detached lazily (-l). Whoever started the process kills it.
        if let Err(error) = self.detach(&[]).or_else(|_| self.detach(&["-l"])) {
            eprintln!("could not unmount {}: {error:#}", self.mount.display());
        }
    }
}

fn freeze(mount: &Path) -> Result<()> {
    run(Command::new("fsfreeze").arg("-f").arg(mount)).map(drop)
}

/// Thaws a file system. Errors are ignored, because fsfreeze fails on one that is not frozen.
fn thaw(mount: &Path) {
    run(Command::new("fsfreeze").arg("-u").arg(mount)).ok();
}

fn mounts() -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    text.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from).collect()
}

fn is_mounted(mount: &Path) -> bool {
    mounts().iter().any(|other| other == mount)
}

/// The harness process that made the disk at this mount point. `None` if it is no disk of a cluster.
fn owner(mount: &Path) -> Option<i32> {
    let directory = mount.parent()?.file_name()?.to_str()?;
    directory.strip_prefix(CLUSTER)?.split('-').next()?.parse().ok()
}

/// Thaws and unmounts disks of harness processes that were killed, and kills what still runs on them.
pub fn remove_stale() -> Result<()> {
    for mount in mounts() {
        if owner(&mount).is_none_or(alive) {
            continue;
        }
        let disk =
            Disk { image: mount.with_extension("image"), mount, commit_interval: 0, slow: Mutex::default() };
        disk.thaw();
        kill_below(&disk.mount)?;
        let (mount, image) = (disk.mount.clone(), disk.image.clone());
        drop(disk);
        wait_for("a left disk to be unmounted", LONG_ENOUGH, || !is_mounted(&mount))?;
        fs::remove_file(&image).ok();
    }
    Ok(())
}

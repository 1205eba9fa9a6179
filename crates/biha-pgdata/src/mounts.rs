//! Where file systems are mounted.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Mount points below a directory, relative to it. Its path must have no symbolic links.
pub fn below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let inside = |point: PathBuf| point.strip_prefix(directory).map(Path::to_path_buf).ok();
    Ok(all()?.into_iter().filter_map(inside).filter(|point| !point.as_os_str().is_empty()).collect())
}

/// Whether a file system is known to be mounted at this path, which must have no symbolic links. A bind mount may have the device
/// number of its parent, so the kernel's list is read.
pub fn is_mount_point(path: &Path) -> bool {
    all().is_ok_and(|points| points.iter().any(|point| point == path))
}

fn all() -> io::Result<Vec<PathBuf>> {
    let lines = fs::read("/proc/self/mountinfo")?;
    Ok(lines.split(|byte| *byte == b'\n').filter_map(mount_point).collect())
}

/// The mount point in a line of /proc/self/mountinfo, which is the fifth field (proc(5)). Some characters are written
/// there as a backslash and three octal digits.
fn mount_point(line: &[u8]) -> Option<PathBuf> {
    let mut rest = line.split(|byte| *byte == b' ').nth(4)?;
    let mut path = Vec::with_capacity(rest.len());
    while let [first, tail @ ..] = rest {
        let digits = tail.get(..3).filter(|_| *first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                path.push(byte);
                rest = &tail[3..];
            }
            None => {
                path.push(*first);
                rest = tail;
            }
        }
    }
    Some(OsString::from_vec(path).into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_found_below_and_by_their_true_names() {
        assert!(below("/".as_ref()).unwrap().contains(&"proc".into()));
        assert_eq!(below("/proc/self/nothing".as_ref()).unwrap(), Vec::<PathBuf>::new());
        assert!(is_mount_point("/proc".as_ref()) && !is_mount_point("/proc/self".as_ref()));
        let line = br"36 35 98:0 /a /mnt\0402/a\134b rw,noatime master:1 - ext3 /dev/root rw";
        assert_eq!(mount_point(line).unwrap(), Path::new(r"/mnt 2/a\b"));
        assert_eq!(mount_point(b""), None);
    }
}

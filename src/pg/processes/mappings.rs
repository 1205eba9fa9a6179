//! The files that are mapped into this process (proc_pid_maps(5)).

use std::ffi::CStr;
use std::ops::Range;
use std::path::PathBuf;

use procfs::process::{MMPermissions, MMapPath, MemoryMap, Process};

/// A part of an executable or a library that nothing writes to.
struct Mapping {
    addresses: Range<usize>,
    is_code: bool,
    /// The kernel appends " (deleted)" if the file has been removed or replaced.
    file: String,
}

fn read_only() -> Vec<Mapping> {
    let of_file = |MemoryMap { address: (start, end), perms, pathname, .. }| {
        let MMapPath::Path(file) = pathname else { return None };
        let is_read_only = perms.contains(MMPermissions::READ) && !perms.contains(MMPermissions::WRITE);
        is_read_only.then(|| Mapping {
            addresses: start as usize..end as usize,
            is_code: perms.contains(MMPermissions::EXECUTE),
            file: file.display().to_string(),
        })
    };
    Process::myself().and_then(|process| process.maps()).into_iter().flatten().filter_map(of_file).collect()
}

/// The server's executable and its libraries.
pub fn programs() -> impl Iterator<Item = PathBuf> {
    read_only()
        .into_iter()
        .filter(|mapping| mapping.is_code)
        .map(|mapping| mapping.file.trim_end_matches(" (deleted)").into())
}

/// Those of `texts` that the program with the constant `known` does not contain. There are none if its mappings are unknown.
pub fn missing_constants(known: &'static CStr, texts: &[&'static CStr]) -> Vec<&'static CStr> {
    let all = read_only();
    let Some(constants) = all.iter().find(|mapping| mapping.addresses.contains(&known.as_ptr().addr()))
    else {
        return Vec::new();
    };
    let contains = |Mapping { addresses, .. }: &Mapping, text: &CStr| {
        let start = std::ptr::with_exposed_provenance(addresses.start);
        // SAFETY: the mapping is readable, and the server's executable is never unmapped.
        !unsafe { libc::memmem(start, addresses.len(), text.as_ptr().cast(), text.count_bytes() + 1) }
            .is_null()
    };
    // The mapping of the known constant comes first, so that the code is normally not searched.
    let candidates =
        || [constants].into_iter().chain(all.iter().filter(|mapping| mapping.file == constants.file));
    texts.iter().copied().filter(|text| !candidates().any(|mapping| contains(mapping, text))).collect()
}

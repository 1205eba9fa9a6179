//! The files that are mapped into this process (proc_pid_maps(5)).

use std::ffi::CStr;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

/// A part of an executable or a library that nothing writes to.
struct Mapping {
    addresses: Range<usize>,
    is_code: bool,
    /// The kernel appends " (deleted)" if the file has been removed or replaced.
    file: String,
}

fn read_only() -> Vec<Mapping> {
    let parse = |line: &str| {
        let mut fields = line.split(' ');
        let ((start, end), mode) = (fields.next()?.split_once('-')?, fields.next()?);
        let addresses = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let file = line[line.find('/')?..].to_owned();
        mode.starts_with("r-").then_some(Mapping { addresses, is_code: mode == "r-xp", file })
    };
    fs::read_to_string("/proc/self/maps").unwrap_or_default().lines().filter_map(parse).collect()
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

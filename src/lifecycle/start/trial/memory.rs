//! Whether the machine has the shared memory that a server would ask for.
//!
//! Nothing is taken for the answer: the running server still has its own memory, and a second piece of the same size
//! could be too much for the machine, or for a session that needs some at this moment.

use std::fs;
use std::path::Path;

use procfs::process::{MMapPath, MemoryMap, Process};
use procfs::{Current, Meminfo, ProcessCGroup};

const KB: u64 = 1 << 10;
const MB: u64 = 1 << 20;

/// The shared memory of the server that runs now, in bytes. It is free for its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    plain: u64,
    huge: u64,
}

/// What a machine can give, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Machine {
    /// Memory and swap.
    total: u64,
    /// The least that a control group of this process allows.
    group: Option<u64>,
    /// What programs may still ask for, where the kernel counts that (`vm.overcommit_memory = 2`).
    left: Option<u64>,
}

/// A pool of huge pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pool {
    /// Size of a page, in bytes.
    page: u64,
    /// How many nobody has.
    free: u64,
}

/// Why a server that needs `bytes` of shared memory would not get them. `huge_page` is the size of the pages, if it
/// insists on huge ones; 0 stands for the machine's usual size. What cannot be found out counts as sufficient.
pub fn shortage(bytes: u64, huge_page: Option<u64>, held: Held) -> Option<String> {
    let meminfo = Meminfo::current().ok()?;
    if let Some(size) = huge_page {
        let size = if size > 0 { size } else { meminfo.hugepagesize? };
        return too_few_pages(bytes, held, pool(size)?);
    }
    let counts = fs::read_to_string("/proc/sys/vm/overcommit_memory").is_ok_and(|mode| mode.trim() == "2");
    let machine = Machine {
        total: meminfo.mem_total + meminfo.swap_total,
        group: group_limit(Path::new("/sys/fs/cgroup"), &Process::myself().ok()?.cgroups().ok()?.0),
        left: meminfo.commit_limit.filter(|_| counts).map(|limit| limit.saturating_sub(meminfo.committed_as)),
    };
    too_little(bytes, held, machine)
}

fn too_few_pages(bytes: u64, held: Held, pool: Pool) -> Option<String> {
    let (needed, there) = (bytes.div_ceil(pool.page), pool.free + held.huge / pool.page);
    let size = pool.page / KB;
    (needed > there).then(|| {
        format!(
            "huge_pages is on, and the server needs {needed} huge pages of {size} kB, but only {there} are available"
        )
    })
}

fn too_little(bytes: u64, held: Held, machine: Machine) -> Option<String> {
    let held = held.plain + held.huge;
    // Whatever the machine has, the running server lives with as much. A new version may need a little more.
    let is_more = bytes > held + held / 8;
    let limits = [
        (is_more.then_some(machine.total), "this machine has"),
        (machine.group.filter(|_| is_more), "its control group may use"),
        (machine.left.map(|left| left + held), "with vm.overcommit_memory = 2 the kernel gives"),
    ];
    let (limit, who) = limits.into_iter().filter_map(|(limit, who)| Some((limit?, who))).min()?;
    (bytes > limit)
        .then(|| format!("the server needs {} MB of shared memory, but {who} {} MB", bytes / MB, limit / MB))
}

fn pool(page: u64) -> Option<Pool> {
    let directory = format!("/sys/kernel/mm/hugepages/hugepages-{}kB", page / KB);
    let number =
        |name: &str| fs::read_to_string(format!("{directory}/{name}")).ok()?.trim().parse::<u64>().ok();
    let may_come = number("nr_overcommit_hugepages")?.saturating_sub(number("surplus_hugepages")?);
    Some(Pool { page, free: number("free_hugepages")?.saturating_sub(number("resv_hugepages")?) + may_come })
}

/// The least memory that a process's control groups allow, in bytes. In a container `groups`
/// may name directories that only the host has; the container's own is the topmost one then.
fn group_limit(root: &Path, groups: &[ProcessCGroup]) -> Option<u64> {
    let limits = groups.iter().flat_map(|group| {
        let (top, file) = match group.hierarchy {
            0 => (root.to_owned(), "memory.max"),
            _ if group.controllers.iter().any(|name| name == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => return Vec::new(),
        };
        let own = top.join(group.pathname.trim_start_matches('/'));
        let all = own.ancestors().take_while(|directory| directory.starts_with(&top));
        all.filter_map(|directory| fs::read_to_string(directory.join(file)).ok()?.trim().parse().ok())
            .collect::<Vec<u64>>()
    });
    limits.min()
}

/// The shared memory among the mappings of a process.
pub fn held(maps: impl IntoIterator<Item = MemoryMap>) -> Held {
    let mut held = Held::default();
    for MemoryMap { address: (start, end), pathname, .. } in maps {
        match pathname {
            MMapPath::Vsys(_) => held.plain += end - start,
            MMapPath::Path(path) if path == *"/dev/zero (deleted)" => held.plain += end - start,
            MMapPath::Path(path) if path == *"/anon_hugepage (deleted)" => held.huge += end - start,
            _ => {}
        }
    }
    held
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use procfs::process::MemoryMaps;
    use procfs::{FromRead, ProcessCGroups};

    use super::*;

    const GB: u64 = 1 << 30;
    const MACHINE: Machine = Machine { total: 24 * GB, group: None, left: None };

    #[test]
    fn a_server_gets_no_more_than_the_machine_has() {
        assert_eq!(too_little(23 * GB, Held::default(), MACHINE), None);
        let text = too_little(900 * GB, Held::default(), MACHINE).unwrap();
        assert_eq!(text, "the server needs 921600 MB of shared memory, but this machine has 24576 MB");
        let group = Machine { group: Some(2 * GB), ..MACHINE };
        let text = too_little(3 * GB, Held { plain: GB, huge: 0 }, group).unwrap();
        assert!(text.ends_with("its control group may use 2048 MB"), "{text}");
        assert_eq!(too_little(3 * GB, Held { plain: 3 * GB, huge: 0 }, group), None, "it lives with that");
    }

    #[test]
    fn what_the_running_server_has_is_free_for_its_successor() {
        let strict = Machine { left: Some(GB), ..MACHINE };
        assert!(too_little(4 * GB, Held::default(), strict).is_some());
        assert_eq!(too_little(4 * GB, Held { plain: 3 * GB, huge: 0 }, strict), None);
        let pool = Pool { page: 2 * MB, free: 10 };
        let held = Held { plain: 0, huge: 100 * MB };
        assert_eq!(too_few_pages(120 * MB, held, pool), None);
        let text = too_few_pages(121 * MB, held, pool).unwrap();
        assert!(text.ends_with("needs 61 huge pages of 2048 kB, but only 60 are available"), "{text}");
    }

    #[test]
    fn shared_memory_is_found_among_the_mappings() {
        let maps = "7f0000000000-7f0000200000 rw-s 00000000 00:01 5 /dev/zero (deleted)\n\
                    7f1000000000-7f1000400000 rw-s 00000000 00:0f 6 /anon_hugepage (deleted)\n\
                    7f2000000000-7f2000001000 r--p 00000000 08:01 7 /usr/lib/libc.so.6\n\
                    7f2000001000-7f2000002000 rw-p 00000000 00:00 0 \n";
        assert_eq!(
            held(MemoryMaps::from_read(maps.as_bytes()).unwrap()),
            Held { plain: 2 * MB, huge: 4 * MB }
        );
    }

    #[test]
    fn the_least_limit_of_all_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, value: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, value).unwrap();
        };
        write("memory.max", "max\n");
        write("a/memory.max", "1000\n");
        write("a/b/memory.max", "max\n");
        write("memory/memory.limit_in_bytes", "2000\n");
        let limit =
            |groups: &str| group_limit(root.path(), &ProcessCGroups::from_read(groups.as_bytes()).unwrap().0);
        assert_eq!(limit("0::/a/b\n"), Some(1000));
        assert_eq!(limit("0::/\n"), None);
        assert_eq!(limit("5:cpu:/\n4:memory:/only/on/the/host\n0::/\n"), Some(2000));
    }
}

//! The block that pg_hba.conf gets. It stands first, because the first line that matches decides.

use biha_pgdata::paths;

use super::lines;

/// Copy of the block in the data directory, for the operator to see.
pub const FILE: &str = paths::HBA_LINES;

const BEGIN: &str = "# BEGIN biha";
const END: &str = "# END biha";

/// The block: where the members' own role may connect from, always with its password.
pub fn block() -> String {
    let line = |kind: &str, database: &str, address: &str| {
        format!("{kind:<7} {database:<15} biha_replication_user {address:<7} scram-sha-256\n")
    };
    [
        format!("{BEGIN} (kept by bihactl)\n"),
        line("local", "biha_db", ""),
        line("host", "biha_db", "all"),
        line("host", "replication", "all"),
        format!("{END}\n"),
    ]
    .concat()
}

/// Puts the block first, in place of any that is there.
pub fn insert_hba(text: &[u8]) -> Vec<u8> {
    [block().into_bytes(), remove_hba(text)].concat()
}

/// Do rules that name the members' role admit it both for replication and to `biha_db`?
pub fn admits_members(text: &[u8]) -> bool {
    let admits = |databases: &[&str]| {
        lines(text).any(|(_, line)| {
            let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            let [kind, named_databases, users, rest @ ..] = &words[..] else { return false };
            let lists = |list: &str, names: &[&str]| {
                list.split(',').any(|name| names.contains(&name.trim_matches('"')))
            };
            kind.starts_with("host")
                && lists(named_databases, databases)
                && lists(users, &["biha_replication_user"])
                && !rest.contains(&"reject")
        })
    };
    admits(&["replication"]) && admits(&["biha_db", "all"])
}

/// Takes the block out. A block whose end is missing loses only the lines that biha writes.
pub fn remove_hba(text: &[u8]) -> Vec<u8> {
    let ours = |line: &str| {
        line.starts_with(BEGIN)
            || line.starts_with(END)
            || line.split_whitespace().nth(2) == Some("biha_replication_user")
    };
    let mut inside = false;
    let mut kept = Vec::new();
    for (line, shown) in lines(text) {
        inside |= shown.starts_with(BEGIN);
        if !(inside && ours(&shown)) {
            kept.extend(line);
        }
        inside &= !shown.starts_with(END) && ours(&shown);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goes_in_first_and_once_and_out_without_a_trace() {
        let before =
            b"# f\xfcr mich\r\nlocal all all peer\r\nhost all biha_replication_user 10.0.0.0/8 md5\n";
        let once = insert_hba(before);
        assert!(once.starts_with(BEGIN.as_bytes()) && once.ends_with(before));
        assert_eq!(insert_hba(&once), once);
        assert_eq!(remove_hba(&once), before);
    }

    #[test]
    fn every_line_demands_the_password() {
        for line in block().lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(line.split_whitespace().nth(2), Some("biha_replication_user"), "{line}");
            assert!(line.ends_with("scram-sha-256"), "{line}");
        }
    }

    #[test]
    fn a_block_without_its_end_takes_nothing_else_with_it() {
        let text =
            b"# BEGIN biha\nhost replication biha_replication_user all scram-sha-256\nlocal all all peer\n";
        assert_eq!(remove_hba(text), b"local all all peer\n");
    }
}

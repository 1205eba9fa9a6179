//! The paths of a Debian cluster that change with its version. `debian.rs` plans and executes the move.

use serde::{Deserialize, Serialize};

/// An old path and a new path.
pub type Move = [String; 2];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Relocation {
    pub configuration: Move,
    /// `None` if the data directory stays where it is.
    pub data: Option<Move>,
    /// The beginning of the names of the cluster's files in /var/run/postgresql.
    pub runtime: Move,
}

impl Relocation {
    pub fn directories(&self) -> impl Iterator<Item = &Move> {
        self.data.iter().chain([&self.configuration])
    }

    /// Replaces the old paths in a text of any encoding.
    pub fn rewritten(&self, text: &[u8]) -> Vec<u8> {
        let (mut rest, mut result) = (text, Vec::new());
        while let Some((first, tail)) = rest.split_first() {
            let found =
                self.directories().map(|paths| (paths, "-_.")).chain([(&self.runtime, "-_")]).find_map(
                    |([old, new], in_name)| {
                        let after = rest.strip_prefix(old.as_bytes())?;
                        let continues = after.first().is_some_and(|next| {
                            next.is_ascii_alphanumeric() || in_name.as_bytes().contains(next)
                        });
                        (!continues).then_some((new.as_bytes(), after))
                    },
                );
            let (replacement, after) = found.unwrap_or((std::slice::from_ref(first), tail));
            result.extend(replacement);
            rest = after;
        }
        result
    }

    /// Whether a value names a path that will no longer exist.
    pub fn affects(&self, value: &str) -> bool {
        self.rewritten(value.as_bytes()) != value.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_paths_of_this_cluster_change() {
        let pair = |old: &str| [old.to_owned(), old.replace("15", "18")];
        let relocation =
            Relocation { configuration: pair("/etc/15/main"), data: None, runtime: pair("/run/15-main") };
        assert_eq!(
            relocation.rewritten(
                b"'/etc/15/main/hba' \xe4 /etc/15/main2 /etc/15/main.old /var/run/15-main.pid /etc/15/main"
            ),
            b"'/etc/18/main/hba' \xe4 /etc/15/main2 /etc/15/main.old /var/run/18-main.pid /etc/18/main"
        );
    }
}

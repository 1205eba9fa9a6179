//! The basic types. Each kind of number has a type of its own, so that a term cannot be passed where a node
//! number is expected.

use std::fmt;
use std::str::FromStr;

use crate::{Diagnostic, failure};
use serde::{Deserialize, Serialize};

/// Milliseconds of CLOCK_BOOTTIME, which never goes back and also runs while the host sleeps. Only
/// differences have a meaning: the clocks of two nodes cannot be compared.
pub type Millis = u64;

/// A timeline number as PostgreSQL counts them (`TimeLineID`). A timeline that an elected leader opened has
/// the number of its term.
pub type Timeline = u32;

/// The number of a node: `biha.id`, unique in the cluster, at least 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId(pub u32);

/// The number of an election (Raft's term). It never goes down, and is 0 before the first election.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Term(pub u32);

/// The start number of a node's controller, which is durable and rises at each start. Its upper 32 bits say
/// when the node's state file was first made, in seconds since 1970. So all incarnations of a node that is
/// recreated come after those of its predecessor with the same number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// A random number that is drawn when the cluster is made, and tells it from all others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

/// A byte position in the WAL (`XLogRecPtr`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Lsn(pub u64);

/// Where a node's WAL ends: the timeline of its last record, and the end of the last complete record. The
/// derived order is Raft's comparison of logs (Ongaro 2014, §3.6.1: last term first, then index).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Position {
    /// Timeline of the last record.
    pub timeline: Timeline,
    /// End of the last complete record.
    pub lsn: Lsn,
}

impl Term {
    /// The term after this one. The highest term is followed by itself: then nobody can be elected any more,
    /// but nobody votes twice in a term either.
    pub fn next(self) -> Term {
        Term(self.0.saturating_add(1))
    }
}

impl Incarnation {
    /// The value before the first start of a node whose state file is made at this time.
    pub fn first(seconds_since_1970: u64) -> Self {
        Incarnation(seconds_since_1970 << 32)
    }

    /// When the node's state file was first made, in seconds since 1970.
    pub fn created_at(self) -> u64 {
        self.0 >> 32
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.created_at() {
            0 => self.0.fmt(f),
            made => write!(f, "{made}.{}", self.0 as u32),
        }
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl NodeId {
    /// The name by which other servers know the node's server. It is its `cluster_name`, the
    /// `application_name` of its connections, and the name of its replication slot.
    pub fn server_name(self) -> String {
        format!("{}{self}", Self::SERVER_NAME_PREFIX)
    }

    /// What all such names begin with. Replication slots with other names are not biha's.
    pub const SERVER_NAME_PREFIX: &str = "biha_node_";

    /// The node whose [`NodeId::server_name`] this is, if it is one.
    pub fn from_server_name(name: &str) -> Option<NodeId> {
        let id = name.strip_prefix(Self::SERVER_NAME_PREFIX)?.parse().map(NodeId).ok()?;
        (id.server_name() == name).then_some(id)
    }
}

/// Reads a WAL position as PostgreSQL does (`pg_lsn_in_internal`): two hexadecimal numbers of up to 8 digits,
/// with a slash between them.
impl FromStr for Lsn {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        let half = |digits: &str| {
            let fits = (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit());
            fits.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
        };
        let halves = text.split_once('/').and_then(|(high, low)| Some((half(high)?, half(low)?)));
        let (high, low) =
            halves.ok_or_else(|| failure!("\"{text}\" is not a WAL position, such as 0/16B3748"))?;
        Ok(Lsn(high << 32 | low))
    }
}

/// As PostgreSQL prints a `pg_lsn`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

/// Shown as `timeline:lsn`.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.timeline, self.lsn)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}", self.0)
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Debug for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wal_position_is_read_as_postgresql_writes_it() {
        for lsn in [Lsn(0), Lsn(0x16B_3748), Lsn(0xA_0000_00FF), Lsn(u64::MAX)] {
            assert_eq!(lsn.to_string().parse(), Ok(lsn));
        }
        for wrong in ["", "/", "0/", "/0", "0", "0/+1", "0/ 1", "0/1/2", "0/123456789", "g/0"] {
            assert!(wrong.parse::<Lsn>().is_err_and(|error| error.message.contains(wrong)), "{wrong}");
        }
    }

    #[test]
    fn a_node_is_found_by_the_name_of_its_server() {
        assert_eq!(NodeId(12).server_name(), "biha_node_12");
        assert_eq!(NodeId::from_server_name("biha_node_12"), Some(NodeId(12)));
        for other in ["biha_node_", "biha_node_x", "biha_node_012", "node_1", "mine"] {
            assert_eq!(NodeId::from_server_name(other), None, "{other}");
        }
    }
}

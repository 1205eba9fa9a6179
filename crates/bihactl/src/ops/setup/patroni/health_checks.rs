//! The health checks that load balancers send to Patroni, and which of them a member of biha passes. These functions change nothing.

use serde_json::Value;

use super::config::{Config, is_on, text};
use super::translation::Synchronous;

/// The name for `--accept` of all checks that ask whether commits wait for a standby.
pub const SYNCHRONOUS: &str = "synchronous";
/// Its answer depends on the lag of the moment.
pub const READINESS: &str = "/readiness";

/// The methods with which a check of this path can pass under Patroni.
fn methods(path: &str) -> &'static [&'static str] {
    match path {
        "/liveness" | READINESS => &["GET"],
        _ => &["GET", "HEAD", "OPTIONS"],
    }
}

/// Whether commits wait for a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standby {
    Synchronous,
    Quorum,
    Asynchronous,
}

impl Standby {
    /// biha lets any follower confirm a commit, so a commit waits for a particular one only if it waits for all.
    pub fn among(followers: i32, mode: Option<Synchronous>) -> Standby {
        match mode {
            None => Standby::Asynchronous,
            Some(mode) if mode.standbys >= followers => Standby::Synchronous,
            Some(_) => Standby::Quorum,
        }
    }

    fn path(self) -> &'static str {
        match self {
            Standby::Synchronous => "/sync",
            Standby::Quorum => "/quorum",
            Standby::Asynchronous => "/async",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    Standby(Standby),
}

/// A request, and the status with which biha answers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    pub method: &'static str,
    pub path: &'static str,
    /// The value of `--accept` that allows another answer.
    pub name: &'static str,
    pub status: u16,
}

impl Config {
    /// The checks of a healthy member with this role.
    pub fn health_checks(&self, role: Role) -> Vec<Check> {
        let is_primary = role == Role::Primary;
        let is_replica = !is_primary && !is_on(self.tag("noloadbalance"));
        let is = |kind| is_replica && role == Role::Standby(kind);
        let own: [(&[&'static str], bool); 5] = [
            (&["/", "/primary", "/master", "/leader", "/read-write"], is_primary),
            (&["/standby-leader"], false),
            (&["/replica"], is_replica),
            (&["/read-only"], is_primary || is_replica),
            (&["/health", "/liveness", READINESS], true),
        ];
        let mut synchronous: Vec<(&[&'static str], bool)> = vec![
            (&["/sync", "/synchronous"], is(Standby::Synchronous)),
            (&["/async", "/asynchronous"], is(Standby::Asynchronous)),
            (&["/read-only-sync", "/read-only-synchronous"], is_primary || is(Standby::Synchronous)),
        ];
        // Patroni before version 4 has no such mode, and takes the second path for /read-only.
        if text(&self.dynamic["synchronous_mode"]).is_some_and(|mode| mode.eq_ignore_ascii_case("quorum")) {
            synchronous.push((&["/quorum"], is(Standby::Quorum)));
            synchronous.push((&["/read-only-quorum"], is_primary || is(Standby::Quorum)));
        }
        let mut checks = Vec::new();
        for (group, rows) in [(None, &own[..]), (Some(SYNCHRONOUS), &synchronous[..])] {
            for &(paths, passes) in rows {
                let status = if passes { 200 } else { 503 };
                for &path in paths {
                    checks.extend(methods(path).iter().map(|&method| Check {
                        method,
                        path,
                        name: group.unwrap_or(path),
                        status,
                    }));
                }
            }
        }
        checks
    }
}

/// How the checks of the standbys in Patroni's `/cluster` change while these are converted one after another.
pub fn changes_of_standbys(members: &[Value], primary: &str, mode: Synchronous) -> Vec<String> {
    let standbys: Vec<&Value> = members.iter().filter(|member| member["name"] != primary).collect();
    let count = i32::try_from(standbys.len()).unwrap_or(i32::MAX);
    let (first, last) = (Standby::among(1, Some(mode)), Standby::among(count, Some(mode)));
    let balanced = standbys.into_iter().filter(|member| !is_on(&member["tags"]["noloadbalance"]));
    let changes = balanced.filter_map(|member| {
        let now = match member["role"].as_str() {
            Some("sync_standby") => Standby::Synchronous,
            Some("quorum_standby") => Standby::Quorum,
            _ => Standby::Asynchronous,
        };
        let change = |next: Standby| {
            format!(
                "{} would pass {} instead of {}",
                text(&member["name"]).unwrap_or_default(),
                next.path(),
                now.path()
            )
        };
        if now != last {
            return Some(change(last));
        }
        (now != first)
            .then(|| format!("{} until {} standbys are converted", change(first), mode.standbys + 1))
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_standbys_keep_their_checks_only_if_commits_wait_for_all() {
        let changes = |standbys, roles: &[&str]| {
            let members = ["leader"].iter().chain(roles).zip(1..);
            let members: Vec<_> =
                members.map(|(role, id)| json!({"name": format!("db{id}"), "role": role})).collect();
            changes_of_standbys(&members, "db1", Synchronous { standbys, minimum: 0 })
        };
        assert!(changes(1, &["sync_standby"]).is_empty());
        assert!(changes(2, &["sync_standby", "sync_standby"]).is_empty());
        assert_eq!(
            changes(1, &["sync_standby", "replica"]),
            ["db2 would pass /quorum instead of /sync", "db3 would pass /quorum instead of /async"]
        );
        assert_eq!(
            changes(1, &["quorum_standby", "quorum_standby"])[0],
            "db2 would pass /sync instead of /quorum until 2 standbys are converted"
        );
    }
}

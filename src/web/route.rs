//! What a request asks for, by its path.
//!
//! Patroni finds most of its health checks by a part of their name, and ignores slashes around them. Load balancers and scripts
//! that were made for it rely on that: vip-manager asks for `//leader`, others for `/ismaster` or `/replica/`.

use super::health::{Check, PATHS};

/// What can be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Whether the node is something.
    Check(Check),
    Node,
    /// All members.
    Cluster,
    /// The timelines of the cluster.
    History,
    /// The settings of the cluster.
    Config,
    /// The list of problems.
    Problems,
    /// Metrics for Prometheus.
    Metrics,
    /// The stream of events.
    Events,
    /// The stream of reports for `bihactl proxy`.
    Routing,
    /// A file of the status page.
    File(&'static File),
    /// What the status page shows.
    PageData,
}

/// A file of the status page.
#[derive(Debug, PartialEq, Eq)]
pub struct File {
    /// For `Content-Type`.
    pub kind: &'static str,
    /// The content.
    pub text: &'static str,
}

const PAGE: File = File { kind: "text/html; charset=utf-8", text: include_str!("ui/index.html") };
const STYLE: File = File { kind: "text/css; charset=utf-8", text: include_str!("ui/style.css") };
const SCRIPT: File = File { kind: "text/javascript; charset=utf-8", text: include_str!("ui/script.js") };

const SUBJECTS: [(&str, Subject); 12] = [
    ("patroni", Subject::Node),
    ("cluster", Subject::Cluster),
    ("history", Subject::History),
    ("config", Subject::Config),
    ("problems", Subject::Problems),
    ("metrics", Subject::Metrics),
    ("events", Subject::Events),
    ("routing", Subject::Routing),
    ("ui", Subject::File(&PAGE)),
    ("ui/style.css", Subject::File(&STYLE)),
    ("ui/script.js", Subject::File(&SCRIPT)),
    ("ui/data", Subject::PageData),
];

/// Parts of names by which Patroni finds health checks. The first one that is in the path counts.
const PARTS: [(&str, Check); 8] = [
    ("standby_leader", Check::StandbyLeader),
    ("standby-leader", Check::StandbyLeader),
    ("leader", Check::Primary),
    ("master", Check::Primary),
    ("primary", Check::Primary),
    ("read-write", Check::Primary),
    ("replica", Check::Replica),
    ("health", Check::Health),
];

/// What the path stands for; `None` if that is nothing.
pub fn find(path: &str) -> Option<Subject> {
    let name: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let name = name.join("/").to_ascii_lowercase();
    if let Some(subject) = subject(&name) {
        return Some(subject);
    }
    // The links of the status page begin at the folder in which it is. If its address ends with a slash, that is the folder /ui/.
    if let Some(link) = name.strip_prefix("ui/") {
        return subject(link);
    }
    let check = PATHS.iter().find(|(known, _)| *known == name);
    let check = check.or_else(|| PARTS.iter().find(|(part, _)| name.contains(part)));
    check.map(|(_, check)| Subject::Check(*check))
}

fn subject(name: &str) -> Option<Subject> {
    SUBJECTS.iter().find(|(known, _)| *known == name).map(|(_, subject)| *subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_are_found_as_patroni_finds_them() {
        for (path, expected) in [
            ("/", Check::Primary),
            ("//", Check::Primary),
            ("//leader", Check::Primary),
            ("/master/", Check::Primary),
            ("/ismaster", Check::Primary),
            ("/isMaster/", Check::Primary),
            ("/is_primary", Check::Primary),
            ("/standby-leader/", Check::StandbyLeader),
            ("/standby_leader", Check::StandbyLeader),
            ("/replica/", Check::Replica),
            ("/isreplica", Check::Replica),
            ("/db1/replica", Check::Replica),
            ("/read-only/", Check::ReadOnly),
            ("/read-only-sync/", Check::ReadOnlySynchronous),
            ("/async/", Check::Asynchronous),
            ("/health/", Check::Health),
            ("/healthcheck", Check::Health),
            ("/livez/", Check::Liveness),
        ] {
            assert_eq!(find(path), Some(Subject::Check(expected)), "{path}");
        }
        for path in ["/nothing", "/ui/primary", "/switchover", "/*"] {
            assert_eq!(find(path), None, "{path}");
        }
    }

    #[test]
    fn the_status_page_finds_its_links_with_and_without_a_slash_at_the_end() {
        for folder in ["/", "/ui/"] {
            for (link, expected) in [
                ("ui/style.css", Subject::File(&STYLE)),
                ("ui/script.js", Subject::File(&SCRIPT)),
                ("ui/data", Subject::PageData),
                ("cluster", Subject::Cluster),
                ("metrics", Subject::Metrics),
            ] {
                assert_eq!(find(&format!("{folder}{link}")), Some(expected), "{folder}{link}");
            }
        }
        assert_eq!(find("/ui/"), find("/ui"));
    }
}

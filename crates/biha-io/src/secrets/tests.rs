//! Three keepers with real files, whose reports arrive late, whose processes crash, and whose leader changes.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;

use biha_core::{ClusterId, Envelope, Incarnation, Message, Millis, NodeId, Term, wire};
use biha_pgdata::paths;
use tempfile::TempDir;

use super::*;
use crate::{TlsConfig, certs, passfile};

const CLUSTER: ClusterId = ClusterId(7);
const FIRST: &str = "first";

struct Member {
    id: NodeId,
    directory: TempDir,
    keeper: Keeper,
    input: Input,
    output: Option<Output>,
}

impl Member {
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap()
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.directory.path().join(name), content).unwrap();
    }

    fn password(&self) -> String {
        passfile::member_password(&self.read("secrets/pgsql_tmp/pgpass")).unwrap()
    }

    fn progress(&self) -> Option<&Progress> {
        self.output.as_ref()?.overview.rotation.as_ref()
    }
}

struct Cluster {
    members: Vec<Member>,
    leader: usize,
    term: Term,
    now: Millis,
    /// The role's password on the leader.
    catalog: String,
}

impl Cluster {
    fn new() -> Cluster {
        let authority = certs::authority(CLUSTER).unwrap();
        let member = |id| {
            let (id, directory) = (NodeId(id), tempfile::tempdir().unwrap());
            fs::create_dir_all(directory.path().join(paths::name(paths::SECRET_FILES))).unwrap();
            let peer = Peer { host: "db".to_owned(), port: 0, presence: Presence::Online, report: None };
            let others = (1..=3).filter(|other| *other != id.0);
            let peers =
                others.map(|other| (NodeId(other), Peer { port: other as u16, ..peer.clone() })).collect();
            let member = Member {
                id,
                keeper: Keeper::open(directory.path().to_owned(), CLUSTER, id, 0),
                directory,
                input: Input { peers, has_tls: true, has_default_paths: true, ..Input::default() },
                output: None,
            };
            let own = certs::node(&authority, CLUSTER, id).unwrap();
            member.write("ca.crt", &authority.certificate);
            member.write("secrets/pgsql_tmp/ca.key", &authority.key);
            member.write("node.crt", &own.certificate);
            member.write("secrets/pgsql_tmp/node.key", &own.key);
            member.write("secrets/pgsql_tmp/pgpass", &passfile::for_member(FIRST));
            member
        };
        let members = (1..=3).map(member).collect();
        let mut cluster = Cluster { members, leader: 0, term: Term(1), now: 0, catalog: FIRST.to_owned() };
        cluster.settle(&[0, 1, 2]);
        cluster
    }

    fn step(&mut self, at: usize) {
        self.now += 10;
        let member = &mut self.members[at];
        member.input.leads = (at == self.leader).then_some(self.term);
        let (output, effects) = member.keeper.step(self.now, &member.input);
        assert_eq!(output.overview.error, None);
        if at == self.leader {
            self.catalog.clone_from(&output.login.as_ref().unwrap().wanted);
        }
        member.input.loaded = effects.tls.map_or(member.input.loaded, |tls| tls.version);
        (member.input.request, member.output) = (None, Some(output));
    }

    fn replay(&mut self, at: usize) {
        self.members[at].input.accepted = Some(self.catalog.clone());
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let (id, message) =
            (self.members[from].id, self.members[from].output.as_ref().and_then(|o| o.report.encode()));
        if let Some(peer) = self.members[to].input.peers.get_mut(&id) {
            peer.report = message.as_ref().and_then(SecretsReport::decode);
        }
    }

    fn crash(&mut self, at: usize) {
        let member = &mut self.members[at];
        member.keeper = Keeper::open(member.directory.path().to_owned(), CLUSTER, member.id, self.now);
        member.input.peers.values_mut().for_each(|peer| peer.report = None);
        (member.input.loaded, member.input.accepted, member.output) = (Version::default(), None, None);
    }

    /// The others no longer have these nodes as members.
    fn lose(&mut self, lost: &[usize]) {
        let lost: Vec<NodeId> = lost.iter().map(|at| self.members[*at].id).collect();
        self.members.iter_mut().for_each(|member| member.input.peers.retain(|id, _| !lost.contains(id)));
    }

    fn elect(&mut self, leader: usize) {
        (self.leader, self.term) = (leader, Term(self.term.0 + 1));
    }

    /// Runs these members until nothing changes.
    fn settle(&mut self, running: &[usize]) {
        for _ in 0..30 {
            self.now += keeper::REPORT_TIMEOUT / 10;
            for &at in running {
                running.iter().for_each(|from| self.deliver(*from, at));
                self.replay(at);
                self.step(at);
            }
        }
    }

    fn begin(&mut self, secret: Secret) {
        self.members[self.leader].input.request = Some(Request { secret, force: false });
        self.step(self.leader);
        for at in 0..3 {
            self.deliver(self.leader, at);
            self.step(at);
        }
    }

    fn assert_all_trust_each_other(&self) {
        for (a, b) in self.members.iter().flat_map(|a| self.members.iter().map(move |b| (a, b))) {
            assert!(
                certs::is_issued_by(&a.read("node.crt"), &b.read("ca.crt")),
                "{} is refused by {}",
                a.id,
                b.id
            );
        }
    }

    fn assert_password(&self, password: &str) {
        assert_eq!(self.catalog, password);
        for member in &self.members {
            assert_eq!(member.password(), password);
            assert_eq!(member.read(LOGIN_FILE), passfile::for_member(password));
        }
    }
}

#[test]
fn members_accept_each_other_throughout_a_rotation_with_faults() {
    for seed in 1..=3_u64 {
        let mut cluster = Cluster::new();
        let (old_ca, old_certificate) =
            (cluster.members[0].read("ca.crt"), cluster.members[0].read("node.crt"));
        cluster.begin(Secret::All);
        let mut random = seed;
        let mut below = |bound: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((random >> 33) % bound) as usize
        };
        for _ in 0..300 {
            let at = below(3);
            match below(20) {
                0 => cluster.crash(at),
                1 => cluster.elect(at),
                2..=3 => cluster.replay(at),
                4..=12 => cluster.deliver(below(3), at),
                _ => {
                    let before = ["ca.crt", "node.crt"].map(|name| cluster.members[at].read(name));
                    cluster.step(at);
                    if before != ["ca.crt", "node.crt"].map(|name| cluster.members[at].read(name)) {
                        cluster.assert_all_trust_each_other();
                    }
                }
            }
        }
        cluster.settle(&[0, 1, 2]);
        cluster.assert_all_trust_each_other();
        assert_ne!(cluster.catalog, FIRST);
        cluster.assert_password(&cluster.catalog);
        for member in &cluster.members {
            assert_eq!(member.progress().unwrap().stage, Stage::Finished, "seed {seed}");
            assert!(!certs::is_issued_by(&old_certificate, &member.read("ca.crt")));
            assert!(certs::are_outdated(&old_ca, &member.read("ca.crt"), CLUSTER));
            assert!(certs::is_own_authority(&signing_authority(member.directory.path()).unwrap(), CLUSTER));
        }
    }
}

#[test]
fn a_member_that_is_away_holds_the_old_authority_until_it_is_removed() {
    let mut cluster = Cluster::new();
    cluster.members[0].input.request = Some(Request { secret: Secret::Ca, force: false });
    cluster.settle(&[0, 1]);
    let progress = cluster.members[1].progress().unwrap();
    assert_eq!((progress.stage, &progress.waiting_for[..]), (Stage::TrustNewCa, &[NodeId(3)][..]));
    cluster.assert_all_trust_each_other();
    cluster.lose(&[2]);
    cluster.settle(&[0, 1]);
    assert_eq!(cluster.members[1].progress().unwrap().stage, Stage::Finished);
    assert!(!certs::is_issued_by(&cluster.members[2].read("node.crt"), &cluster.members[0].read("ca.crt")));
}

#[test]
fn a_member_that_is_removed_during_a_rotation_keeps_no_valid_secret() {
    let mut cluster = Cluster::new();
    cluster.begin(Secret::All);
    while cluster.members[2].progress().unwrap().stage != Stage::ChangePassword {
        for at in 0..3 {
            (0..3).for_each(|from| cluster.deliver(from, at));
            cluster.step(at);
        }
    }
    cluster.lose(&[2]);
    cluster.settle(&[0, 1]);
    let (leader, removed) = (&cluster.members[0], &cluster.members[2]);
    assert_eq!(leader.progress().unwrap().stage, Stage::Finished);
    assert!(
        leader.password() != removed.password()
            && leader.read("secrets/pgsql_tmp/ca.key") != removed.read("secrets/pgsql_tmp/ca.key")
    );
}

#[test]
fn a_forced_quorum_keeps_the_authority_until_an_operator_confirms() {
    for has_begun in [false, true] {
        let mut cluster = Cluster::new();
        let ask = |cluster: &mut Cluster, force| {
            cluster.members[0].input.request = Some(Request { secret: Secret::All, force });
            cluster.settle(&[0]);
        };
        if has_begun {
            ask(&mut cluster, false);
        }
        cluster.lose(&[1, 2]);
        cluster.members[0].input.epoch = 1;
        ask(&mut cluster, false);
        cluster.assert_all_trust_each_other();
        let refusal = |cluster: &Cluster| {
            cluster.members[0].output.as_ref().unwrap().overview.refusals.get(&Secret::All).copied()
        };
        assert_eq!(refusal(&cluster), Some(Refusal::ForcedQuorum));
        ask(&mut cluster, true);
        assert_eq!(
            (cluster.members[0].progress().unwrap().stage, refusal(&cluster)),
            (Stage::Finished, None)
        );
        assert!(!certs::is_issued_by(
            &cluster.members[1].read("node.crt"),
            &cluster.members[0].read("ca.crt")
        ));
    }
}

#[test]
fn a_password_file_without_a_password_is_reported_and_ignored() {
    let mut cluster = Cluster::new();
    let member = &mut cluster.members[0];
    member.write("secrets/pgsql_tmp/pgpass", "bare\n");
    let output = member.keeper.step(cluster.now, &member.input).0;
    assert!(output.overview.error.is_some() && output.login.unwrap().wanted == FIRST);
}

#[test]
fn an_edit_waits_for_a_leader_and_is_not_undone_by_a_node_that_was_away() {
    let mut cluster = Cluster::new();
    cluster.members[1].write("secrets/pgsql_tmp/pgpass", &passfile::for_member("a:b"));
    cluster.settle(&[0, 1, 2]);
    assert_eq!((cluster.catalog.as_str(), cluster.members[1].password().as_str()), (FIRST, "a:b"));
    assert_eq!(cluster.members[1].read(LOGIN_FILE), passfile::for_member(FIRST));
    cluster.elect(1);
    cluster.settle(&[1, 2]);
    let logins = cluster.members[2].read(LOGIN_FILE);
    let at = |port| passfile::member_password_at(&logins, "db", port).unwrap();
    assert_eq!([at(1), at(2)], [FIRST, "a:b"], "each server gets the password that it has");
    cluster.crash(0);
    cluster.elect(0);
    cluster.settle(&[0, 1, 2]);
    cluster.assert_password("a:b");
}

#[test]
fn certificates_from_elsewhere_are_not_replaced() {
    let mut cluster = Cluster::new();
    let other = certs::authority(ClusterId(8)).unwrap();
    cluster.members[2].write("ca.crt", &(cluster.members[2].read("ca.crt") + &other.certificate));
    cluster.settle(&[0, 1, 2]);
    let refusals = &cluster.members[0].output.as_ref().unwrap().overview.refusals;
    assert_eq!(refusals.get(&Secret::Ca), Some(&Refusal::ForeignCertificates(NodeId(3))));
    assert_eq!(refusals.get(&Secret::Password), None);
}

#[test]
fn a_crash_between_the_key_and_the_certificate_is_repaired() {
    let cluster = Cluster::new();
    let (member, directory) = (&cluster.members[0], cluster.members[0].directory.path());
    let new = certs::node(&signing_authority(directory).unwrap(), CLUSTER, member.id).unwrap();
    member.write(STAGED_FILE, &format!("{}{}", new.certificate, new.key));
    member.write("secrets/pgsql_tmp/node.key", &new.key);
    let load = |certificate, key| {
        TlsConfig::load(&directory.join("ca.crt"), &directory.join(certificate), &directory.join(key))
    };
    assert!(
        load("node.crt", "secrets/pgsql_tmp/node.key").is_err() && load(STAGED_FILE, STAGED_FILE).is_ok()
    );
    finish_install(directory).unwrap();
    assert!(load("node.crt", "secrets/pgsql_tmp/node.key").is_ok() && !directory.join(STAGED_FILE).exists());
}

#[test]
fn a_report_is_not_logged() {
    let report = Cluster::new().members[0].output.as_ref().unwrap().report.encode().unwrap();
    let message = Message::Secrets(report);
    assert_eq!(format!("{message:?}"), "Secrets(Confidential(..))");
    let (from, to, incarnation) = (NodeId(1), NodeId(2), Incarnation(1));
    let envelope =
        Envelope { cluster: CLUSTER, from, to, incarnation, tag: 0, term: Term(1), voted_for: None, message };
    assert_eq!(wire::decode(&wire::encode(&envelope).unwrap()).unwrap().unwrap().0, envelope);
}

#[test]
fn a_leader_that_cannot_store_a_password_recognizes_and_keeps_it() {
    let mut cluster = Cluster::new();
    cluster.members[0].input.request = Some(Request { secret: Secret::Password, force: false });
    cluster.settle(&[0, 1]);
    cluster.deliver(1, 2);
    let (new, now, member) = (cluster.catalog.clone(), cluster.now, &mut cluster.members[2]);
    fs::create_dir(member.directory.path().join("secrets/pgsql_tmp/pgpass.tmp")).unwrap();
    member.input.leads = Some(Term(2));
    let login = member.keeper.step(now, &member.input).0.login.unwrap();
    assert!(new != FIRST && login.candidates.contains(&new) && !login.is_settled);
    member.input.accepted = Some(new.clone());
    let output = member.keeper.step(now, &member.input).0;
    assert!(output.overview.error.is_some());
    assert_eq!((output.report.accepted.unwrap(), output.login.unwrap().wanted), (new.clone(), new));
}

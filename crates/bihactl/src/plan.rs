//! What a command is going to do, decided before anything is done.

use std::path::PathBuf;

use biha_core::{Mode, NodeId};

use crate::hint;
use crate::host::datadir::Content;

/// The node that is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    pub id: NodeId,
    pub host: String,
    pub port: u16,
    /// Port of its control channel.
    pub biha_port: u16,
    pub mode: Mode,
    /// Its delay before it stands for election, in ms, if one is wanted.
    pub priority: Option<i32>,
}

/// Which member is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyOf {
    /// The leader when the copy was planned.
    pub leader_id: i32,
    /// A follower, to spare the leader.
    pub follower: Option<Follower>,
    /// Arguments of pg_basebackup, if the leader is copied.
    pub leader: Vec<String>,
}

/// A follower that is copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follower {
    pub id: i32,
    pub host: String,
    pub port: u16,
    /// The operator has named it, so the leader is not copied in its place.
    pub named: bool,
    /// Arguments of pg_basebackup.
    pub args: Vec<String>,
}

/// One step. Each can be taken back, or leaves what a second run can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Empty the data directory of what an earlier run left unfinished.
    ClearUnfinished,
    /// Move a server that was made and never used out of the way.
    SetAside,
    /// Make a new PostgreSQL cluster.
    Initdb(Vec<String>),
    /// Enter the node in the cluster's configuration.
    AddMember,
    /// Make the node's replication slot on the leader, unless the cluster has done so.
    CreateSlot,
    /// Copy a member.
    BaseBackup(CopyOf),
    /// Remove what belongs to the leader alone from the copy.
    RemoveCopied,
    /// Copy the leader's settings and client rules, where the base backup has not brought them.
    CopyConfiguration,
    /// Replace the settings of the copied follower or backup by the leader's.
    ReplaceSettings,
    /// Run the server so that only bihactl can connect.
    StartPrivate,
    /// Make roles, database and extension.
    CreateObjects,
    /// Remember how the server runs, so that it runs like that again if a later step fails.
    RememberServer,
    /// Write pg_biha: configuration, state, certificates, password.
    WriteIdentity,
    WriteBihaConf,
    /// Take what biha sets out of postgresql.auto.conf.
    CleanAutoConf,
    /// Allow the members to log in, in pg_hba.conf.
    InsertHba,
    /// Make postgresql.conf include postgresql.biha.conf.
    InsertInclude,
    /// Make the server start as a standby.
    StandbySignal,
    StopPrivate,
    /// See that the server would start with these files.
    CheckConfig,
    /// After this step nothing is undone.
    Commit,
    Start,
    Restart,
    /// Wait until the node is in one of these states.
    WaitFor(&'static str),
}

/// Names in the steps' descriptions.
#[derive(Clone, Debug)]
pub struct Names {
    pub pgdata: PathBuf,
    pub config_file: PathBuf,
    pub hba_file: PathBuf,
    pub id: NodeId,
}

impl Step {
    /// What the step does, for `--dry-run` and for progress. Empty if the step prints nothing.
    pub fn describe(&self, names: &Names) -> String {
        let Names { pgdata, config_file, hba_file, id } = names;
        let pgdata = pgdata.display();
        match self {
            Step::ClearUnfinished => format!("emptying \"{pgdata}\", where an earlier run was interrupted"),
            Step::SetAside => format!("moving the unused server in \"{pgdata}\" aside"),
            Step::Initdb(args) => format!("creating a new PostgreSQL cluster: {}", hint::program("initdb").args(args)),
            Step::AddMember => format!("adding node {id} to the cluster's configuration"),
            Step::CreateSlot => format!("waiting for replication slot {} on the leader", id.server_name()),
            Step::BaseBackup(CopyOf { follower: Some(follower), .. }) => {
                let Follower { id, host, port, args, .. } = follower;
                let command = hint::program("pg_basebackup").args(args);
                format!("copying node {id} ({host}:{port}), to reduce the load on the leader: {command}")
            }
            Step::BaseBackup(copy) => format!("copying the leader: {}", hint::program("pg_basebackup").args(&copy.leader)),
            Step::RemoveCopied => "removing the other node's own files from the copy".to_owned(),
            Step::ReplaceSettings => "giving the copy the leader's settings".to_owned(),
            Step::CopyConfiguration => {
                format!("copying the leader's settings to \"{}\", and its client rules", config_file.display())
            }
            Step::StartPrivate => "starting the server so that only bihactl can connect".to_owned(),
            Step::CreateObjects => {
                "creating the roles, the database biha_db and the extension biha; revoking pg_promote from PUBLIC".to_owned()
            }
            Step::WriteIdentity => format!("writing \"{pgdata}/pg_biha\""),
            Step::WriteBihaConf => format!("writing \"{pgdata}/{}\"", crate::conf::BIHA_CONF_FILE),
            Step::CleanAutoConf => format!("removing settings that biha manages from \"{pgdata}/postgresql.auto.conf\""),
            Step::InsertHba => format!("allowing the members to log in: \"{}\"", hba_file.display()),
            Step::InsertInclude => format!("including biha's settings: \"{}\"", config_file.display()),
            Step::RememberServer | Step::StandbySignal | Step::Commit => String::new(),
            Step::StopPrivate => "stopping the server".to_owned(),
            Step::CheckConfig => "checking the configuration files".to_owned(),
            Step::Start => "starting the server".to_owned(),
            Step::Restart => "restarting the server".to_owned(),
            Step::WaitFor(states) => format!("waiting until node {id} is {states}"),
        }
    }
}

/// Whether the server runs while its files are edited, and what happens to it afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finish {
    /// It is left as it is, stopped or running.
    Nothing,
    /// It is started.
    Start,
    /// It runs and is restarted.
    Restart,
}

impl Finish {
    fn steps(self, states: &'static str) -> Vec<Step> {
        match self {
            Finish::Nothing => vec![Step::Commit],
            // A node that starts and does not get its role is left running, because its log shows the reason.
            Finish::Start => vec![Step::Start, Step::Commit, Step::WaitFor(states)],
            Finish::Restart => vec![Step::Restart, Step::Commit, Step::WaitFor(states)],
        }
    }
}

const FILES: [Step; 6] = [
    Step::WriteIdentity,
    Step::WriteBihaConf,
    Step::CleanAutoConf,
    Step::InsertHba,
    Step::InsertInclude,
    Step::CheckConfig,
];

/// Steps that clear the data directory of an unfinished or unused server.
fn clear_directory(content: Content) -> Vec<Step> {
    match content {
        Content::Unfinished => vec![Step::ClearUnfinished],
        Content::Cluster(_) => vec![Step::SetAside],
        Content::Missing | Content::Empty | Content::Other => vec![],
    }
}

/// A new cluster.
pub fn init(initdb: Vec<String>, content: Content, finish: Finish) -> Vec<Step> {
    let mut steps = clear_directory(content);
    steps.extend([Step::Initdb(initdb), Step::StartPrivate, Step::CreateObjects]);
    steps.extend(FILES);
    steps.push(Step::StopPrivate);
    steps.extend(finish.steps("LEADER_RW"));
    steps
}

/// An existing server becomes the first node. `running`: it runs now, and its objects are made there.
pub fn convert(running: bool, finish: Finish) -> Vec<Step> {
    let mut steps = Vec::new();
    if !running {
        steps.push(Step::StartPrivate);
    }
    steps.push(Step::CreateObjects);
    if !running || finish == Finish::Restart {
        steps.push(Step::RememberServer);
    }
    steps.extend(FILES);
    if !running {
        steps.push(Step::StopPrivate);
    }
    steps.extend(finish.steps("LEADER_RW"));
    steps
}

/// A copy of a member becomes a further node.
pub fn add(backup: CopyOf, content: Content, finish: Finish) -> Vec<Step> {
    let mut steps = clear_directory(content);
    steps.extend([Step::AddMember, Step::CreateSlot, Step::BaseBackup(backup), Step::RemoveCopied]);
    steps.extend(FILES);
    steps.push(Step::StandbySignal);
    steps.extend(finish.steps("FOLLOWER"));
    steps
}

/// The steps of a further node, with a step that copies the leader's configuration. It comes before biha's own lines in the same files.
pub fn with_leaders_configuration(mut steps: Vec<Step>, step: Step) -> Vec<Step> {
    if let Some(place) = steps.iter().position(|step| *step == FILES[0]) {
        steps.insert(place, step);
    }
    steps
}

/// A new server that votes, and has none of the data. It may receive WAL. The member is entered first, because a leader
/// that knows no referees refuses it.
pub fn add_referee(initdb: Vec<String>, receives_wal: bool, content: Content, finish: Finish) -> Vec<Step> {
    let mut steps = clear_directory(content);
    steps.push(Step::AddMember);
    if receives_wal {
        steps.push(Step::CreateSlot);
    }
    steps.extend([Step::Initdb(initdb), Step::StartPrivate, Step::CreateObjects]);
    steps.extend(FILES);
    steps.push(Step::StopPrivate);
    steps.extend(finish.steps(if receives_wal { "FOLLOWER" } else { "REFEREE" }));
    steps
}

/// An existing standby becomes a further node.
pub fn convert_standby(finish: Finish) -> Vec<Step> {
    let mut steps = vec![Step::AddMember, Step::CreateSlot];
    if finish == Finish::Restart {
        steps.push(Step::RememberServer);
    }
    steps.extend(FILES);
    steps.extend(finish.steps("FOLLOWER"));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(steps: &[Step], step: &Step) -> usize {
        steps.iter().position(|s| s == step).unwrap_or_else(|| panic!("{step:?} is missing"))
    }

    fn all() -> Vec<Vec<Step>> {
        let mut plans = Vec::new();
        for finish in [Finish::Nothing, Finish::Start, Finish::Restart] {
            plans.push(init(vec![], Content::Unfinished, finish));
            plans.push(convert(true, finish));
            plans.push(convert(false, finish));
            plans.push(add(CopyOf::default(), Content::Unfinished, finish));
            plans.push(convert_standby(finish));
            plans.push(add_referee(vec![], false, Content::Unfinished, finish));
            plans.push(add_referee(vec![], true, Content::Unfinished, finish));
        }
        plans
    }

    #[test]
    fn the_include_comes_after_all_that_it_needs() {
        for steps in all() {
            let include = position(&steps, &Step::InsertInclude);
            for before in [Step::WriteIdentity, Step::WriteBihaConf, Step::CleanAutoConf] {
                assert!(position(&steps, &before) < include, "{steps:?}");
            }
        }
    }

    #[test]
    fn nothing_is_kept_before_all_files_are_checked() {
        for steps in all() {
            let keep = position(&steps, &Step::Commit);
            assert!(position(&steps, &Step::CheckConfig) < keep);
            let later: Vec<_> = steps[keep + 1..].iter().filter(|s| !matches!(s, Step::WaitFor(_))).collect();
            assert!(later.is_empty(), "{later:?} could not be taken back");
        }
    }

    #[test]
    fn the_member_is_entered_before_it_is_copied() {
        let steps = add(CopyOf::default(), Content::Missing, Finish::Nothing);
        assert!(position(&steps, &Step::AddMember) < position(&steps, &Step::BaseBackup(CopyOf::default())));
        assert!(position(&steps, &Step::CreateSlot) < position(&steps, &Step::BaseBackup(CopyOf::default())));
    }

    /// Steps are undone in reverse order: first the files are put back, then the server runs again, and then the
    /// objects in it are removed.
    #[test]
    fn a_server_that_ends_is_noted_between_what_is_made_in_it_and_its_files() {
        for (running, finish) in [(true, Finish::Restart), (false, Finish::Nothing), (false, Finish::Start)] {
            let steps = convert(running, finish);
            let noted = position(&steps, &Step::RememberServer);
            assert!(position(&steps, &Step::CreateObjects) < noted, "{steps:?}");
            assert!(FILES.iter().all(|file| noted < position(&steps, file)), "{steps:?}");
        }
        let steps = convert_standby(Finish::Restart);
        assert!(position(&steps, &Step::RememberServer) < position(&steps, &Step::WriteIdentity));
        assert!(
            !convert(true, Finish::Nothing).contains(&Step::RememberServer),
            "it is the operator's to restart"
        );
    }

    #[test]
    fn a_private_server_is_stopped() {
        for steps in all() {
            let starts = steps.iter().filter(|s| **s == Step::StartPrivate).count();
            let stops = steps.iter().filter(|s| **s == Step::StopPrivate).count();
            assert_eq!(starts, stops);
        }
    }

    #[test]
    fn descriptions_name_the_files() {
        let names = Names {
            pgdata: "/d".into(),
            config_file: "/etc/x/postgresql.conf".into(),
            hba_file: "/etc/x/pg_hba.conf".into(),
            id: NodeId(3),
        };
        assert_eq!(
            Step::InsertInclude.describe(&names),
            "including biha's settings: \"/etc/x/postgresql.conf\""
        );
        let initdb = Step::Initdb(vec!["-D".into(), "/a b".into()]);
        assert_eq!(initdb.describe(&names), "creating a new PostgreSQL cluster: initdb -D '/a b'");
    }
}

//! Carries out the steps of a plan.

mod cluster;
mod configuration;
pub mod control_file;
mod filesteps;
pub mod inherited;
pub mod restore_mark;
mod server;
pub mod staging;
mod start_check;

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Error, Result};
use biha_core::{ClusterConfig, ClusterId};

use crate::certs::Certificate;
use crate::conf::BihaConf;
use crate::interrupt;
use crate::local_server::temporary::PrivateServer;
use crate::local_server::{LocalServer, debian};
use crate::plan::{Names, NodeSpec, Step};
use crate::sql::{Client, Login};
use crate::ui;
use crate::undo::Undo;

pub use filesteps::wipe;
pub use server::local_login;
pub use start_check::{next_settings, start_errors, start_errors_on, start_errors_with, try_start};

/// What all members share, and keep secret.
#[derive(Clone)]
pub struct Secrets {
    pub cluster: ClusterId,
    pub authority: Certificate,
    /// Password of biha_replication_user.
    pub password: String,
}

/// The leader, for a node that is added.
#[derive(Clone)]
pub struct Leader {
    /// How to reach it.
    pub login: Login,
    /// A connection to it.
    pub client: Rc<RefCell<Client>>,
}

/// Options of a running server's command line, as words.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// Those that it has.
    pub given: Vec<String>,
    /// Those that it keeps when it is restarted: the others would overrule biha's settings.
    pub kept: Vec<String>,
}

impl CommandLine {
    /// The options for these settings.
    pub fn new(given: &[(String, String)], kept: &[(String, String)]) -> CommandLine {
        let options = |settings: &[(String, String)]| {
            settings.iter().flat_map(|(name, value)| ["-c".to_owned(), format!("{name}={value}")]).collect()
        };
        CommandLine { given: options(given), kept: options(kept) }
    }
}

/// An extra action that runs before a step of the plan, such as the stop of Patroni.
pub struct Addition {
    /// The step that it precedes; `None` is the end of the plan.
    before: Option<Step>,
    description: String,
    action: Action,
}

type Action = Box<dyn FnOnce(&mut Work) -> Result<()>>;

impl Addition {
    /// An empty description is not printed.
    pub fn new(
        before: Option<Step>,
        description: impl Into<String>,
        action: impl FnOnce(&mut Work) -> Result<()> + 'static,
    ) -> Addition {
        Addition { before, description: description.into(), action: Box::new(action) }
    }
}

/// What the steps need.
pub struct Work {
    pub server: LocalServer,
    /// pg_hba.conf; asked of the server's configuration where it is not yet known.
    pub hba_file: Option<PathBuf>,
    pub node: NodeSpec,
    /// postgresql.biha.conf as it shall be.
    pub conf: BihaConf,
    pub secrets: Secrets,
    /// The configuration that the first node writes; a further one fetches it from the leader.
    pub config: Option<ClusterConfig>,
    pub leader: Option<Leader>,
    /// Login of a superuser at the running server. Of a stopped server only the user's name is known.
    pub superuser: Login,
    /// Are copies kept of files from which something is removed?
    pub keep_copies: bool,
    /// The node is made for `bihactl run`, in [`staging`], and stays marked as unfinished.
    pub by_run: bool,
    /// Log of a server that is started.
    pub log: PathBuf,
    /// How long to wait for a server.
    pub timeout: Duration,
    /// What can be taken back.
    pub undo: Undo,
    /// Command line of a running server that is converted.
    pub command_line: CommandLine,
    pub additions: Vec<Addition>,
    pub private: Rc<RefCell<Option<PrivateServer>>>,
}

impl Work {
    pub fn names(&self) -> Names {
        let hba_file = self.hba_file.clone().unwrap_or_else(|| self.server.pgdata.join("pg_hba.conf"));
        Names {
            pgdata: self.server.pgdata.clone(),
            config_file: self.server.config_file.clone(),
            hba_file,
            id: self.node.id,
        }
    }

    pub fn show(&self, steps: &[Step]) {
        let names = self.names();
        ui::result("would be done:");
        for step in steps.iter().map(Some).chain([None]) {
            let added = self
                .additions
                .iter()
                .filter(|addition| addition.before.as_ref() == step)
                .map(|addition| addition.description.clone());
            for text in added.chain(step.map(|step| step.describe(&names))).filter(|text| !text.is_empty()) {
                ui::result(&format!("  {text}"));
            }
        }
    }

    /// Runs the steps. After an error everything was undone that can be. An error after [`Step::Commit`] is returned
    /// as a value, because the node is complete by then, and only has not got its role in time.
    pub fn run(mut self, steps: &[Step]) -> Result<Option<Error>> {
        let mut kept = false;
        for step in steps.iter().map(Some).chain([None]) {
            match self.step_with_additions(step) {
                Ok(()) => kept |= step == Some(&Step::Commit),
                Err(error) if kept => return Ok(Some(error)),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn step_with_additions(&mut self, step: Option<&Step>) -> Result<()> {
        let begin = |text: &str| {
            if !text.is_empty() {
                ui::say(text);
            }
            interrupt::check()
        };
        let due: Vec<_> =
            self.additions.extract_if(.., |addition| addition.before.as_ref() == step).collect();
        for Addition { description, action, .. } in due {
            begin(&description)?;
            action(self)?;
        }
        let Some(step) = step else { return Ok(()) };
        begin(&step.describe(&self.names()))?;
        self.step(step)
    }

    fn step(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::ClearUnfinished => self.clear_unfinished(),
            Step::SetAside => debian::set_aside(&self.server.pgdata, &mut self.undo),
            Step::Initdb(args) => self.initdb(args),
            Step::AddMember => self.add_member(),
            Step::CreateSlot => self.create_slot(),
            Step::BaseBackup(copy) => self.base_backup(copy),
            Step::RemoveCopied => self.remove_copied(),
            Step::ReplaceSettings => self.replace_sources_settings(),
            Step::CopyConfiguration => self.copy_configuration(),
            Step::StartPrivate => self.start_private(),
            Step::CreateObjects => self.check_hba().and_then(|()| self.create_objects()),
            Step::RememberServer => {
                self.remember_server();
                Ok(())
            }
            Step::WriteIdentity => self.write_identity(),
            Step::WriteBihaConf => self.copy_cluster_parameters().and_then(|()| self.write_biha_conf()),
            Step::CleanAutoConf => self.clean_auto_conf(),
            Step::InsertHba => self.insert_hba(),
            Step::InsertInclude => self.insert_include(),
            Step::StandbySignal => self.standby_signal(),
            Step::StopPrivate => self.stop_private(),
            Step::CheckConfig => self.check_config().or_else(|error| self.keep_copy(error)),
            Step::Commit => self.commit(),
            Step::Start => self.start(),
            Step::Restart => self.restart(),
            Step::WaitFor(states) => self.wait_for(states),
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.server.pgdata.join(name)
    }

    fn setting(&self, name: &str) -> Result<String> {
        self.server.setting(name)
    }
}

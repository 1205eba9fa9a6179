//! Decides once for each need whether this machine meets it. A capability is probed by using it, because neither the user ID nor the
//! presence of a program proves that the kernel allows the operation.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail};
use biha_cluster_tests::disk::Disk;
use biha_cluster_tests::need::Need;
use biha_cluster_tests::network::{CLIENT, HAS_NAMESPACES, Namespaces};
use biha_cluster_tests::release::Release;
use biha_cluster_tests::run::{make_directory, output, pg_bindir, pg_major, private_directory, run};
use biha_cluster_tests::tools;

use crate::job::{Job, Phase};
use crate::project;

/// The newest version of PostgreSQL, unless `NEWEST_PG_CONFIG` names another installation.
const NEWEST: u32 = 18;
const PREVIOUS: u32 = NEWEST - 1;

/// The PostgreSQL on which a scenario runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// That of `PG_CONFIG`.
    Current,
    Newest,
    /// The version before the newest, for upgrades that need a feature which the current version lacks.
    Previous,
}

impl Server {
    /// The directory of its private copy.
    pub fn directory(self) -> PathBuf {
        private_directory().join(match self {
            Server::Current => "current",
            Server::Newest => "newest",
            Server::Previous => "previous",
        })
    }
}

/// Whether a need is met.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Met,
    /// It is met if the preparation of this name succeeds.
    After(String),
    /// The machine lacks something, which the text names.
    Unmet(String),
    /// The scenario is about a feature that this PostgreSQL does not have.
    Inapplicable,
}

/// The answers so far, and the preparations that they require.
#[derive(Debug)]
pub struct Machine {
    /// May tools be downloaded, and other versions be built?
    prepares: bool,
    major: u32,
    answers: BTreeMap<Need, Answer>,
    pub preparations: Vec<Job>,
}

impl Machine {
    pub fn new(prepares: bool) -> Result<Machine> {
        Ok(Machine { prepares, major: pg_major()?, answers: BTreeMap::new(), preparations: Vec::new() })
    }

    /// Can a scenario with this need run on that server?
    pub fn answer(&mut self, need: &Need, server: Server) -> Result<Answer> {
        if server != Server::Current {
            let major = if server == Server::Newest { NEWEST } else { PREVIOUS };
            match need {
                Need::Postgres(least) if *least <= major => return Ok(Answer::Met),
                Need::LaterPostgres if server == Server::Previous => {}
                // Earlier releases and the suites are provided only for the current server, and conda-forge builds without systemd.
                Need::Postgres(_)
                | Need::LaterPostgres
                | Need::Release(_)
                | Need::RegressionSuites
                | Need::Systemd => {
                    return Ok(Answer::Inapplicable);
                }
                _ => {}
            }
        }
        if let Some(answer) = self.answers.get(need) {
            return Ok(answer.clone());
        }
        let answer = self.decide(need)?;
        self.answers.insert(need.clone(), answer.clone());
        Ok(answer)
    }

    /// The condition under which that server is installed.
    pub fn install(&mut self, server: Server) -> Result<Answer> {
        match server {
            Server::Current => Ok(Answer::Met),
            Server::Newest => self.answer(&Need::LaterPostgres, Server::Current),
            Server::Previous => {
                let need = Need::Postgres(PREVIOUS);
                if self.preparations.iter().any(|job| job.name == need.to_string()) {
                    return Ok(Answer::After(need.to_string()));
                }
                Ok(self.prepare(
                    &need,
                    "build-version",
                    &[PREVIOUS.to_string().into(), server.directory()],
                    true,
                ))
            }
        }
    }

    fn decide(&mut self, need: &Need) -> Result<Answer> {
        let applies = |applies: bool| if applies { Answer::Met } else { Answer::Inapplicable };
        Ok(match need {
            Need::Mounts | Need::Network | Need::PacketQueue | Need::Disk => probe(need)?,
            Need::IdleProcessors => Answer::Met,
            Need::Program(name) if tools::find(name).is_some() => Answer::Met,
            Need::Program(name) | Need::External(name) => self.prepare(need, "tools", &[name.into()], false),
            Need::Release(version) => {
                self.prepare(need, "build-release", &[version.into(), Release::directory(version)], true)
            }
            Need::LaterPostgres if self.major >= NEWEST && env::var_os("NEWEST_PG_CONFIG").is_none() => {
                Answer::Inapplicable
            }
            Need::LaterPostgres => {
                let pg_config = env::var_os("NEWEST_PG_CONFIG").unwrap_or_default();
                let arguments = [NEWEST.to_string().into(), Server::Newest.directory(), pg_config.into()];
                self.prepare(need, "build-version", &arguments, true)
            }
            // No suite of Debian has the source of this version.
            Need::RegressionSuites if self.major == 16 => Answer::Inapplicable,
            Need::RegressionSuites => {
                self.prepare(need, "regression-suites", &[tools::regression_suites()], false)
            }
            Need::LaterRegressionSuites => {
                let server = env::var_os("NEWEST_PG_CONFIG").unwrap_or_else(|| NEWEST.to_string().into());
                self.prepare(
                    need,
                    "regression-suites",
                    &[tools::later_regression_suites(), server.into()],
                    false,
                )
            }
            Need::Extension(name) => {
                applies(private_directory().join(format!("current/extensions/{name}.control")).exists())
            }
            Need::Postgres(least) => applies(self.major >= *least),
            Need::Systemd => applies(
                run(Command::new(pg_bindir()?.join("pg_config")).arg("--configure"))?
                    .contains("--with-systemd"),
            ),
        })
    }

    fn prepare(&mut self, need: &Need, name: &str, arguments: &[PathBuf], builds: bool) -> Answer {
        if !self.prepares {
            return Answer::Unmet(format!("{need}: \"make check-full\" provides it"));
        }
        let mut command = Command::new(script(name));
        command.args(arguments);
        self.preparations.push(Job { builds, ..Job::new(Phase::Preparation, need.to_string(), command) });
        Answer::After(need.to_string())
    }

    /// The script that isolates a scenario, if it works here.
    pub fn isolation(&mut self) -> Result<Option<PathBuf>> {
        Ok((self.answer(&Need::Mounts, Server::Current)? == Answer::Met).then(|| script("isolated")))
    }

    /// Lets a scenario's clusters use network namespaces by default, if they work here.
    pub fn offer_network(&mut self, command: &mut Command) -> Result<()> {
        if self.answer(&Need::Network, Server::Current)? == Answer::Met {
            command.env(HAS_NAMESPACES, "1");
        }
        Ok(())
    }
}

/// A script of `scripts/test`.
pub fn script(name: &str) -> PathBuf {
    project().join("scripts/test").join(name)
}

/// Calls [`try_out`] in a process that is isolated like a scenario.
fn probe(need: &Need) -> Result<Answer> {
    let tried = output(
        Command::new(script("isolated"))
            .arg(env::current_exe()?)
            .args(["probe", &serde_json::to_string(need)?]),
    )?;
    if tried.status.success() {
        return Ok(Answer::Met);
    }
    let error = String::from_utf8_lossy(&tried.stderr);
    Ok(Answer::Unmet(format!("{need}: {}", error.trim().lines().last().unwrap_or("the probe has failed"))))
}

/// Uses a capability as the scenarios do.
pub fn try_out(need: &str) -> Result<()> {
    let network = || -> Result<Namespaces> {
        let mut network = Namespaces::create()?;
        network.add_node(1)?;
        Ok(network)
    };
    match serde_json::from_str(need)? {
        // With a private /run, some systems cannot look up their users any more.
        Need::Mounts => run(Command::new("unshare").args(["--pid", "--fork", "id", "-un"])).map(drop),
        Need::Network => {
            let network = network()?;
            network.cut(1, CLIENT)?;
            network.limit_wal(1, &[1], 1000)?;
            network.heal()
        }
        Need::PacketQueue => {
            let network = network()?;
            network.put_far(1, 1)?;
            network.heal()
        }
        Need::Disk => {
            let directory = private_directory().join("probe");
            make_directory(&directory)?;
            Disk::create(&directory.join("disk"))?.destroy()
        }
        other => bail!("{other} is no capability"),
    }
}

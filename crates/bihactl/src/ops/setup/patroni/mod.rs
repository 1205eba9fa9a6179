//! `--from-patroni`: takes a running server over from a paused Patroni.
//!
//! Patroni answers the load balancer's checks until all checks and all slow steps are done. Then it is stopped, and one restart later
//! biha answers on the same port. A load balancer does not notice a gap that is shorter than its limit of failed checks.
//! The same checks are sent to Patroni before any change, and to biha at the end (`comparison.rs`).

mod backlog;
mod certificate;
mod comparison;
mod config;
mod daemon;
mod health_checks;
mod primary;
mod probe;
mod resumption;
mod slots;
mod standby;
mod takeover;
mod translation;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, anyhow};
use biha_io::ListenAddress;

pub use self::certificate::forget_missing_certificate;
use self::certificate::{CERTIFICATE_FILE, KEY_FILE};
use self::config::{Config, is_on, text};
use self::daemon::Daemon;
pub use self::resumption::resume;
use self::slots::PatroniSlot;
use super::options::NodeOptions;
use crate::checks::{self, Findings, configuration};
use crate::conf::{BihaConf, RULE_FILES, remove_hba};
use crate::hint;
use crate::host::datadir::{DataDir, Running};
use crate::outcome::{Advice, failed, refused};
use crate::reachability::unreachable;
use crate::secret::ConnectionString;
use crate::sql::{Client, Login, RunningServer, hba_mistakes, running_server, superuser_session};
use crate::{files, report, steps, ui};

/// A member of a Patroni cluster on this machine.
pub struct Patroni {
    /// The file or directory of `--from-patroni`.
    path: PathBuf,
    config: Config,
    /// `None` if Patroni has been stopped already.
    daemon: Option<Daemon>,
    /// The superuser's login.
    pub login: Login,
    pub server: RunningServer,
    name: String,
    /// `restapi.listen`.
    listen: ListenAddress,
    /// The names of the differences that the operator accepts.
    accepted: Vec<String>,
    /// The options choose the level `async` for the new cluster.
    stays_asynchronous: bool,
    slots: Vec<PatroniSlot>,
    /// The settings in the postgresql.conf that Patroni has written.
    written: BihaConf,
    /// The paths of [`RULE_FILES`].
    rule_files: Vec<(&'static str, PathBuf)>,
}

impl Patroni {
    /// Reads and checks everything, and completes the options with Patroni's values. `conninfo` overrides parts of Patroni's login.
    pub fn inspect(
        path: &Path,
        node: &mut NodeOptions,
        conninfo: Option<&ConnectionString>,
        accepted: &[String],
        stays_asynchronous: bool,
    ) -> Result<Rc<Patroni>> {
        let mut findings = Findings::default();
        checks::user(&mut findings, &node.pgdata);
        findings.report()?;
        let dir = DataDir::probe(&node.pgdata)?;
        let Some(running) = &dir.running else {
            return Err(refused(format!("no server runs in \"{}\"", dir.path.display())).hint(format!(
                "Give Patroni's data_dir with -D, and let Patroni start the server. After an interrupted \
                 conversion, start the server yourself. If Patroni has a config_dir, add \
                 -o --config-file=CONFIG_DIR/postgresql.conf to this command: {}",
                hint::program("pg_ctl").words("start -D").arg(&dir.path)
            )));
        };
        if !path.try_exists().unwrap_or(true) {
            return Err(failed(format!("could not read \"{}\": it does not exist", path.display())).hint(
                "Give --from-patroni the file or directory on Patroni's command line. If Patroni is configured only by \
                 environment variables, pause it, and restart it with a file.",
            ));
        }
        let daemon = Daemon::find(path);
        let config = Config::read(
            path,
            daemon.as_ref().map_or(&BTreeMap::new(), |daemon| &daemon.environment),
            &dir.path,
        )?;
        check_directory(&config, daemon.as_ref(), &dir)?;
        let login = superuser(&config, running, conninfo)?;
        let mut session = superuser_session(&login).context("could not log in as Patroni's superuser").map_err(|error| {
            error.hint(format!(
                "bihactl uses the superuser's password, but no client certificate. Put the rule \"local all {} scram-sha-256\" \
                 first in Patroni's pg_hba, and reload Patroni. The method \"peer\" needs no password.",
                login.user
            ))
        })?;
        let server = running_server(&mut session)?;
        if fs::canonicalize(&server.data_directory).ok() != fs::canonicalize(&dir.path).ok() {
            return Err(refused(format!(
                "\"{}\" is not a superuser of the server in \"{}\"",
                login.user,
                dir.path.display()
            )));
        }
        let paths =
            session.query_one("SELECT current_setting('hba_file'), current_setting('ident_file')", &[])?;
        let patroni = Patroni {
            name: text(&config.local["name"]).context("Patroni's configuration has no name")?,
            listen: listen_address(&config)?,
            accepted: accepted.to_vec(),
            stays_asynchronous,
            slots: slots::managed(&mut session, &config)?,
            written: BihaConf::parse(&files::read_text(&server.config_file)?.unwrap_or_default()),
            rule_files: RULE_FILES
                .into_iter()
                .zip(0..)
                .map(|(file, column): (_, usize)| (file, paths.get::<_, &str>(column).into()))
                .collect(),
            path: path.to_owned(),
            config,
            daemon,
            login,
            server,
        };
        patroni.check(&mut findings, &mut session, node.dry_run)?;
        patroni.check_port(&mut findings, &node.host, running.port)?;
        findings.report()?;
        patroni.complete(node);
        Ok(Rc::new(patroni))
    }

    fn check(&self, findings: &mut Findings, session: &mut Client, is_dry_run: bool) -> Result<()> {
        let Config { local, dynamic, first_file } = &self.config;
        let pause = self.patronictl("pause --wait");
        match is_on(&dynamic["pause"]) {
            true => {}
            false if is_dry_run => {
                ui::note(&format!("when all dry runs have passed, pause Patroni: {pause}"))
            }
            false => findings.error(
                "Patroni is not paused, and would take the conversion for a failure",
                format!("Run: {pause}"),
            ),
        }
        if self.config.is_standby_cluster() {
            findings.error(
                "Patroni's standby_cluster has no equivalent, so this cluster cannot be converted",
                format!(
                    "Convert the primary cluster, and add these hosts to it as new nodes of another site. To convert \
                     this cluster instead, stop the primary cluster, and promote this cluster: {}",
                    self.patronictl("edit-config --set standby_cluster=null")
                ),
            );
        }
        if config::entries(&local["citus"]).next().is_some() {
            findings.error("Patroni's citus has no equivalent, so this cluster cannot be converted", "");
        }
        for mistake in self.config.tag_mistakes() {
            findings.error(mistake, "Correct Patroni's file.");
        }
        let sessions =
            "SELECT FROM pg_stat_activity WHERE application_name IN ('Patroni', 'Patroni heartbeat') LIMIT 1";
        match &self.daemon {
            Some(daemon) => daemon.check(findings),
            None if session.query_opt(sessions, &[])?.is_some() => findings.error(
                "Patroni manages this server, but no Patroni process of this user runs with that configuration",
                "Give --from-patroni the file or directory on Patroni's command line.",
            ),
            None => {}
        }
        let hba_file = &self.rule_files[0].1;
        configuration::can_be_edited(findings, &[first_file, &self.server.config_file, hba_file]);
        configuration::hba(findings, hba_file, &hba_mistakes(session)?);
        Ok(())
    }

    /// Patroni can publish a translated port, but biha's nodes reach each other only at a server's own port.
    fn check_port(&self, findings: &mut Findings, host: &str, port: u16) -> Result<()> {
        let Some(published) = self.config.published_port().filter(|published| *published != port) else {
            return Ok(());
        };
        let text = format!(
            "Patroni's postgresql.connect_address has port {published}, but the other nodes will connect to the server's own port {port}"
        );
        let hint = format!(
            "Make that port reachable for the other nodes at \"{host}\", or give another address with --host."
        );
        match unreachable(&[(host.to_owned(), port)].into())?.into_values().next() {
            // Behind a network address translation, a host may be unable to reach its own address.
            Some(why) => {
                let text = format!("{text}, which \"{host}\" does not offer: {why}");
                self.refuse_unless_accepted(findings, "port", &text, &hint);
            }
            None => findings.warn(text, hint),
        }
        Ok(())
    }

    fn patronictl(&self, words: &'static str) -> hint::CommandLine {
        hint::program("patronictl").option("-c", &self.path).words(words)
    }

    fn complete(&self, node: &mut NodeOptions) {
        node.inherited_http_port = self.daemon.as_ref().map(|_| self.listen.port);
        node.http_listen.get_or_insert_with(|| self.listen.clone());
        if node.listen_addresses.is_none() {
            node.listen_addresses = self.written.get("listen_addresses").map(str::to_owned);
        }
        if !self.server.config_file.starts_with(&self.server.data_directory) {
            node.config_file = Some(self.server.config_file.clone());
        }
        node.priority = node.priority.or(self.config.election_delay());
    }

    /// Prints what is carried over, beginning with `carried`, and what is not.
    fn announce(&self, mut carried: Vec<String>, node: &NodeOptions, conf: &BihaConf) {
        let settings = [
            "biha.http_listen",
            "biha.http_ssl",
            CERTIFICATE_FILE,
            KEY_FILE,
            "listen_addresses",
            "biha.tags",
        ];
        carried.extend(settings.iter().filter_map(|name| Some(format!("{name} = '{}'", conf.get(name)?))));
        carried.extend(
            node.priority
                .map(|delay| format!("priority {delay} (a delay in ms, so the lowest value is preferred)")),
        );
        let own = Vec::from_iter(self.own_parameters().into_keys());
        carried.extend((!own.is_empty()).then(|| format!("this node's parameters: {}", own.join(", "))));
        let lost = self.config.without_equivalent();
        // The standard output of a real conversion is reserved for the magic string.
        let print = if node.dry_run { ui::result } else { ui::say };
        for (heading, field, lines) in [
            ("carried over from Patroni", "carried_over", carried),
            ("without an equivalent", "without_equivalent", lost),
        ] {
            if !lines.is_empty() {
                print(&format!("{heading}:\n  {}", lines.join("\n  ")));
            }
            report::set(field, lines);
        }
    }

    /// The parameters that the node's own file sets. Patroni ignores such values for the options of its command line.
    fn own_parameters(&self) -> BTreeMap<String, String> {
        let names = translation::parameters_in(&self.config.local).into_keys();
        let names = names.filter(|name| {
            name != "wal_keep_size" && self.server.command_line.iter().all(|(option, _)| option != name)
        });
        names.filter_map(|name| Some((name.clone(), self.written.get(&name)?.to_owned()))).collect()
    }
}

fn listen_address(config: &Config) -> Result<ListenAddress> {
    let listen =
        text(&config.local["restapi"]["listen"]).context("Patroni's configuration has no restapi.listen")?;
    let listen = match listen.rsplit_once(':') {
        Some(("", port)) => format!("*:{port}"),
        Some((host, port)) if host.contains(':') && !host.starts_with('[') => format!("[{host}]:{port}"),
        _ => listen,
    };
    listen.parse().map_err(|why| anyhow!("Patroni's restapi.listen {why}"))
}

/// The file of another Patroni on this machine must not get that process stopped.
fn check_directory(config: &Config, daemon: Option<&Daemon>, dir: &DataDir) -> Result<()> {
    let named = text(&config.local["postgresql"]["data_dir"]).unwrap_or_default();
    let path = daemon.map_or(Path::new(""), |daemon| &daemon.working_directory).join(&named);
    match fs::canonicalize(path).ok() == fs::canonicalize(&dir.path).ok() {
        true => Ok(()),
        false => Err(refused(format!(
            "Patroni's postgresql.data_dir is \"{named}\", not \"{}\"",
            dir.path.display()
        ))
        .hint("Correct -D or --from-patroni.")),
    }
}

/// Patroni connects over TCP by default, so pg_hba.conf may have no rule for the socket.
fn superuser(config: &Config, running: &Running, conninfo: Option<&ConnectionString>) -> Result<Login> {
    let credentials = &config.local["postgresql"]["authentication"]["superuser"];
    let mut login = steps::local_login(running, text(&credentials["username"]).as_deref());
    login.password = text(&credentials["password"]);
    login.hosts.extend([
        Running { socket_dir: String::new(), ..running.clone() }.address(),
        ("localhost".to_owned(), running.port),
    ]);
    login.hosts.dedup();
    let login = Login::parse(conninfo.map_or("", ConnectionString::expose), &login)?;
    // Each later session would log the same refusals again.
    let admitted = login
        .hosts
        .iter()
        .map(|(host, port)| login.at(host, *port))
        .find(|login| superuser_session(login).is_ok());
    Ok(admitted.unwrap_or(login))
}

/// The content of a file with rules, without the members' rules that an interrupted conversion may have added.
fn rules_in(file: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&remove_hba(&files::read(file)?.unwrap_or_default())).into_owned())
}

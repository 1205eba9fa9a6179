//! Combines the operator's arguments and files with biha's settings, before each start of the server.
//!
//! The command line overrides every file, and `config_file` would replace the file that includes biha's. So such arguments go into a
//! generated file. postgresql.biha.conf includes it after its own values, and before the cluster parameters and `server.conf`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use biha_pgdata::paths;

use super::client_rules::RuleCopy;
use super::environment::Environment;
use crate::checks::configuration::place;
use crate::conf::{
    self, BIHA_CONF_FILE, BihaConf, Source, include_line, insert_before_includes, insert_include, items,
    lists_biha, replace_setting, setting_line, with_biha_first, without_biha,
};
use crate::directory_state::DirectoryState;
use crate::hint::{self, bihactl};
use crate::local_server::LocalServer;
use crate::local_server::arguments::Arguments;
use crate::outcome::{Advice, failed, refused};
use crate::{files, ui};

/// The generated file. It lies in pg_biha, so that a new node does not inherit it.
const GENERATED: &str = paths::RUN_CONF;
/// The same while `bihactl off` is in effect. `bihactl on` restores the postgresql.biha.conf that includes the other one.
const GENERATED_WHILE_OFF: &str = paths::RUN_CONF_WHILE_OFF;
/// Settings that biha overrides at times, which it can do only if they are in a file.
const NOT_ON_COMMAND_LINE: [&str; 3] =
    ["restore_command", "wal_retrieve_retry_interval", "default_transaction_read_only"];
const LIBRARIES: &str = "shared_preload_libraries";
const HTTP_LISTEN: &str = "biha.http_listen";
const SOCKETS: &str = "unix_socket_directories";

/// What a server is started with.
pub struct Configuration {
    server: LocalServer,
    command_line: Arguments,
    /// The operator's `config_file`, if the generated file includes it.
    included: Option<PathBuf>,
    /// The settings that were moved from the command line into the generated file.
    moved: Vec<(&'static str, String)>,
    rules: Option<RuleCopy>,
    is_off: bool,
}

/// The value that the server would have if it were started with these arguments.
pub fn effective(server: &LocalServer, arguments: &Arguments, name: &str) -> Result<String> {
    let mut command = server.tools.command("postgres");
    command.arg("-D").arg(&server.pgdata).args(server.options()).args(arguments.words()).args(["-C", name]);
    let output = command.output().context("could not run postgres")?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("the server cannot start with its arguments and configuration files:\n{}", said.trim_end());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end_matches('\n').to_owned())
}

/// Fails if a configuration file leads the server to another data directory.
pub fn check_data_directory(server: &LocalServer, arguments: &Arguments) -> Result<()> {
    let found = effective(server, arguments, "data_directory")?;
    if !is_same_file(found.as_ref(), &server.pgdata) {
        return Err(failed(format!(
            "the configuration files set data_directory to \"{found}\", but PGDATA is \"{}\"",
            server.pgdata.display()
        ))
        .hint(
            "Remove the setting, or \
             set PGDATA to that directory.",
        ));
    }
    Ok(())
}

/// The directories of `unix_socket_directories`.
pub fn socket_directories(server: &LocalServer, arguments: &Arguments) -> Result<Vec<String>> {
    let list = effective(server, arguments, SOCKETS)?;
    Ok(items(&list).into_iter().map(|item| item.trim_matches('"').to_owned()).collect())
}

pub fn is_writable(directory: &Path) -> bool {
    rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).is_ok()
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    fs::canonicalize(one).is_ok_and(|one| fs::canonicalize(other).is_ok_and(|other| one == other))
}

fn includes_biha(lines: &[Source]) -> bool {
    lines.iter().any(|line| line.file.ends_with(BIHA_CONF_FILE))
}

impl Configuration {
    /// Writes the generated files, and makes sure that the server will start with biha. No server may be running.
    pub fn prepare(server: &LocalServer, environment: &Environment, arguments: &Arguments) -> Result<Self> {
        let is_off = DirectoryState::of(&server.pgdata).iter().any(|state| match state {
            DirectoryState::Off { .. } => true,
            DirectoryState::UnfinishedRestore(_)
            | DirectoryState::StoppedByUpgrade
            | DirectoryState::UpgradeInProgress => false,
        });
        let mut command_line = arguments.clone();
        let moved = NOT_ON_COMMAND_LINE.into_iter().filter_map(|name| Some((name, command_line.take(name)?)));
        let moved = moved.collect();
        // A file that leads to biha's settings itself stays on the command line.
        let included = arguments.path("config_file")?.filter(|file| {
            !is_same_file(file, &server.config_file) && !includes_biha(&conf::sources(file, &server.pgdata))
        });
        if let Some(file) = &included {
            biha_io::read_user_file(file)
                .with_context(|| format!("could not read config_file \"{}\"", file.display()))?;
            command_line.take("config_file");
        }
        let mut this =
            Configuration { server: server.clone(), command_line, included, moved, rules: None, is_off };
        if let Some(list) = arguments.get(LIBRARIES) {
            this.command_line.set(LIBRARIES, &this.libraries(list));
        }
        this.check_member_files()?;
        this.generate(true)?;
        this.include_generated()?;
        this.restore_include()?;
        check_data_directory(server, &this.command_line)?;
        if is_off {
            ui::warn(
                "biha is turned off on this server",
                &format!("To turn it on again: {}", bihactl("on").on(&server.pgdata)),
            );
        } else {
            this.keep_biha()?;
            this.enable_health_checks(environment)?;
        }
        this.rules = RuleCopy::prepare(&server.pgdata, this.setting("hba_file")?.as_ref())?;
        if let Some(rules) = &this.rules {
            let copy = rules.path().display().to_string();
            this.command_line.set("hba_file", &copy);
            // PostgreSQL would report the operator's line as a change that waits for a restart.
            if this.lines()?.iter().any(|line| line.name == "hba_file") {
                this.moved.push(("hba_file", copy));
                this.generate(false)?;
                this.include_generated()?;
            }
        }
        this.choose_socket_directory()?;
        Ok(this)
    }

    /// The server's arguments.
    pub fn words(&self) -> Vec<String> {
        let place = vec!["-D".to_owned(), self.server.pgdata.display().to_string()];
        [place, self.server.options(), self.command_line.words()].concat()
    }

    /// Follows changes of the operator's files while the server runs. Returns whether the server has to reload.
    pub fn refresh(&mut self) -> Result<bool> {
        if self.included.as_ref().is_some_and(|file| file.exists()) {
            self.generate(false)?;
        }
        self.rules.as_mut().map_or(Ok(false), RuleCopy::refresh)
    }

    /// Whether a start with the present files would be without biha, although nobody has turned it off.
    pub fn lacks_biha(&self) -> Result<bool> {
        let has_id =
            self.lines()?.iter().rfind(|line| line.name == "biha.id").is_some_and(|line| line.value != "0");
        Ok(!(self.is_off || has_id && lists_biha(&self.setting(LIBRARIES)?)))
    }

    fn setting(&self, name: &str) -> Result<String> {
        effective(&self.server, &self.command_line, name)
    }

    fn main_file(&self) -> Result<PathBuf> {
        Ok(self.command_line.path("config_file")?.unwrap_or_else(|| self.server.config_file.clone()))
    }

    fn lines(&self) -> Result<Vec<Source>> {
        Ok(conf::sources(&self.main_file()?, &self.server.pgdata))
    }

    fn libraries(&self, list: &str) -> String {
        if self.is_off { without_biha(list) } else { with_biha_first(list) }
    }

    fn node_conf(&self) -> Result<BihaConf> {
        Ok(BihaConf::parse(&files::read_text(&self.server.pgdata.join(BIHA_CONF_FILE))?.unwrap_or_default()))
    }

    /// Adds a line to postgresql.biha.conf, unless it is there.
    fn add_line(&self, line: &str) -> Result<()> {
        let file = self.server.pgdata.join(BIHA_CONF_FILE);
        let text = files::read(&file)?.unwrap_or_default();
        let new = insert_before_includes(&text, line);
        if new == text { Ok(()) } else { files::replace(&file, &new, 0o600) }
    }

    /// Without one of these files biha would be inactive.
    fn check_member_files(&self) -> Result<()> {
        let mut needed = [BIHA_CONF_FILE, paths::CONF].into_iter().map(|name| self.server.pgdata.join(name));
        match needed.find(|file| !file.exists()) {
            Some(file) => Err(failed(format!(
                "\"{}\" is missing, so the server would run without biha",
                file.display()
            ))
            .hint(format!(
                "If the cluster still runs, empty this volume, \
                 and the node joins again. To make a new cluster of this data: {}",
                hint::first_node("clone", &self.server.pgdata)
            ))),
            None => Ok(()),
        }
    }

    fn generated(&self) -> &'static str {
        if self.is_off { GENERATED_WHILE_OFF } else { GENERATED }
    }

    fn include_generated(&self) -> Result<()> {
        let exists = self.server.pgdata.join(self.generated()).exists();
        if exists { self.add_line(&include_line(self.generated())) } else { Ok(()) }
    }

    /// Writes the generated file, or removes it if it would be empty.
    fn generate(&self, warns: bool) -> Result<()> {
        let path = self.server.pgdata.join(self.generated());
        let mut text = String::new();
        if let Some(file) = &self.included {
            // Other commands of bihactl may run in a container that lacks the file.
            text += &include_line(&file.to_string_lossy());
            text += &self.corrections(file, warns)?;
        }
        text.extend(self.moved.iter().map(|(name, value)| setting_line(name, value)));
        if text.is_empty() {
            return files::remove_file(&path);
        }
        text.insert_str(0, "# Written by \"bihactl run\" from its arguments; changes are lost.\n");
        if files::read(&path)?.is_none_or(|present| present != text.as_bytes()) {
            files::replace(&path, text.as_bytes(), 0o600)?;
        }
        Ok(())
    }

    /// The lines that override values in the operator's file with which a node cannot run.
    fn corrections(&self, file: &Path, warns: bool) -> Result<String> {
        let mut lines = conf::sources(file, &self.server.pgdata);
        lines.retain(|line| !line.file.ends_with("postgresql.auto.conf"));
        let last = |name: &str| lines.iter().rfind(|line| line.name == name);
        let own = self.node_conf()?;
        // This line is always there, because the operator's file may get another list just before a restart in place.
        let list = last(LIBRARIES).map(|line| line.value.as_str()).or(own.get(LIBRARIES));
        let mut text = setting_line(LIBRARIES, &self.libraries(list.unwrap_or_default()));
        for line in own.names().into_iter().filter(|name| *name != LIBRARIES).filter_map(last) {
            let needed = own.reconcile(&line.name, &line.value);
            if needed == line.value {
                continue;
            }
            text += &setting_line(&line.name, &needed);
            if warns {
                let (name, place) = (&line.name, place(line));
                ui::note(&format!("{name} is '{needed}' on this node, and not '{}' ({place})", line.value));
            }
        }
        Ok(text)
    }

    fn restore_include(&self) -> Result<()> {
        if includes_biha(&self.lines()?) {
            return Ok(());
        }
        let file = self.main_file()?;
        let problem = format!("\"{}\" does not include {BIHA_CONF_FILE}", file.display());
        let text = files::read(&file)?.with_context(|| format!("\"{}\" does not exist", file.display()))?;
        if let Some(reason) = files::why_not_writable(&file) {
            return Err(refused(format!("{problem}, and cannot be changed: {reason}")).hint(
                "The server would run without biha. Mount the file outside \
                 of the data directory, and name it with -c config_file=FILE.",
            ));
        }
        files::replace(&file, &insert_include(&text, &self.server.include_path(BIHA_CONF_FILE)), 0o600)?;
        ui::say(&format!("{problem}: added the line again"));
        Ok(())
    }

    /// Puts biha back into the line that determines the libraries.
    fn keep_biha(&self) -> Result<()> {
        let last =
            |name: &str| Ok::<_, anyhow::Error>(self.lines()?.into_iter().rfind(|line| line.name == name));
        let list = self.setting(LIBRARIES)?;
        if !lists_biha(&list) {
            let (line, wanted) = (last(LIBRARIES)?, with_biha_first(&list));
            if let Some(line) = line.as_ref().filter(|line| files::why_not_writable(&line.file).is_none()) {
                let text = files::read(&line.file)?.unwrap_or_default();
                let text = replace_setting(&text, LIBRARIES, &wanted, "biha added by \"bihactl run\"");
                files::replace(&line.file, &text, 0o600)?;
                ui::say(&format!("added biha to {LIBRARIES} ({})", place(line)));
            }
            if !lists_biha(&self.setting(LIBRARIES)?) {
                return Err(refused(format!(
                    "the server would run without biha: {LIBRARIES} is '{list}' ({})",
                    line.as_ref().map_or_else(|| BIHA_CONF_FILE.to_owned(), place)
                ))
                .hint(format!("Set it to '{wanted}' there.")));
            }
        }
        let own = self.node_conf()?;
        let id = own.get("biha.id").with_context(|| format!("{BIHA_CONF_FILE} does not set biha.id"))?;
        match last("biha.id")? {
            Some(line) if line.value != id => {
                Err(refused(format!("biha.id is '{}' ({}), but this is node {id}", line.value, place(&line)))
                    .hint("Remove that line."))
            }
            _ => Ok(()),
        }
    }

    /// A node that another command has made may have no address for health checks, without which a pod never becomes ready.
    fn enable_health_checks(&self, environment: &Environment) -> Result<()> {
        if self.command_line.get(HTTP_LISTEN).is_some()
            || self.lines()?.iter().any(|line| line.name == HTTP_LISTEN)
        {
            return Ok(());
        }
        ui::say(&format!("setting {HTTP_LISTEN} to {}", environment.http_listen));
        self.add_line(&setting_line(HTTP_LISTEN, &environment.http_listen.to_string()))
    }

    /// With a read-only root file system, the usual directory is often a new file system that belongs to root.
    fn choose_socket_directory(&mut self) -> Result<()> {
        if self.command_line.get(SOCKETS).is_some() {
            return Ok(());
        }
        let directories = socket_directories(&self.server, &self.command_line)?;
        let is_closed =
            |name: &&String| !name.starts_with('@') && !is_writable(&self.server.pgdata.join(name));
        if let Some(closed) = directories.iter().find(is_closed) {
            let other = std::env::temp_dir().display().to_string();
            ui::warn(
                &format!("\"{closed}\" cannot be written: the server's socket is in \"{other}\""),
                &format!("For psql in this container, set PGHOST={}", hint::quoted(&other)),
            );
            self.command_line.set(SOCKETS, &other);
        }
        Ok(())
    }
}

//! The backups and the WAL archive, in plain directories or in pgBackRest's repository as the manual sets it up.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{make_directory, run};

use crate::documentation::manual::{self, recipe};

/// As many as the manual's pgBackRest keeps.
const RETAINED_BACKUPS: usize = 2;

/// All nodes are on one host, so this script adds what the configuration file of each host would say.
const PGBACKREST: &str = r#"#!/bin/sh
case " $* " in
*--pg1-path*) ;;
*" archive-push "*) set -- --pg1-path="$PWD" "$@" ;;
*) set -- --pg1-path="$PGDATA" --pg1-port="$PGPORT" --pg1-socket-path="$PGHOST" "$@" ;;
esac
exec PROGRAM --config="$0.conf" "$@"
"#;

pub enum Tool {
    Plain,
    PgBackRest(PathBuf),
}

/// Where a restore puts a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// Beside the members, so the tablespace is relocated. The copy has no configuration files, like a backup on Debian.
    Beside,
    /// On a new host. The operator has saved the configuration files.
    NewHost,
}

/// Types a command of the manual on a node's host.
pub fn typed(cluster: &Cluster, node: &Node, command: &str) -> std::process::Command {
    let command = command.replace("pgbackrest --", &format!("{}/pgbackrest --", cluster.directory.display()));
    let mut shell = manual::shell(cluster, node, &command);
    shell.env("PGUSER", "postgres").env("PGDATA", &node.data);
    shell
}

pub struct Repository {
    tool: Tool,
    pub directory: PathBuf,
    /// Each major version has its own directory for a plain archive.
    generation: u32,
    /// The names of the retained backups, the oldest first.
    pub backups: Vec<String>,
    count: u32,
}

impl Repository {
    pub fn set_up(cluster: &Cluster, tool: Tool) -> Result<Repository> {
        let directory = cluster.directory.join("repository");
        make_directory(&directory)?;
        let mut repository = Repository { tool, directory, generation: 0, backups: Vec::new(), count: 0 };
        let script = match &repository.tool {
            Tool::Plain => {
                let [archive, restore] = repository.begin_generation()?;
                format!(
                    "bihactl settings set -D /data/pg archive_mode=on archive_command='{archive}' restore_command='{restore}' &&
                     bihactl restart -D /data/pg --rolling --if-pending"
                )
            }
            Tool::PgBackRest(program) => {
                let script = cluster.directory.join("pgbackrest");
                fs::write(&script, PGBACKREST.replace("PROGRAM", &program.to_string_lossy()))?;
                fs::set_permissions(&script, Permissions::from_mode(0o755))?;
                let own = cluster.directory.join("pgbackrest.own");
                make_directory(&own)?;
                let paths = format!(
                    "{}\nlog-level-file=off\nlock-path={own}/lock\nspool-path={own}/spool",
                    repository.directory.display(),
                    own = own.display()
                );
                let configuration =
                    recipe("pgbackrest-configuration").text.replace("/backup/pgbackrest", &paths);
                fs::write(script.with_extension("conf"), configuration)?;
                recipe("pgbackrest-setup").script()
            }
        };
        // A single node has no rolling restart, so it is created with archive_mode.
        let script =
            if cluster.nodes().len() == 1 { script.replace("bihactl restart", "true") } else { script };
        run(&mut typed(cluster, cluster.settle()?, &script))?;
        Ok(repository)
    }

    fn archive(&self) -> PathBuf {
        self.directory.join(format!("wal{}", self.generation))
    }

    /// Begins a new plain archive without backups. Returns its archive_command, which accepts only an equal duplicate, and its restore_command.
    pub fn begin_generation(&mut self) -> Result<[String; 2]> {
        self.generation += 1;
        self.backups.clear();
        make_directory(&self.archive())?;
        let file = format!("{}/%f", self.archive().display());
        Ok([
            format!(
                "cmp -s %p {file} || {{ test ! -e {file} && cp %p {file}.new && mv {file}.new {file}; }}"
            ),
            format!("cp {file} %p 2>/dev/null"),
        ])
    }

    /// Takes a backup as the nightly job does, and expires the older backups with their WAL. Returns the name of the backup.
    pub fn back_up(&mut self, cluster: &Cluster, leader: &Node) -> Result<String> {
        self.count += 1;
        let name = match self.tool {
            Tool::Plain => {
                let name = format!("backup{}", self.count);
                run(&mut typed(
                    cluster,
                    leader,
                    &format!(
                        "pg_basebackup -N -X none -c fast -D repository/{name} -T $PWD/space=$PWD/repository/{name}.space"
                    ),
                ))?;
                name
            }
            Tool::PgBackRest(_) => {
                let job = recipe("pgbackrest-cron").text.splitn(6, ' ').last().context("no command")?;
                cluster.nodes().iter().try_for_each(|node| run(&mut typed(cluster, node, job)).map(drop))?;
                fs::read_link(self.directory.join("backup/main/latest"))?.to_string_lossy().into_owned()
            }
        };
        self.backups.push(name.clone());
        Ok(name)
    }

    /// To be called while the repository is available. pgBackRest expires by itself, and also counts a backup whose command has failed at its end.
    pub fn expire(&mut self) -> Result<()> {
        if let Tool::PgBackRest(_) = self.tool {
            self.backups.retain(|name| self.directory.join("backup/main").join(name).exists());
            anyhow::ensure!(
                self.backups.len() <= RETAINED_BACKUPS,
                "no backup has expired: {:?}",
                self.backups
            );
            return Ok(());
        }
        while self.backups.len() > RETAINED_BACKUPS {
            let backup = self.directory.join(self.backups.remove(0));
            [backup.with_extension("space"), backup].iter().try_for_each(fs::remove_dir_all)?;
        }
        // After a step back in time, the newer backup can begin at the lower position.
        let mut starts = Vec::new();
        for name in &self.backups {
            let label = fs::read_to_string(self.directory.join(name).join("backup_label"))?;
            starts.push(label.split_once("(file ").context("no start")?.1[8..24].to_owned());
        }
        let Some(first) = starts.into_iter().min() else { return Ok(()) };
        for entry in fs::read_dir(self.archive())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.len() == 24 && name[8..] < *first {
                fs::remove_file(self.archive().join(name))?;
            }
        }
        Ok(())
    }

    /// The value of `--from-backup`. Without a name it is what the manual shows, which may choose a backup that does not lead to the target.
    pub fn command(&self, name: Option<&String>, destination: Destination) -> Result<String> {
        let is_beside = destination == Destination::Beside;
        let command = match (&self.tool, name) {
            (Tool::Plain, _) => {
                let backup = self.directory.join(name.or(self.backups.last()).context("no backup")?);
                let space =
                    if is_beside { "%d.space".into() } else { self.directory.with_file_name("space") };
                let (backup, space) = (backup.display(), space.display());
                format!(
                    "cp -a {backup}/. %d && cp -a {backup}.space/. {space} && ln -sfn {space} %d/pg_tblspc/*"
                )
            }
            (Tool::PgBackRest(_), name) => {
                let command = match name {
                    Some(name) => format!("pgbackrest --stanza=main --pg1-path=%d --set={name} restore"),
                    None => {
                        recipe("pgbackrest-target").text.split('\'').nth(1).context("no command")?.to_owned()
                    }
                };
                command + if is_beside { " --tablespace-map=space=%d.space" } else { "" }
            }
        };
        Ok(match destination {
            Destination::Beside => command + " && rm %d/postgresql.conf %d/pg_hba.conf %d/pg_ident.conf",
            // bihactl does not delete what a refused backup has put outside the data directory.
            Destination::NewHost => {
                format!("rm -rf {}/PG_* && {command}", self.directory.with_file_name("space").display())
            }
        })
    }
}

pub fn set_available(directory: &std::path::Path, is_available: bool) -> Result<()> {
    Ok(fs::set_permissions(directory, Permissions::from_mode(if is_available { 0o700 } else { 0 }))?)
}

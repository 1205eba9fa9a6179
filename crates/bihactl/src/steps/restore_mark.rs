//! The file by which a later run knows a copy that a backup's command has restored. A copy may have taken hours, so an
//! interrupted run resumes with it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_core::{Level, MaxLoss, WhenUnavailable};
use serde_json::{Value, json};

use super::inherited::Inherited;
use crate::{files, parse};

const FILE: &str = "bihactl.restore";

/// What a copy was made for. It is no node yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The command that has restored it.
    pub command: String,
    /// The time up to which it shall be recovered.
    pub target_time: Option<String>,
    /// Was its recovery begun? Then it has ended when recovery.signal is gone.
    pub begun: bool,
    /// The members of the cluster from which it was made.
    pub members: Vec<FormerMember>,
    /// The level of durability that was chosen for that cluster, if it was above async.
    pub durability: Option<(Level, WhenUnavailable)>,
    /// Commits of that cluster waited for standbys or sites.
    pub was_synchronous: bool,
    /// The bound on what a failover of that cluster could lose.
    pub max_loss: Option<MaxLoss>,
    /// The settings in biha's files, which are gone once biha is removed from the copy.
    pub inherited: Inherited,
}

/// A member of the cluster that was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerMember {
    pub id: u32,
    pub host: String,
    pub port: u16,
    /// As `bihactl add --mode` names it.
    pub mode: String,
}

impl FormerMember {
    /// The command that recreates it in this directory.
    pub fn add(&self, pgdata: &Path) -> String {
        let FormerMember { id, host, port, mode } = self;
        let mode = if mode == "regular" { String::new() } else { format!(" --mode {mode}") };
        format!(
            "bihactl add -D \"{}\" -I {id} --host {host} -p {port}{mode} --start --magic-string STRING",
            pgdata.display()
        )
    }

    fn read(value: &Value) -> Option<FormerMember> {
        let number = |name: &str| value[name].as_u64();
        Some(FormerMember {
            id: number("id")?.try_into().ok()?,
            host: value["host"].as_str()?.to_owned(),
            port: number("port")?.try_into().ok()?,
            mode: value["mode"].as_str()?.to_owned(),
        })
    }
}

impl Mark {
    /// Reads it from a data directory, if it is there.
    pub fn read(pgdata: &Path) -> Result<Option<Mark>> {
        let text = files::read_text(&path(pgdata))?;
        let value: Option<Value> = text.and_then(|text| serde_json::from_str(&text).ok());
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let names = |value: &Value| value.as_array().into_iter().flatten().filter_map(text).collect();
        Ok(value.and_then(|value| {
            Some(Mark {
                command: text(&value["command"])?,
                target_time: text(&value["target_time"]),
                begun: value["begun"].as_bool()?,
                members: value["members"].as_array()?.iter().filter_map(FormerMember::read).collect(),
                durability: value["durability"].as_str().and_then(|text| parse::durability(text).ok()),
                was_synchronous: value["was_synchronous"] == true,
                max_loss: value["max_loss"].as_str().and_then(|text| text.parse().ok()),
                inherited: Inherited {
                    parameters: names(&value["parameters"]),
                    dropped: names(&value["dropped"]),
                },
            })
        }))
    }

    pub fn write(&self, pgdata: &Path) -> Result<()> {
        let Mark { command, target_time, begun, members, durability, was_synchronous, max_loss, inherited } =
            self;
        let member = |FormerMember { id, host, port, mode }: &FormerMember| json!({"id": id, "host": host, "port": port, "mode": mode});
        let members: Vec<Value> = members.iter().map(member).collect();
        let durability = durability.map(|(level, when)| format!("{},{}", level.name(), when.name()));
        let value = json!({
            "command": command, "target_time": target_time, "begun": begun, "members": members,
            "durability": durability, "was_synchronous": was_synchronous,
            "max_loss": max_loss.map(|bound| bound.to_string()),
            "parameters": inherited.parameters, "dropped": inherited.dropped,
        });
        files::replace(&path(pgdata), format!("{value}\n").as_bytes(), 0o600)
    }

    /// Removes it: from now on the server is like any other.
    pub fn remove(pgdata: &Path) -> Result<()> {
        match fs::remove_file(path(pgdata)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            Err(e) => Err(e.into()),
            Ok(()) => Ok(files::sync_directory(pgdata)?),
        }
    }
}

fn path(pgdata: &Path) -> PathBuf {
    pgdata.join(FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_read_as_it_was_written() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(Mark::read(dir.path()).expect("read"), None);
        let mark = Mark {
            command: "a \"b\"\n%d".into(),
            target_time: Some("2026-12-23 23:06:14+00".into()),
            begun: true,
            members: vec![FormerMember { id: 2, host: "db2".into(), port: 5432, mode: "regular".into() }],
            durability: Some((Level::Site, WhenUnavailable::Continue)),
            was_synchronous: true,
            max_loss: Some(MaxLoss::Time(1500)),
            inherited: Inherited { parameters: vec!["work_mem".into()], dropped: vec!["biha.site".into()] },
        };
        mark.write(dir.path()).expect("written");
        assert_eq!(Mark::read(dir.path()).expect("read"), Some(mark));
        Mark::remove(dir.path()).expect("removed");
        Mark::remove(dir.path()).expect("nothing to remove");
        assert_eq!(Mark::read(dir.path()).expect("read"), None);
    }
}

//! The point at which a recovery stops.

use std::fs;

use anyhow::{Result, ensure};
use biha_core::Lsn;
use serde::{Deserialize, Serialize};

use super::target_time::{self, TimeSettings};
use crate::conf::RECOVERY_TARGETS;
use crate::host::tools::{self, Show, Tools};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};

/// A recovery target that the operator has named.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub point: Point,
    /// The recovery stops before the point, and not after it.
    pub is_exclusive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Point {
    /// In any form that PostgreSQL accepts.
    Time(String),
    Lsn(Lsn),
    Xid(u64),
    /// A restore point.
    Name(String),
}

impl Point {
    fn setting(&self) -> (&'static str, String) {
        match self {
            Point::Time(time) => ("recovery_target_time", time.clone()),
            Point::Lsn(lsn) => ("recovery_target_lsn", lsn.to_string()),
            Point::Xid(xid) => ("recovery_target_xid", xid.to_string()),
            Point::Name(name) => ("recovery_target_name", name.clone()),
        }
    }

    /// The point as the operator has named it.
    pub fn text(&self) -> String {
        self.setting().1
    }

    /// The kind of the point, for messages.
    pub fn noun(&self) -> &'static str {
        match self {
            Point::Time(_) => "time",
            Point::Lsn(_) => "LSN",
            Point::Xid(_) => "transaction",
            Point::Name(_) => "restore point",
        }
    }
}

impl Target {
    /// The settings of the recovery, each as `name=value`. They override a target in the configuration files.
    pub fn settings(&self) -> Vec<String> {
        let (name, value) = self.point.setting();
        // PostgreSQL refuses to clear one target after another one is set.
        let mut settings = RECOVERY_TARGETS.map(|name| format!("{name}=")).to_vec();
        settings.push(format!("{name}={value}"));
        settings.push(format!("recovery_target_inclusive={}", !self.is_exclusive));
        settings
    }

    /// The same target, whose time has one meaning for every program. See [`target_time::resolve`].
    pub fn resolved(&self, tools: &Tools, settings: Option<&TimeSettings>) -> Result<Target> {
        let Point::Time(text) = &self.point else { return Ok(self.clone()) };
        let time = target_time::resolve(tools, text, settings)?;
        Ok(Target { point: Point::Time(time.to_string()), is_exclusive: self.is_exclusive })
    }

    /// Asks PostgreSQL itself whether it accepts the value, before hours are spent on the copy.
    pub fn check(&self, tools: &Tools) -> Result<()> {
        let (place, (name, value)) = (tempfile::tempdir()?, self.point.setting());
        fs::write(place.path().join("postgresql.conf"), "")?;
        let mut command = tools.command("postgres");
        command.arg("-D").arg(place.path()).args(["-c", &format!("{name}={value}"), "-C", name]);
        tools::run(&mut command, Show::Failure).map(drop).map_err(|error| match self.point {
            Point::Time(_) => {
                refused(format!("\"{value}\" is not a time")).hint("Write it as '2026-12-23 23:06:14+00'.")
            }
            _ => refused(format!("PostgreSQL does not accept this {}: {error:#}", self.point.noun())),
        })
    }
}

/// Reads the value of `--target-time`. PostgreSQL takes an empty value for no target, and does not know the zone `Z` of ISO 8601 at its start.
pub fn parse_time(text: &str) -> Result<String> {
    ensure!(!text.trim().is_empty(), "the time is empty");
    Ok(match text.strip_suffix('Z') {
        Some(time) if time.ends_with(|last: char| last.is_ascii_digit()) => {
            format!("{}+00", time.replacen('T', " ", 1))
        }
        _ => text.to_owned(),
    })
}

/// The time or the LSN at which the configuration stops a recovery.
pub fn configured(server: &LocalServer) -> Result<Option<Target>> {
    let value = |name| anyhow::Ok(Some(server.setting(name)?).filter(|value| !value.is_empty()));
    let point = if let Some(time) = value("recovery_target_time")? {
        Point::Time(time)
    } else if let Some(lsn) = value("recovery_target_lsn")?.and_then(|text| text.parse().ok()) {
        Point::Lsn(lsn)
    } else {
        return Ok(None);
    };
    Ok(Some(Target { point, is_exclusive: server.setting("recovery_target_inclusive")? == "off" }))
}

/// Whether the configuration says where to stop. The backup's command may have written that.
pub fn is_configured(server: &LocalServer) -> Result<bool> {
    for name in RECOVERY_TARGETS {
        if !server.setting(name)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_not_empty_and_may_have_the_form_of_iso_8601() {
        assert!(parse_time("").is_err() && parse_time(" ").is_err());
        assert_eq!(parse_time("2026-12-23T23:06:14.5Z").unwrap(), "2026-12-23 23:06:14.5+00");
        for unchanged in ["2026-12-23 23:06:14+00", "2026-12-23 23:06:14 NZ"] {
            assert_eq!(parse_time(unchanged).unwrap(), unchanged);
        }
    }
}

//! The cluster parameters: PostgreSQL parameters that are set once for all nodes, and the rules for what they may contain.

use std::collections::BTreeMap;

use biha_core::Diagnostic;
use biha_core::parameters::{Exclusion, exclusion};
use serde::{Deserialize, Serialize};

use super::Invalid;
use super::client_rules::RuleFile;

pub use biha_core::parameters::MAX_SIZE;
use biha_core::parameters::MAX_VALUE_SIZE;

/// Two identifiers and a dot.
const MAX_NAME_LENGTH: usize = 127;
/// What `bihactl init` sets at least. With fewer WAL senders or slots, members could not stream or be re-cloned.
const MIN_SENDERS: u32 = 10;

/// Values by name, which is in lower case.
pub type Values = BTreeMap<String, String>;

/// One version of the cluster parameters. This is also its format as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Parameters {
    /// For every node, unless its role has another value.
    pub all: Values,
    pub leader: Values,
    pub follower: Values,
    /// Lines for pg_hba.conf, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pg_hba: Vec<String>,
    /// Lines for pg_ident.conf.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pg_ident: Vec<String>,
}

/// The role for which a node takes values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
}

impl Role {
    pub const BOTH: [Role; 2] = [Role::Leader, Role::Follower];
}

impl Parameters {
    pub fn from_json(json: &[u8]) -> Result<Parameters, Diagnostic> {
        serde_json::from_slice(json).map_err(Diagnostic::of)
    }

    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// The values that a node in this role gets.
    pub fn of(&self, role: Role) -> Values {
        let own = match role {
            Role::Leader => &self.leader,
            Role::Follower => &self.follower,
        };
        self.all.clone().into_iter().chain(own.clone()).collect()
    }

    pub fn rules(&self, file: RuleFile) -> &[String] {
        match file {
            RuleFile::Hba => &self.pg_hba,
            RuleFile::Ident => &self.pg_ident,
        }
    }

    /// Applies [`check`] to all parameters, and checks the rules.
    pub fn check(&self) -> Result<(), Invalid> {
        let mut all = self.all.iter().chain(&self.leader).chain(&self.follower);
        all.try_for_each(|(name, value)| check(name, value))?;
        RuleFile::BOTH.into_iter().try_for_each(|file| file.check(self.rules(file)))
    }
}

/// Checks that a name can be written to a configuration file, as an `ID` or a `QUALIFIED_ID` (guc-file.l).
pub fn check_name(name: &str) -> Result<(), Invalid> {
    let is_identifier = |part: &str| {
        part.starts_with(|c: char| !c.is_ascii_digit())
            && part.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
    };
    if name.len() <= MAX_NAME_LENGTH && name.splitn(2, '.').all(is_identifier) {
        return Ok(());
    }
    Err(Invalid {
        message: format!("invalid parameter name \"{name:.MAX_NAME_LENGTH$}\""),
        detail: format!(
            "A name consists of one or two simple identifiers, separated by a dot, and has at most {MAX_NAME_LENGTH} characters."
        ),
    })
}

/// Checks what biha demands of a cluster parameter. PostgreSQL's own checks of the value are not included.
pub fn check(name: &str, value: &str) -> Result<(), Invalid> {
    check_name(name)?;
    if let Some(detail) = why_excluded(name) {
        let message = format!("parameter \"{name}\" cannot be a cluster parameter");
        return Err(Invalid { message, detail: detail.to_owned() });
    }
    let detail = match name {
        _ if value.len() > MAX_VALUE_SIZE => {
            format!("A value is limited to {MAX_VALUE_SIZE} bytes.")
        }
        _ if value.contains(['\n', '\r', '\0']) => "A value must not contain a line break.".to_owned(),
        "shared_preload_libraries" if value.split(',').next().map(str::trim) != Some("biha") => {
            "The list must begin with biha.".to_owned()
        }
        "max_wal_senders" | "max_replication_slots" if value.parse::<u32>().ok() < Some(MIN_SENDERS) => {
            format!("The members need at least {MIN_SENDERS}.")
        }
        _ => return Ok(()),
    };
    Err(Invalid { message: format!("invalid value for cluster parameter \"{name}\""), detail })
}

fn why_excluded(name: &str) -> Option<&'static str> {
    exclusion(name)
        .map(Exclusion::reason)
        .or_else(|| biha_core::ClusterSetting::named(name)?.how_to_change.to_str().ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_role_has_precedence() {
        let parameters =
            Parameters::from_json(br#"{"all": {"a": "1", "b": "1"}, "leader": {"a": "2"}}"#).unwrap();
        assert_eq!(parameters.of(Role::Leader).into_values().collect::<Vec<_>>(), ["2", "1"]);
        assert_eq!(parameters.of(Role::Follower), parameters.all);
        assert_eq!(Parameters::from_json(parameters.to_json().as_bytes()), Ok(parameters));
        assert!(Parameters::from_json(br#"{"referee": {}}"#).is_err());
    }

    #[test]
    fn what_would_break_a_file_or_a_member_is_refused() {
        for name in
            ["", "a b", "a.b.c", "a.", "1a", "A", "include", "port", "recovery_target_xid", "biha.nquorum"]
        {
            assert!(check(name, "1").is_err(), "{name}");
        }
        for (name, wrong, right) in [
            ("app.note", "a\nport = 1", "it's # \\"),
            ("shared_preload_libraries", "bihax, biha", "biha , auto_explain"),
            ("max_wal_senders", "0", "10"),
        ] {
            assert!(check(name, wrong).is_err() && check(name, right).is_ok(), "{name}");
        }
    }
}

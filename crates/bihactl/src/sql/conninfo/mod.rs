//! libpq's connection parameters, from a connection string, a service file and the environment.

mod service_file;
mod syntax;

use std::collections::BTreeMap;
use std::env;

use anyhow::{Context, Result, bail};

use crate::ui;

/// The parameters that select the server and the user, with their environment variables. `PGPASSWORD` and `PGPASSFILE` apply to
/// every login that has no password. `PGDATABASE` names an application's database, so it is not used.
const TARGET: [(&str, &str); 4] =
    [("host", "PGHOST"), ("hostaddr", "PGHOSTADDR"), ("port", "PGPORT"), ("user", "PGUSER")];

/// The parameters that protect the connection, with their environment variables.
const PROTECTION: [(&str, &str); 14] = [
    ("channel_binding", "PGCHANNELBINDING"),
    ("gssencmode", "PGGSSENCMODE"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslcert", "PGSSLCERT"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslkey", "PGSSLKEY"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslsni", "PGSSLSNI"),
];

/// The remaining parameters that bihactl uses.
const OTHER: [&str; 4] = ["dbname", "passfile", "password", "service"];

/// Parameters that are accepted without effect: bihactl sets its own timeouts and session settings, and finds the leader itself.
const IGNORED: [&str; 29] = [
    "application_name",
    "client_encoding",
    "connect_timeout",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "min_protocol_version",
    "oauth_client_id",
    "oauth_client_secret",
    "oauth_issuer",
    "oauth_scope",
    "options",
    "replication",
    "scram_client_key",
    "scram_server_key",
    "sslcompression",
    "sslkeylogfile",
    "sslnegotiation",
    "sslpassword",
    "target_session_attrs",
    "tcp_user_timeout",
];

/// Which of libpq's environment variables apply to a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variables {
    /// None, because they may have been set for another server.
    Ignored,
    /// Those that protect the connection, but not those that select the server and the user.
    Protection,
    All,
}

/// Values by libpq's keywords.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Reads a connection string in keyword/value or URI form.
    pub fn parse(conninfo: &str) -> Result<Parameters> {
        let mut parameters = Parameters::default();
        for (keyword, value) in syntax::parse(conninfo).context("invalid connection string")? {
            if keyword == "requiressl" {
                parameters.0.insert(
                    "sslmode".to_owned(),
                    if value.starts_with('1') { "require" } else { "prefer" }.to_owned(),
                );
                continue;
            }
            if !is_keyword(&keyword) {
                bail!("invalid connection string: unknown option \"{keyword}\"");
            }
            parameters.0.insert(keyword, value);
        }
        Ok(parameters)
    }

    /// The value of a parameter. As in libpq, an empty value selects the built-in default.
    pub fn get(&self, keyword: &str) -> Option<&str> {
        self.0.get(keyword).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The connection string without its passwords and without the parameters `omitted`; `None` if it has none of them.
    pub fn without_passwords(&self, omitted: &[&str]) -> Option<String> {
        let is_secret =
            |keyword: &str| ["password", "_secret", "_key"].iter().any(|end| keyword.ends_with(end));
        let mut others = self.clone();
        others.0.retain(|keyword, _| !is_secret(keyword) && !omitted.contains(&keyword.as_str()));
        (others.0.len() < self.0.len()).then(|| others.to_conninfo())
    }

    /// The connection string in keyword/value form.
    pub fn to_conninfo(&self) -> String {
        let pairs = self
            .0
            .iter()
            .map(|(keyword, value)| format!("{keyword}={}", biha_core::quote_conninfo_value(value)));
        Vec::from_iter(pairs).join(" ")
    }

    pub fn set(&mut self, keyword: &str, value: &str) {
        self.0.insert(keyword.to_owned(), value.to_owned());
    }

    /// Sets a parameter unless it is set already.
    pub fn set_default(&mut self, keyword: &str, value: &str) {
        self.0.entry(keyword.to_owned()).or_insert_with(|| value.to_owned());
    }

    /// Is any parameter set that protects the connection?
    pub fn has_protection(&self) -> bool {
        PROTECTION.iter().any(|(keyword, _)| self.get(keyword).is_some())
    }

    /// Adds the missing parameters from the service file, and then from the environment.
    pub fn complete(self, variables: Variables) -> Result<Parameters> {
        self.complete_from(variables, &|name| env::var(name).ok().filter(|value| !value.is_empty()))
    }

    fn complete_from(
        mut self,
        variables: Variables,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Parameters> {
        if let Some(service) = variable("PGSERVICE").filter(|_| variables == Variables::All) {
            self.set_default("service", &service);
        }
        if let Some(service) = self.get("service") {
            // A service usually names an application's database, which lacks biha's functions.
            let entries = service_file::lookup(service, variable)?.into_iter();
            entries.filter(|(keyword, _)| keyword != "dbname").for_each(|(k, v)| self.set_default(&k, &v));
        }
        if let Some((keyword, value)) = self.0.iter().find(|(keyword, value)| is_unsupported(keyword, value))
        {
            bail!("bihactl does not support the connection option {keyword}={value}");
        }
        let target = TARGET.iter().filter(|_| variables == Variables::All);
        for (keyword, name) in target.chain(PROTECTION.iter().filter(|_| variables != Variables::Ignored)) {
            match variable(name) {
                // Earlier releases ignored the variable, so it must not stop the command.
                Some(value) if is_unsupported(keyword, &value) => {
                    ui::warn(&format!("{name}={value} is not supported, and is ignored"), "");
                }
                Some(value) => self.set_default(keyword, &value),
                None => {}
            }
        }
        if variables != Variables::Ignored && variable("PGREQUIRESSL").is_some_and(|on| on.starts_with('1')) {
            self.set_default("sslmode", "require");
        }
        Ok(self)
    }
}

fn is_keyword(word: &str) -> bool {
    let with_variable = TARGET.iter().chain(&PROTECTION).map(|(keyword, _)| keyword);
    with_variable.chain(&OTHER).chain(&IGNORED).any(|keyword| *keyword == word)
}

/// Does this parameter demand a protection that bihactl cannot provide?
fn is_unsupported(keyword: &str, value: &str) -> bool {
    match keyword {
        "require_auth" | "requirepeer" | "sslcrldir" => !value.is_empty(),
        "gssencmode" | "sslcertmode" => value == "require",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(conninfo: &str, variables: Variables, environment: &[(&str, &str)]) -> Result<Parameters> {
        let variable = |name: &str| environment.iter().find(|set| set.0 == name).map(|set| set.1.to_owned());
        Parameters::parse(conninfo)?.complete_from(variables, &variable)
    }

    #[test]
    fn the_string_precedes_the_service_and_the_service_precedes_the_environment() {
        let file = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(&file, "[s]\nhost=service\nport=2\ndbname=app\n").expect("written");
        let environment = [
            ("PGSERVICEFILE", file.path().to_str().expect("text")),
            ("PGSERVICE", "s"),
            ("PGHOST", "variable"),
            ("PGPORT", "3"),
            ("PGUSER", "variable"),
            ("PGREQUIRESSL", "1"),
        ];
        let values = |conninfo, variables| {
            let parameters = complete(conninfo, variables, &environment).expect("complete");
            ["host", "port", "user", "dbname", "sslmode"]
                .map(|key| parameters.get(key).unwrap_or("-"))
                .join(" ")
        };
        assert_eq!(values("host=string", Variables::All), "string 2 variable - require");
        assert_eq!(values("user='' sslmode=allow", Variables::All), "service 2 - - allow");
        assert_eq!(values("", Variables::Protection), "- - - - require");
        assert_eq!(values("requiressl=0", Variables::Protection), "- - - - prefer");
        assert_eq!(values("", Variables::Ignored), "- - - - -");
        assert_eq!(values("service=s", Variables::Ignored), "service 2 - - -");
    }

    #[test]
    fn a_protection_that_cannot_be_provided_is_refused() {
        for conninfo in ["require_auth=md5", "gssencmode=require", "sslcrldir=/d", "sslmod=require"] {
            assert!(complete(conninfo, Variables::All, &[]).is_err(), "{conninfo}");
        }
        assert!(complete("gssencmode=disable connect_timeout=3", Variables::All, &[]).is_ok());
        assert!(complete("", Variables::All, &[("PGREQUIREAUTH", "md5")]).is_ok());
    }
}

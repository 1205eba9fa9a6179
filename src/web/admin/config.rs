//! `PATCH /config`: the keys of Patroni's dynamic configuration that have a counterpart in biha.

use std::collections::BTreeMap;

use biha_core::{Diagnostic, failure};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio_postgres::Client;

use super::operations::{boolean, status};
use super::reply::{Reply, ReplyResult};
use super::screening::Credentials;
use super::{Fields, session};
use crate::settings::parameters::Parameters;
use crate::web::facts::Facts;
use crate::web::patroni;
use crate::web::shared::Shared;

/// Errors that mean a wrong name or value: data exceptions, an unknown or fixed parameter, too much text, a failed trial start.
const INVALID_VALUES: [(&str, StatusCode); 6] = [
    ("22", StatusCode::BAD_REQUEST),
    ("42602", StatusCode::BAD_REQUEST),
    ("42704", StatusCode::BAD_REQUEST),
    ("54000", StatusCode::BAD_REQUEST),
    ("55P02", StatusCode::BAD_REQUEST),
    ("F0000", StatusCode::BAD_REQUEST),
];

#[derive(Debug, Default)]
struct Patch {
    postgresql: Option<ParametersPatch>,
    sync_standbys: Option<i32>,
    service_mode: Option<bool>,
}

#[derive(Debug, Default)]
struct ParametersPatch {
    /// All parameters are removed.
    resets: bool,
    /// `None` removes a parameter.
    values: BTreeMap<String, Option<String>>,
    pg_hba: Option<Vec<String>>,
    pg_ident: Option<Vec<String>>,
}

/// Applies the patch, and returns the resulting configuration.
pub async fn patch(client: &Client, shared: &Shared, caller: &Credentials, fields: &Fields) -> ReplyResult {
    let seen = shared.fresh().await;
    let status = status(&seen)?;
    let sync_standbys = status.config.settings.strict_sync_standbys().cast_signed();
    let mut patch = Patch::parse(fields, sync_standbys)?;
    // Setting the number would detach it from the durability level, even if it stays the same.
    patch.sync_standbys.take_if(|count| *count == sync_standbys);
    // The request is not forwarded, because the credentials would have to leave this host.
    if patch.postgresql.is_some() && status.leader != Some(status.node) {
        let leader =
            status.leader.and_then(|id| Some((id.server_name(), &status.config.members.get(&id)?.host)));
        let hint = leader.map(|(name, host)| format!("Send the request to {name} on host {host}."));
        let refusal = Diagnostic::new("parameters are changed on the leader").hint(hint.unwrap_or_default());
        return Err(Reply::unavailable(refusal));
    }
    let mut applied = Vec::new();
    let parameters =
        patch.apply(client, (&seen.facts, caller), &mut applied).await.map_err(|mut reply| {
            if !applied.is_empty() {
                reply.body += &format!("\nThese keys were applied nevertheless: {}.", applied.join(", "));
            }
            reply
        })?;
    let mut config = patroni::config(&*shared.fresh().await).unwrap_or_else(|| json!({}));
    // Only a superuser gets this far with parameters.
    if let Some(Parameters { all, pg_hba, pg_ident, .. }) = parameters {
        config["postgresql"] = json!({ "parameters": all, "pg_hba": pg_hba, "pg_ident": pg_ident });
    }
    Ok(Reply::json(&config))
}

impl Patch {
    fn parse(fields: &Fields, sync_standbys: i32) -> Result<Patch, Reply> {
        let mut patch = Patch::default();
        let (mut is_synchronous, mut count) = (None, None);
        for (key, value) in fields {
            match key.as_str() {
                "postgresql" => patch.postgresql = Some(ParametersPatch::parse(object(key, value)?)?),
                "pause" => patch.service_mode = Some(boolean(key, value)?),
                "synchronous_mode" => is_synchronous = Some(value == "quorum" || boolean(key, value)?),
                "synchronous_node_count" => {
                    let number =
                        if value.is_null() { Some(1) } else { scalar(value).and_then(|n| n.parse().ok()) };
                    count =
                        Some(number.ok_or_else(|| Reply::invalid(format!("\"{key}\" must be an integer")))?);
                }
                _ => return Err(unsupported(key)),
            }
        }
        patch.sync_standbys = match (is_synchronous, count) {
            (None, None) if fields.is_empty() => return Err(Reply::invalid("the request body has no keys")),
            (None, None) => None,
            (Some(false), _) => Some(0),
            (Some(true), None) => Some(sync_standbys.max(1)),
            (_, Some(..=0)) => return Err(Reply::invalid("\"synchronous_node_count\" must be at least 1")),
            // Patroni would keep the number for later, but biha has a single setting for both keys.
            (None, Some(_)) if sync_standbys == 0 => {
                return Err(Reply::invalid("\"synchronous_node_count\" requires \"synchronous_mode\""));
            }
            (_, Some(count)) => Some(count),
        };
        Ok(patch)
    }

    /// The parameters are checked first and committed last, so that a refusal of any key leaves them unchanged. The other settings
    /// are not transactional: `applied` receives their keys.
    async fn apply(
        self,
        client: &Client,
        login: (&Facts, &Credentials),
        applied: &mut Vec<&str>,
    ) -> Result<Option<Parameters>, Reply> {
        let refusal = |error| Reply::of_error(&error, &INVALID_VALUES);
        client.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        let mut stored = None;
        if let Some(patch) = self.postgresql {
            let has_rules = patch.pg_hba.is_some();
            let parameters = patch.merge_into(lock_parameters(client).await?);
            client.batch_execute(biha_core::HIDE_PARAMETERS).await?;
            let sql = "SELECT biha.apply_parameters($1::text::jsonb)";
            let changed = client.query_one(sql, &[&parameters.to_json()]).await.map_err(refusal)?;
            if has_rules && changed.try_get(0)? {
                require_login(client, login).await?;
            }
            stored = Some(parameters);
        }
        if let Some(count) = self.sync_standbys {
            // Otherwise commits would still wait for another site.
            let sites =
                "SELECT biha.set_sync_sites(0) WHERE $1 = 0 AND current_setting('biha.sync_sites') <> '0'";
            client.execute(sites, &[&count]).await.map_err(refusal)?;
            client.execute("SELECT biha.set_sync_standbys($1)", &[&count]).await.map_err(refusal)?;
            applied.push("synchronous_mode");
        }
        if let Some(on) = self.service_mode {
            client.execute("SELECT biha.service_mode($1)", &[&on]).await.map_err(refusal)?;
            applied.push("pause");
        }
        client.batch_execute("COMMIT").await?;
        Ok(stored)
    }
}

/// Puts the proposed client rules in force on this node, and ends the transaction if they refuse the caller's login.
async fn require_login(client: &Client, (facts, caller): (&Facts, &Credentials)) -> Result<(), Reply> {
    client.batch_execute("SELECT biha.try_client_rules()").await?;
    match session::open(facts, caller).await {
        Ok(session) => {
            session.close().await;
            Ok(())
        }
        Err(refusal) => {
            // The previous rules must be back before the caller can send the next request.
            client.batch_execute("ROLLBACK").await?;
            Err(Reply::invalid(
                Diagnostic::new("the rules were not stored, because this login would be locked out")
                    .detail(refusal.body.to_string()),
            ))
        }
    }
}

/// Returns the current parameters, which no other transaction can replace until this one ends.
async fn lock_parameters(client: &Client) -> Result<Parameters, Reply> {
    if client.query_one("SELECT current_setting('is_superuser')", &[]).await?.try_get::<_, &str>(0)? != "on" {
        return Err(Reply::text(
            StatusCode::FORBIDDEN,
            "permission denied: only a superuser may change parameters",
        ));
    }
    client.batch_execute("LOCK TABLE biha.parameter_versions IN EXCLUSIVE MODE").await?;
    let sql = "SELECT parameters::text FROM biha.parameter_versions ORDER BY version DESC LIMIT 1";
    let Some(row) = client.query_opt(sql, &[]).await? else { return Ok(Parameters::default()) };
    Parameters::from_json(row.try_get::<_, &str>(0)?.as_bytes()).map_err(|error| {
        Reply::unavailable(format!("the last row of biha.parameter_versions is invalid: {error}"))
    })
}

impl ParametersPatch {
    fn parse(fields: &Fields) -> Result<ParametersPatch, Reply> {
        let mut patch = ParametersPatch::default();
        for (key, value) in fields {
            match key.as_str() {
                "parameters" if value.is_null() => patch.resets = true,
                "parameters" => {
                    for (name, value) in object(key, value)? {
                        let text = scalar(value);
                        if text.is_none() && !value.is_null() {
                            return Err(Reply::invalid(format!(
                                "parameter \"{name}\" must have a single value"
                            )));
                        }
                        if patch.values.insert(name.to_ascii_lowercase(), text).is_some() {
                            return Err(Reply::invalid(format!("parameter \"{name}\" is given twice")));
                        }
                    }
                }
                "pg_hba" => patch.pg_hba = Some(lines(key, value)?),
                "pg_ident" => patch.pg_ident = Some(lines(key, value)?),
                _ => return Err(unsupported(&format!("postgresql.{key}"))),
            }
        }
        Ok(patch)
    }

    fn merge_into(self, mut parameters: Parameters) -> Parameters {
        if self.resets {
            parameters.all.clear();
        }
        for (name, value) in self.values {
            match value {
                Some(value) => parameters.all.insert(name, value),
                None => parameters.all.remove(&name),
            };
        }
        parameters.pg_hba = self.pg_hba.unwrap_or(parameters.pg_hba);
        parameters.pg_ident = self.pg_ident.unwrap_or(parameters.pg_ident);
        parameters
    }
}

fn object<'a>(key: &str, value: &'a Value) -> Result<&'a Fields, Reply> {
    value.as_object().ok_or_else(|| Reply::invalid(format!("\"{key}\" must be an object")))
}

/// Null stands for no lines. Patroni accepts comments and blank lines, which are not stored.
fn lines(key: &str, value: &Value) -> Result<Vec<String>, Reply> {
    let lines: Result<Option<Vec<String>>, _> = serde_json::from_value(value.clone());
    lines
        .map(|lines| {
            lines.into_iter().flatten().filter(|line| line.trim().starts_with(|c| c != '#')).collect()
        })
        .map_err(|_| Reply::invalid(format!("\"{key}\" must be an array of strings")))
}

/// A string, number or boolean, as it is written in postgresql.conf.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(on) => Some(if *on { "on" } else { "off" }.to_owned()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

fn unsupported(key: &str) -> Reply {
    Reply::invalid(failure!("key \"{key}\" is not supported").hint("The keys are postgresql.parameters, postgresql.pg_hba, postgresql.pg_ident, \
         pause, synchronous_mode and synchronous_node_count. See docs/install/patroni-migration.md for the others."))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn both_synchronous_keys_become_one_number() {
        for (body, current, expected) in [
            (json!({ "synchronous_mode": true }), 0, Some(1)),
            (json!({ "synchronous_mode": "quorum" }), 2, Some(2)),
            (json!({ "synchronous_mode": "on", "synchronous_node_count": "2" }), 0, Some(2)),
            (json!({ "synchronous_mode": null, "synchronous_node_count": 2 }), 1, Some(0)),
            (json!({ "synchronous_node_count": null }), 2, Some(1)),
            (json!({ "synchronous_node_count": 2 }), 0, None),
            (json!({ "synchronous_node_count": 0 }), 1, None),
            (json!({ "synchronous_mode": "sometimes" }), 1, None),
        ] {
            let patch = Patch::parse(body.as_object().unwrap(), current);
            assert_eq!(patch.ok().map(|patch| patch.sync_standbys.unwrap()), expected, "{body}");
        }
    }

    #[test]
    fn null_resets_the_parameters_and_comments_are_skipped() {
        let body = json!({ "parameters": null, "pg_hba": [" # the shop", "", "host all all all reject"] });
        let before =
            Parameters { all: [("work_mem".to_owned(), "8MB".to_owned())].into(), ..Parameters::default() };
        let after = ParametersPatch::parse(body.as_object().unwrap()).ok().unwrap().merge_into(before);
        assert_eq!((after.all.len(), after.pg_hba), (0, vec!["host all all all reject".to_owned()]));
    }
}

//! What Patroni's keys mean in biha. These functions change nothing.

use std::collections::BTreeMap;

use biha_core::parameters::{CONNECTION_TYPES, exclusion};
use serde_json::Value;

use super::config::{Config, entries, integer, is_on, text};
use crate::conf::{BihaConf, Parameters, Role, rule_lines};

/// The election delay in ms for `failover_priority: 1`, Patroni's default. Higher priorities get a fraction of it.
pub const DEFAULT_DELAY: i32 = 1000;

/// The keys that the conversion carries over or checks. A key covers those below it.
const USED: &str = "name scope pause slots ignore_slots synchronous_mode synchronous_mode_strict synchronous_node_count restapi.listen \
    restapi.certfile restapi.keyfile postgresql.connect_address postgresql.data_dir postgresql.authentication postgresql.parameters \
    postgresql.pg_hba postgresql.pg_ident postgresql.use_slots postgresql.recovery_conf tags.nofailover tags.failover_priority";

/// The settings of a standby that a member needs in any role. Patroni writes them only on a standby.
const RECOVERY_SETTINGS: [&str; 3] =
    ["restore_command", "archive_cleanup_command", "recovery_min_apply_delay"];

/// The keys that the conversion need not read, by reason.
const IRRELEVANT: [&str; 6] = [
    // These concern the store of Patroni's state, and what is published there.
    "namespace etcd etcd3 consul zookeeper exhibitor raft failsafe_mode max_timelines_history restapi.connect_address",
    // These concern Patroni's own programs and their connections.
    "log ctl thread_pool_size thread_stack_size postgresql.pgpass postgresql.use_unix_socket postgresql.use_unix_socket_repl",
    // Patroni reads this only when it creates a cluster.
    "bootstrap",
    // Their effect is in the running server and in its files, where the conversion reads it.
    "postgresql.listen postgresql.config_dir postgresql.bin_dir postgresql.custom_conf",
    // biha always keeps a member's slot.
    "member_slots_ttl",
    // biha repairs a diverged node, which is what these keys turn on. `other_differences` reports if they are off.
    "postgresql.use_pg_rewind postgresql.remove_data_directory_on_rewind_failure postgresql.remove_data_directory_on_diverged_timelines",
];

fn is_handled(key: &str) -> bool {
    IRRELEVANT.into_iter().chain([USED]).flat_map(str::split_whitespace).any(|handled| handled == key)
}

/// What to use in place of a key that is not carried over.
fn advice(key: &str) -> Option<&'static str> {
    Some(match key {
        "ttl" | "loop_wait" | "retry_timeout" => {
            "the election timeout is 2 s; see the cluster setting biha.heartbeat_max_lost"
        }
        "maximum_lag_on_failover" => {
            "the most advanced node is elected; the cluster setting biha.max_loss bounds the loss by making commits wait"
        }
        "postgresql.callbacks" | "postgresql.before_stop" => {
            "THE SCRIPTS NO LONGER RUN; see biha.event_command"
        }
        "postgresql.pre_promote" => "THE SCRIPT NO LONGER RUNS; see biha.fence_command",
        "primary_start_timeout" | "master_start_timeout" => "biha does not wait for a crashed leader",
        "postgresql.create_replica_methods" | "postgresql.create_replica_method" => {
            "see \"bihactl add --from-backup\""
        }
        "postgresql.basebackup" => "see the option --backup-options, and biha.reclone_max_rate",
        "kubernetes" => {
            "THE ROLE LABELS AND ENDPOINTS NO LONGER FOLLOW THE LEADER; route clients by biha's health checks"
        }
        "watchdog" => "biha fences a leader without a device",
        "restapi.authentication" | "restapi.allowlist" => {
            "administrative requests are refused unless you turn biha.http_admin on"
        }
        "restapi.verify_client" => "status and metrics are served without a client certificate",
        "tags.nosync" | "tags.sync_priority" => {
            "any follower with a vote may confirm commits; see the cluster setting biha.can_vote"
        }
        "tags.replicatefrom" | "tags.nostream" => "biha chooses each node's WAL source; see --site",
        "tags.clonefrom" => "biha clones a follower whenever it can",
        _ => return None,
    })
}

/// Synchronous replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Synchronous {
    pub standbys: i32,
    /// How many standbys a commit still waits for while the others are down.
    pub minimum: i32,
}

impl Config {
    /// A line for each key that is set and not carried over. Values are omitted, because they may be secret.
    pub fn without_equivalent(&self) -> Vec<String> {
        let mut keys = BTreeMap::new();
        for (key, value) in entries(&self.dynamic).chain(entries(&self.local)) {
            match key.as_str() {
                "postgresql" | "restapi" | "tags" => {
                    keys.extend(entries(value).map(|(inner, value)| (format!("{key}.{inner}"), value)))
                }
                _ => drop(keys.insert(key.clone(), value)),
            }
        }
        for (name, _) in self.labels() {
            keys.remove(&format!("tags.{name}"));
        }
        keys.retain(|key, value| !value.is_null() && **value != false && !is_handled(key));
        keys.into_keys()
            .map(|key| advice(&key).map_or_else(|| key.clone(), |advice| format!("{key}: {advice}")))
            .chain(self.other_differences())
            .collect()
    }

    /// What is lost within a section that is otherwise handled, or because a key is off.
    fn other_differences(&self) -> Vec<String> {
        let recovery = entries(self.postgresql("recovery_conf")).map(|(name, _)| name.as_str());
        let mut lines: Vec<String> = recovery
            .filter(|name| !RECOVERY_SETTINGS.contains(name))
            .map(|name| format!("postgresql.recovery_conf.{name}"))
            .collect();
        if is_on(&self.local["consul"]["register_service"]) {
            lines.push(
                "consul.register_service: THE SERVICE'S TAGS NO LONGER FOLLOW THE LEADER; register a service for each role, with biha's health checks"
                    .to_owned(),
            );
        }
        let repairs = ["use_pg_rewind", "remove_data_directory_on_diverged_timelines"];
        if !repairs.iter().any(|key| is_on(self.postgresql(key))) {
            lines.push(
                "postgresql.use_pg_rewind is off: biha rewinds or re-clones a diverged node; see biha.autorewind and biha.autoreclone"
                    .to_owned(),
            );
        }
        lines
    }

    /// The values of [`RECOVERY_SETTINGS`]. Patroni also accepts them among the parameters.
    pub fn recovery_settings(&self) -> Vec<(&'static str, String)> {
        let value = |name: &str| {
            let parameter = || {
                [&self.local, &self.dynamic]
                    .into_iter()
                    .find_map(|section| parameters_in(section).remove(name))
            };
            text(&self.postgresql("recovery_conf")[name]).or_else(parameter)
        };
        RECOVERY_SETTINGS.into_iter().filter_map(|name| Some((name, value(name)?))).collect()
    }

    /// Patroni ignores a section `standby_cluster` that names no source of WAL.
    pub fn is_standby_cluster(&self) -> bool {
        let section = &self.dynamic["standby_cluster"];
        ["host", "port", "restore_command"]
            .iter()
            .any(|key| text(&section[key]).is_some_and(|value| !value.is_empty()))
    }

    /// The port at which the other members reach this server, if `connect_address` has a port.
    pub fn published_port(&self) -> Option<u16> {
        let address = text(&self.local["postgresql"]["connect_address"])?;
        address.rsplit_once(':')?.1.trim().parse().ok()
    }

    /// The tags for `biha.tags`.
    pub fn labels(&self) -> Vec<(&str, String)> {
        let is_label = |name: &str| {
            !["nofailover", "failover_priority"].contains(&name) && advice(&format!("tags.{name}")).is_none()
        };
        let tags =
            entries(&self.local["tags"]).filter_map(|(name, value)| Some((name.as_str(), text(value)?)));
        tags.filter(|(name, value)| is_label(name) && !name.contains([',', '=']) && !value.contains(','))
            .collect()
    }

    /// The tags whose meaning is unclear. Ignoring one could let a node lead that must not.
    pub fn tag_mistakes(&self) -> Vec<String> {
        let tags = &self.local["tags"];
        if !tags.is_null() && !tags.is_object() {
            return vec!["Patroni's tags are not a mapping".to_owned()];
        }
        let is_boolean = |value: &Value| {
            let words = ["on", "true", "yes", "1", "off", "false", "no", "0"];
            text(value).is_some_and(|text| words.contains(&text.to_ascii_lowercase().as_str()))
        };
        let has_control = |text: &str| text.contains(char::is_control);
        let mistakes = entries(tags).filter(|(_, value)| !value.is_null()).filter_map(|(name, value)| {
            let mistake = match name.as_str() {
                "nofailover" | "noloadbalance" if !is_boolean(value) => "is neither true nor false",
                "failover_priority" if integer(value).is_none() => "is not an integer",
                _ if has_control(name) || text(value).is_some_and(|text| has_control(&text)) => {
                    "contains a control character"
                }
                _ => return None,
            };
            Some(format!("Patroni's tag {name:?} {mistake}"))
        });
        mistakes.collect()
    }

    pub fn can_lead(&self) -> bool {
        match self.tag("nofailover") {
            Value::Null => integer(self.tag("failover_priority")).is_none_or(|priority| priority > 0),
            value => !is_on(value),
        }
    }

    /// The node's priority in biha, if Patroni prefers it to nodes without a tag.
    pub fn election_delay(&self) -> Option<i32> {
        integer(self.tag("failover_priority"))
            .filter(|priority| *priority > 1)
            .map(|priority| DEFAULT_DELAY / priority)
    }

    pub fn synchronous(&self) -> Option<Synchronous> {
        let mode = &self.dynamic["synchronous_mode"];
        if is_on(mode) || text(mode).is_some_and(|mode| mode.eq_ignore_ascii_case("quorum")) {
            let standbys = integer(&self.dynamic["synchronous_node_count"]).unwrap_or(1).max(1);
            return Some(Synchronous {
                standbys,
                minimum: i32::from(is_on(&self.dynamic["synchronous_mode_strict"])),
            });
        }
        // Without synchronous mode, Patroni leaves the parameter to the administrator.
        let names = [&self.local, &self.dynamic]
            .into_iter()
            .find_map(|section| parameters_in(section).remove("synchronous_standby_names"))?;
        let standbys = crate::checks::number_of_standbys(&names);
        (standbys > 0).then_some(Synchronous { standbys, minimum: standbys })
    }

    /// The dynamic parameters as cluster parameters. `written` are the values that Patroni has validated and put into postgresql.conf,
    /// and `own` those of them that come from the node's file.
    pub fn cluster_parameters(
        &self,
        written: &BihaConf,
        own: &BTreeMap<String, String>,
        node: &BihaConf,
    ) -> Parameters {
        let mut parameters = Parameters::default();
        for (name, dynamic) in parameters_in(&self.dynamic) {
            let value =
                written.get(&name).map(|value| if own.contains_key(&name) { &dynamic } else { value });
            if let Some(value) =
                value.filter(|value| exclusion(&name).is_none() && !value.contains(['\n', '\r']))
            {
                parameters.set(Role::All, &name, &node.reconcile(&name, value));
            }
        }
        if let Some(scope) = text(&self.local["scope"]) {
            parameters.set(Role::All, "biha.cluster_name", &scope);
        }
        parameters
    }

    /// Does this content of `pg_hba` or `pg_ident` come from the dynamic configuration?
    pub fn has_dynamic_rules(&self, file: &str, content: &str) -> bool {
        let lines: Vec<String> =
            self.dynamic["postgresql"][file].as_array().into_iter().flatten().filter_map(text).collect();
        split_rules(file, &lines.join("\n")) == split_rules(file, content)
    }
}

/// The scalar values under `postgresql.parameters`, by name in lower case.
pub fn parameters_in(section: &Value) -> BTreeMap<String, String> {
    entries(&section["postgresql"]["parameters"])
        .filter_map(|(name, value)| Some((name.to_ascii_lowercase(), text(value)?)))
        .collect()
}

/// Splits a file into cluster rules and `local` rules, which match disjoint connections. `None` if it has any other line.
pub fn split_rules(file: &str, content: &str) -> Option<(Vec<String>, Vec<String>)> {
    let first = |rule: &String| rule.split_whitespace().next().unwrap_or_default().to_owned();
    let (local, shared): (Vec<_>, Vec<_>) =
        rule_lines(content).into_iter().partition(|rule| file == "pg_hba" && first(rule) == "local");
    let fits = |rule: &String| match file {
        "pg_hba" => {
            CONNECTION_TYPES.contains(&first(rule).as_str()) && !rule.contains(biha_io::passfile::MEMBER_ROLE)
        }
        _ => !first(rule).starts_with("include"),
    };
    (shared.iter().all(fits) && !content.lines().any(|line| line.ends_with('\\'))).then_some((shared, local))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_form_of_synchronous_replication_is_recognized() {
        let names = |names: &str| json!({"postgresql": {"parameters": {"Synchronous_Standby_Names": names}}});
        for (dynamic, expected) in [
            (json!({"synchronous_mode": "off", "synchronous_mode_strict": true}), None),
            (json!({"synchronous_mode": true}), Some((1, 0))),
            (
                json!({"synchronous_mode": "quorum", "synchronous_node_count": "2", "synchronous_mode_strict": "on"}),
                Some((2, 1)),
            ),
            (names("ANY 2 (a, b, c)"), Some((2, 2))),
            (names("*"), Some((1, 1))),
            (names(""), None),
        ] {
            let found = Config { dynamic, ..Config::default() }.synchronous();
            assert_eq!(found.map(|mode| (mode.standbys, mode.minimum)), expected);
        }
    }

    #[test]
    fn no_key_is_dropped_silently() {
        let local = json!({"name": "a", "future": 1, "tags": {"zone": "x", "list": "a,b", "nosync": true, "clonefrom": false}});
        let config = Config {
            local,
            dynamic: json!({"postgresql": {"callbacks": {"on_stop": "secret"}, "use_pg_rewind": true}}),
            ..Config::default()
        };
        let lines = config.without_equivalent();
        let keys: Vec<_> = lines.iter().filter_map(|line| line.split(':').next()).collect();
        assert_eq!(keys, ["future", "postgresql.callbacks", "tags.list", "tags.nosync"]);
        assert_eq!(config.labels(), [("zone", "x".to_owned())]);
    }

    #[test]
    fn routing_and_repairs_that_change_are_reported() {
        let keys = |local: Value| {
            let lines = Config { local, ..Config::default() }.without_equivalent();
            Vec::from_iter(lines.iter().filter_map(|line| line.split([':', ' ']).next()).map(str::to_owned))
        };
        let recovery = json!({"restore_command": "a", "recovery_end_command": "b"});
        let changing = json!({"consul": {"register_service": true}, "kubernetes": {"labels": {}},
            "postgresql": {"use_pg_rewind": false, "recovery_conf": recovery}});
        assert_eq!(
            keys(changing),
            [
                "kubernetes",
                "postgresql.recovery_conf.recovery_end_command",
                "consul.register_service",
                "postgresql.use_pg_rewind"
            ]
        );
        assert!(keys(json!({"consul": {"host": "a"}, "postgresql": {"use_pg_rewind": true}})).is_empty());
    }

    #[test]
    fn a_recovery_setting_may_be_a_parameter() {
        let parameters = json!({"restore_command": "parameter", "archive_cleanup_command": "cleanup"});
        let config = Config {
            local: json!({"postgresql": {"recovery_conf": {"restore_command": "own"}}}),
            dynamic: json!({"postgresql": {"parameters": parameters}}),
            ..Config::default()
        };
        let expected =
            [("restore_command", "own".to_owned()), ("archive_cleanup_command", "cleanup".to_owned())];
        assert_eq!(config.recovery_settings(), expected);
    }

    #[test]
    fn a_standby_cluster_has_a_source() {
        for (section, expected) in [
            (json!({"create_replica_methods": ["basebackup"], "host": ""}), false),
            (json!({"port": 5432}), true),
            (json!({"restore_command": "cp"}), true),
        ] {
            let config = Config { dynamic: json!({"standby_cluster": section}), ..Config::default() };
            assert_eq!(config.is_standby_cluster(), expected, "{section}");
        }
    }

    #[test]
    fn the_published_port_follows_the_last_colon() {
        for (address, port) in
            [("db1:15432", Some(15432)), ("[::1]:5432", Some(5432)), ("[::1]", None), ("db1", None)]
        {
            let config =
                Config { local: json!({"postgresql": {"connect_address": address}}), ..Config::default() };
            assert_eq!(config.published_port(), port, "{address}");
        }
    }

    #[test]
    fn unclear_tags_are_mistakes() {
        let mistakes =
            |tags| Config { local: json!({"tags": tags}), ..Config::default() }.tag_mistakes().len();
        for tags in [
            json!(["nofailover"]),
            json!({"nofailover": "never"}),
            json!({"noloadbalance": []}),
            json!({"failover_priority": "low"}),
            json!({"zone": "a\0b"}),
        ] {
            assert_eq!(mistakes(tags.clone()), 1, "{tags}");
        }
        assert_eq!(
            mistakes(json!({"nofailover": "No", "noloadbalance": true, "failover_priority": "2", "zone": 1})),
            0
        );
        assert_eq!(mistakes(Value::Null), 0);
    }

    #[test]
    fn rules_are_moved_only_if_their_order_is_kept() {
        assert_eq!(
            split_rules("pg_hba", "# a\nlocal a\nhost b\n"),
            Some((vec!["host b".into()], vec!["local a".into()]))
        );
        assert_eq!(split_rules("pg_hba", "include a\nhost b\n"), None);
        assert_eq!(split_rules("pg_hba", "local \\\nhost all peer\n"), None);
    }
}

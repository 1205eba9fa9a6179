//! What only the conversion of Patroni's primary does: it creates the cluster's parameters and rules.

use std::path::Path;
use std::rc::Rc;

use anyhow::Result;
use biha_core::parameters::MAX_SIZE;

use super::config::text;
use super::health_checks;
use super::translation::{parameters_in, split_rules};
use super::{Patroni, rules_in};
use crate::checks::Findings;
use crate::conf::{BihaConf, Parameters, RULE_FILES, STANDBY_LIMITS};
use crate::hint::{CommandLine, Placeholder, bihactl};
use crate::ops::setup::options::NodeOptions;
use crate::plan::Step;
use crate::steps::Addition;
use crate::ui;

/// The command that converts a standby whose paths are those of the primary, and which has a copy of the magic file.
fn standby_command(patroni: &Path, pgdata: &Path, magic_file: Option<&Path>) -> CommandLine {
    let add = bihactl("add --convert-standby --from-patroni").arg(patroni).on(pgdata);
    let add = add.option("-I", Placeholder::Id).option("--host", Placeholder::Host);
    match magic_file {
        Some(file) => add.option("--magic-file", file),
        None => add.option("--magic-string", Placeholder::MagicString),
    }
}

impl Patroni {
    pub fn is_synchronous(&self) -> bool {
        self.config.synchronous().is_some()
    }

    /// Announces the conversion of a primary, and returns its further steps.
    pub fn plan_primary(
        self: &Rc<Self>,
        node: &NodeOptions,
        magic_file: Option<&Path>,
        conf: &mut BihaConf,
    ) -> Result<Vec<Addition>> {
        let shared = self.shared_configuration(conf)?;
        let mut findings = self.check_primary(conf, &shared);
        let verification = self.compare_checks(&mut findings, node, conf, health_checks::Role::Primary)?;
        findings.report()?;
        let mut carried = vec![format!(
            "cluster parameters: {}",
            Vec::from_iter(shared.of_leader().into_keys()).join(", ")
        )];
        carried.extend(RULE_FILES.map(|file| match shared.rules(file).len() {
            0 => format!("{file}.conf stays a file of each node"),
            count => format!("{file}.conf: {count} lines become cluster rules"),
        }));
        carried.extend(self.slots.iter().filter(|slot| slot.is_permanent).map(|slot| {
            format!(
                "permanent slot {}, which survives a failover again once its consumer has caught up",
                slot.name
            )
        }));
        carried.extend(
            self.is_synchronous()
                .then(|| "synchronous replication, from the conversion of the first standby on".to_owned()),
        );
        let stored = shared.clone();
        let mut steps =
            vec![Addition::new(Some(Step::RememberServer), "storing the cluster parameters", move |work| {
                work.store_parameters(&stored)
            })];
        steps.extend(self.takeover(conf, shared));
        let command =
            standby_command(&self.path, &node.pgdata, magic_file).optional("--bindir", node.bindir.as_ref());
        let command = self.accepted.iter().fold(command, |command, name| command.option("--accept", name));
        steps.push(Addition::new(None, "", move |_| {
            ui::warn(
                "DO NOT RESUME PATRONI: it would promote a standby, which causes split brain",
                &format!("Convert each standby on its host, with its own NUMBER and HOST: {command}"),
            );
            Ok(())
        }));
        steps.push(verification);
        self.announce(carried, node, conf);
        Ok(steps)
    }

    fn shared_configuration(&self, conf: &BihaConf) -> Result<Parameters> {
        let mut shared = self.config.cluster_parameters(&self.written, &self.own_parameters(), conf);
        for (file, path) in &self.rule_files {
            let content = rules_in(path)?;
            if let Some((rules, _)) =
                split_rules(file, &content).filter(|_| self.config.has_dynamic_rules(file, &content))
            {
                shared.set_rules(file, rules);
            }
        }
        Ok(shared)
    }

    fn check_primary(&self, conf: &BihaConf, shared: &Parameters) -> Findings {
        let mut findings = Findings::default();
        if shared.json().to_string().len() > MAX_SIZE {
            findings.error(
                format!("Patroni's dynamic parameters and client rules exceed {MAX_SIZE} bytes"),
                "Move long values into each node's file.",
            );
        }
        if !self.config.can_lead() {
            findings.error(
                "the tags of this primary say that it must not lead",
                format!("Switch over first: {}", self.patronictl("switchover")),
            );
        }
        for (name, running) in self
            .server
            .command_line
            .iter()
            .filter(|(name, _)| STANDBY_LIMITS.iter().any(|(_, limit)| limit == name))
        {
            let is_higher = |value: &&str| value.parse::<u32>().ok() > running.parse().ok();
            if let Some(pending) =
                parameters_in(&self.config.dynamic).get(name).map(String::as_str).filter(is_higher)
            {
                findings.error(format!("{name} = {pending} waits for a restart, after which the standbys would pause their replay"),
 format!("Undo the change, or restart the standbys and then the primary: {}", self.patronictl("restart").args(text(&self.config.local["scope"])).arg(Placeholder::Name)));
            } else if let Some(next) = conf.get(name).or(self.written.get(name)).filter(is_higher) {
                findings.warn(format!("{name} rises to {next}, so a standby with a lower value pauses its replay until it is converted"), "");
            }
        }
        for slot in &self.slots {
            if !slot.is_permanent && !slot.is_active {
                findings.warn(
                    format!("slot \"{}\" is not in use, and retains WAL", slot.name),
                    "If its member will not be converted, drop it with pg_drop_replication_slot().",
                );
            }
        }
        findings
    }
}

//! Whether a node runs with the cluster parameters.

use super::{Code, Judged, Problem, Subject};
use crate::hint::{Placeholder, bihactl};
use crate::sql::{Answer, Configuration};

pub(super) fn check(subject: &Subject<'_>) -> Answer<Judged> {
    let own = &subject.facts.configuration;
    let leaders = subject.cluster.leader().map_or(own, |(_, facts)| &facts.configuration);
    let seen = match own.parameters.as_ref()?.version {
        0 => "not used".to_owned(),
        version => format!("version {version}"),
    };
    Ok(Judged { seen, problems: compare(own, leaders)? })
}

pub(super) fn compare(own: &Configuration, leaders: &Configuration) -> Answer<Vec<Problem>> {
    let (status, wanted) = (own.parameters.as_ref()?, leaders.parameters.as_ref()?.version);
    let mut problems = Vec::new();
    if let Some((version, reason)) = &status.refused {
        problems.push(super::warning(
            Code::ParametersRefused,
            format!("version {version} of the cluster parameters is not applied: {reason}"),
            format!(
                "This node keeps its previous parameters. Override the parameter here with ALTER SYSTEM and \
                 SELECT pg_reload_conf(), or change it: {}",
                bihactl("settings set").arg(Placeholder::Assignment)
            ),
        ));
    } else if status.version < wanted {
        problems.push(super::warning(
            Code::SettingPending,
            format!(
                "it has version {} of the cluster parameters, and the leader has version {wanted}",
                status.version
            ),
            "A node applies a change when it has replayed it. That needs a free background worker.",
        ));
    }
    problems.extend(own.overrides().into_iter().map(|(name, place)| {
        super::warning(
            Code::SettingOverridden,
            format!("cluster parameter {name} is overridden by {place}"),
            "The cluster's value has no effect here. Unless that is intended, remove this node's own value.",
        )
    }));
    Ok(problems)
}

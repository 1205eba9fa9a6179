//! The controller's status in the form that the rules take.

use biha_core::{Mode, NodeState};
use biha_health::cluster::{Awaited, AwaitedWal, Cluster, Member, OwnError, Rotation};
use biha_io::secrets::Stage;

use super::durability;
use crate::board::{self, MemberStatus, Status};

pub fn of(status: &Status) -> Cluster {
    let settings = &status.config.settings;
    Cluster {
        own: status.node,
        leader: status.leader,
        members: status.members.iter().filter_map(|seen| member(status, seen)).collect(),
        evicted: status.config.given_up.keys().copied().collect(),
        nquorum: status.config.nquorum(),
        service_mode: settings.service_mode,
        standbys: Awaited { now: settings.sync_standbys, configured: settings.full_sync_standbys() },
        least_standbys: u32::try_from(settings.sync_standbys_min).ok(),
        missing_standbys: status.missing_standbys(),
        sites: Awaited { now: settings.sync_sites_now, configured: settings.sync_sites },
        max_loss: settings.max_loss.map(|bound| (bound.to_string(), status.max_loss_is_in_force())),
        durability: Some(durability::verdict(status)),
        error: status.error.as_ref().map(|error| OwnError {
            kind: error.kind.name().to_owned(),
            message: error.text.clone(),
            remedy: error.kind.remedy().to_owned(),
        }),
        awaited_wal: status.awaited_wal.map(|wal| AwaitedWal {
            node: wal.node,
            detail: wal.awaited(),
            needs_operator: wal.needs_operator(),
        }),
        rotation: rotation(),
        doubt_remedy: None,
        indispensable: if status.leader == Some(status.node) { status.indispensable() } else { Vec::new() },
    }
}

/// The rotation of secrets that is in progress.
pub fn rotation() -> Option<Rotation> {
    let last = board::secrets::overview()?.rotation.filter(|last| last.stage != Stage::Finished)?;
    let waiting_for = last.waiting_for.into_iter().map(|id| id.0.cast_signed()).collect();
    Some(Rotation { secret: last.secret.name().to_owned(), stage: last.stage.name().to_owned(), waiting_for })
}

fn member(status: &Status, seen: &MemberStatus) -> Option<Member> {
    let (id, configured) = (seen.id, status.config.members.get(&seen.id)?);
    Some(Member {
        id,
        state: seen.state.name().to_owned(),
        site: configured.site.clone(),
        // A node that has announced its stop still counts as online until the timeout.
        is_online: seen.online && seen.state != NodeState::Unknown,
        is_joining: configured.joining,
        can_vote: configured.can_vote,
        can_lead: configured.can_be_leader,
        has_data: configured.mode == Mode::Regular,
        receives_wal: configured.mode != Mode::Referee,
        is_relayed: status.wal_sources.contains_key(&id),
        standing: status.standing(id),
        // The status has no space for these texts, so the controller adds them.
        difference: None,
        probe_failure: status.probe_failures.get(&id).copied().zip(status.describe_probe_failure(id)),
    })
}

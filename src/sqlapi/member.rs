//! Functions that add, remove and change members.

use biha_core::{
    Command, Diagnostic, MAX_HOST_LENGTH, Member, MemberSetting, Mode, NodeId, bare_host, failure,
    is_valid_host, same_address,
};
use biha_io::Magic;
use pgrx::prelude::*;

use super::command::submit;
use super::{error_with_hint, invalid, node_id, non_negative, published_status, require};
use crate::files::{paths, state_files};
use crate::pg::text::Text;
use crate::pg::wal::status;

fn valid_port(name: &str, value: Option<i32>) -> u16 {
    match u16::try_from(non_negative(name, value)) {
        Ok(port) if port > 0 => port,
        _ => invalid(format!("{name} must be between 1 and 65535"), ""),
    }
}

fn valid_host(value: &str) -> String {
    if !is_valid_host(value) {
        invalid(
            format!("host must be a name or an address of 1 to {MAX_HOST_LENGTH} characters"),
            "Write a name with other than ASCII characters in its ASCII form, which begins with xn--.",
        );
    }
    bare_host(value).to_owned()
}

#[pg_extern(volatile, parallel_unsafe)]
fn add_node(
    id: Option<i32>,
    host: Option<Text>,
    port: Option<i32>,
    biha_port: Option<i32>,
    mode: default!(Option<Text>, "'regular'"),
) -> bool {
    let (host, mode) = (host.as_deref(), mode.as_deref());
    let mode = match require("mode", mode) {
        "regular" => Mode::Regular,
        "referee" => Mode::Referee,
        "referee_with_wal" => Mode::RefereeWithWal,
        unknown => invalid(
            format!("unknown mode \"{unknown}\""),
            "The modes are regular, referee and referee_with_wal.",
        ),
    };
    let member = Member {
        joining: true,
        ..Member::new(
            valid_host(require("host", host)),
            valid_port("port", port),
            valid_port("biha_port", biha_port),
            mode,
        )
    };
    let id = node_id(id);
    refuse_taken_address(id, &member);
    submit(&Command::AddNode(id, member))
}

/// Raises an ERROR if the address is that of another member. That is always a mistake, such as "localhost".
fn refuse_taken_address(id: NodeId, member: &Member) {
    let members = published_status().config.members;
    let taken = members.iter().find(|(other, there)| **other != id && same_address(there, member));
    if let Some((other, there)) = taken {
        invalid(
            format!("node {other} is at {}, ports {} and {}", there.host, there.port, there.biha_port),
            "Each node needs an address of its own, at which all the others reach it.",
        );
    }
}

#[pg_extern(volatile, parallel_unsafe)]
fn remove_node(id: Option<i32>) -> bool {
    submit(&Command::RemoveNode(node_id(id)))
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_priority(id: Option<i32>, priority: Option<i32>) -> bool {
    submit(&Command::SetMember(node_id(id), MemberSetting::Priority(require("priority", priority))))
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_can_vote(id: Option<i32>, can_vote: Option<bool>) -> bool {
    submit(&Command::SetMember(node_id(id), MemberSetting::CanVote(require("can_vote", can_vote))))
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_can_be_leader(id: Option<i32>, can_be_leader: Option<bool>) -> bool {
    submit(&Command::SetMember(
        node_id(id),
        MemberSetting::CanBeLeader(require("can_be_leader", can_be_leader)),
    ))
}

/// The text that `bihactl add` needs to add a node. It contains the cluster's secrets.
#[pg_extern(volatile, parallel_unsafe)]
fn get_magic_string() -> String {
    match magic_string() {
        Ok(text) => text,
        Err(why) => error_with_hint(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("could not make the magic string: {why}"),
            "",
        ),
    }
}

fn magic_string() -> Result<String, Diagnostic> {
    let status = published_status();
    let node = status.leader.unwrap_or(status.node);
    let member = status.config.members.get(&node).ok_or("the leader is not a member")?;
    let authority = biha_io::secrets::signing_authority(paths::DIR.as_ref()).map_err(Diagnostic::of)?;
    let hard = state_files::load_state(status::system_identifier()).map_err(Diagnostic::of)?;
    let password = crate::files::secrets::password_at(&member.host, member.port)
        .or_else(crate::files::secrets::edited_password)
        .ok_or_else(|| failure!("{} has no password", paths::PASSFILE))?;
    let magic = Magic {
        cluster: hard.cluster,
        host: member.host.clone(),
        port: member.port,
        ca_certificate: authority.certificate,
        ca_key: authority.key,
        password,
        requires_encryption: status.config.settings.encryption.is_required(),
    };
    magic.encode().map_err(Diagnostic::of)
}

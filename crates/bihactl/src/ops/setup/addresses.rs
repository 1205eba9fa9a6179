//! A conversion or a copy opens no address besides that of `--host`, because `listen_addresses` may be a server's only protection.

use std::net::IpAddr;

use anyhow::Result;
use biha_io::own_address;

use super::options::NodeOptions;
use crate::checks::is_loopback;
use crate::conf::BihaConf;
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::ui;

pub const SETTING: &str = "listen_addresses";

/// Gives a server that is converted its former addresses and the node's own, unless the options name others. `command_line` has the
/// settings with which the server was last started.
pub fn keep(
    conf: &mut BihaConf,
    node: &NodeOptions,
    server: &LocalServer,
    command_line: &[(String, String)],
) -> Result<()> {
    if are_given(node) {
        return Ok(());
    }
    let former = match command_line.iter().rfind(|(name, _)| name == SETTING) {
        Some((_, value)) => value.clone(),
        None => server.setting(SETTING)?,
    };
    let addresses = with_host(&former, node);
    conf.set(SETTING, &addresses);
    if is_unreachable(&addresses, node) {
        ui::warn(
            &format!("{SETTING} will be '{addresses}', at which other machines cannot reach this node"),
            &format!(
                "\"{}\" is no network address of this machine here; see /etc/hosts. Name such an address with --listen-addresses.",
                node.host
            ),
        );
    } else {
        announce(&addresses);
    }
    Ok(())
}

/// A copy has the client rules of its original, so it listens on all addresses only if that server does. Any other addresses of the
/// `original` are those of another machine.
pub fn inherit(conf: &mut BihaConf, node: &NodeOptions, original: &str) -> Result<()> {
    if let Some(addresses) = of_copy(node, original)? {
        conf.set(SETTING, &addresses);
        announce(&addresses);
    }
    Ok(())
}

/// The addresses that [`inherit`] sets, if it changes them. Refuses a copy that no other machine could reach.
pub fn of_copy(node: &NodeOptions, original: &str) -> Result<Option<String>> {
    if are_given(node) || are_all(original) {
        return Ok(None);
    }
    let addresses = with_host("localhost", node);
    if is_unreachable(&addresses, node) {
        let text = format!(
            "the original does not listen on all addresses, and \"{}\" is no network address of this machine",
            node.host
        );
        return Err(refused(text).hint("Name this node's addresses with --listen-addresses."));
    }
    Ok(Some(addresses))
}

/// Whether a server with this `listen_addresses` listens on all addresses.
pub fn are_all(addresses: &str) -> bool {
    own_address::items(addresses)
        .any(|name| name == "*" || name.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()))
}

/// A container's addresses are its own, and change when it is created again.
fn are_given(node: &NodeOptions) -> bool {
    node.listen_addresses.is_some() || node.by_run
}

fn with_host(others: &str, node: &NodeOptions) -> String {
    own_address::completed(others, &node.host).unwrap_or_else(|| others.to_owned())
}

fn is_unreachable(addresses: &str, node: &NodeOptions) -> bool {
    is_local_only(addresses) && !is_loopback(&node.host)
}

fn announce(addresses: &str) {
    ui::note(&format!("{SETTING} will be '{addresses}'. --listen-addresses names others"));
}

/// Debian gives a machine's own name a loopback address by default.
fn is_local_only(addresses: &str) -> bool {
    own_address::items(addresses)
        .all(|name| name != "*" && own_address::resolve(name).iter().all(IpAddr::is_loopback))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_are_local() {
        for addresses in ["", "localhost", "localhost, 127.0.1.1, \"::1\""] {
            assert!(is_local_only(addresses), "{addresses}");
        }
        for addresses in ["*", "0.0.0.0", "localhost, 192.0.2.1"] {
            assert!(!is_local_only(addresses), "{addresses}");
        }
    }
}

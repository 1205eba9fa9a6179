//! A conversion opens no address besides that of `--host`, because `listen_addresses` may be a server's only protection.

use std::net::IpAddr;

use anyhow::Result;
use biha_io::own_address;

use super::options::NodeOptions;
use crate::checks::is_loopback;
use crate::conf::BihaConf;
use crate::local_server::LocalServer;
use crate::ui;

const SETTING: &str = "listen_addresses";

/// Gives a server that is converted its former addresses and the node's own, unless the options name others. `command_line` has the
/// settings with which the server was last started.
pub fn keep(
    conf: &mut BihaConf,
    node: &NodeOptions,
    server: &LocalServer,
    command_line: &[(String, String)],
) -> Result<()> {
    // A container's addresses are its own, and change when it is created again.
    if node.listen_addresses.is_some() || node.by_run {
        return Ok(());
    }
    let former = match command_line.iter().rfind(|(name, _)| name == SETTING) {
        Some((_, value)) => value.clone(),
        None => server.setting(SETTING)?,
    };
    let addresses = own_address::completed(&former, &node.host).unwrap_or(former);
    conf.set(SETTING, &addresses);
    if is_local_only(&addresses) && !is_loopback(&node.host) {
        ui::warn(
            &format!("{SETTING} will be '{addresses}', at which other machines cannot reach this node"),
            &format!(
                "\"{}\" is no network address of this machine here; see /etc/hosts. Name such an address with --listen-addresses.",
                node.host
            ),
        );
    } else {
        ui::note(&format!("{SETTING} will be '{addresses}'. --listen-addresses names others"));
    }
    Ok(())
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

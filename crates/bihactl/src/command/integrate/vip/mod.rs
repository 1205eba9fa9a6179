//! `bihactl vip`: keeps an address up on this machine while its server leads.
//!
//! The server reports how long its lease still lasts, and before that time no other node can lead. So this command
//! removes the address when the server reports that it does not lead, when the server has stopped, or when the
//! last lease that it told of has ended. If this process hangs or is killed, the kernel removes the address,
//! because the address's lifetime also ends before that lease.

mod announce;
mod connections;
mod holder;
pub mod leads;
mod lease;
mod netlink;
mod probe;
mod server;

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixDatagram};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;

use self::announce::Announcer;
use self::holder::{Holder, Holding};
use self::lease::{LIFETIME, Lease, Millis, now};
use self::netlink::{Assigned, Interface, Netlink};
use self::server::Server;
use crate::address::{IpAndLength, interface};
use crate::outcome::{Advice, refused};
use crate::{hint, interrupt, ui};

/// Interval at which the server is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one request, after which the server is queried again.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a former leader's machine may still have the address, in ms, if the service there hangs.
const REMAINDER: Millis = 1500;
/// The reason why the address is not up here is logged only when it has lasted so long, in ms.
const LASTING: Millis = 3000;

/// Hold a virtual IP address while the local server is the leader.
///
/// Run it on every member, preferably as the service biha-vip@.service, so that clients reach the leader at one
/// address. The address is removed before another node can lead, even if this command hangs or is killed. It needs
/// biha.http_listen on the member, and the capabilities CAP_NET_ADMIN and CAP_NET_RAW.
#[derive(Debug, Args)]
pub struct Vip {
    /// Unused address in the members' network, with prefix length, such as 10.0.0.100/24.
    #[arg(short = 'a', long, value_name = "ADDRESS/LENGTH")]
    pub address: IpAndLength,
    /// Network interface for the address, such as eth0.
    #[arg(short = 'i', long, value_name = "NAME", value_parser = interface)]
    pub interface: String,
    /// How to ask the server.
    #[command(flatten)]
    pub server: OwnHttp,
}

/// The health checks of the server of this machine.
#[derive(Debug, Args)]
pub struct OwnHttp {
    /// HTTP address of the local server (biha.http_listen).
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8008")]
    pub http: SocketAddr,
    /// Use HTTPS (biha.http_ssl). Any certificate is accepted, because the address is local.
    #[arg(long)]
    pub https: bool,
}

/// Runs until a signal comes.
pub fn run(args: &Vip) -> Result<()> {
    let _only_one = lock(args)?;
    let mut holder = prepare(args)?;
    let result = follow(args, &mut holder);
    holder.release().with_context(|| format!("could not remove address {}", args.address.address))?;
    result
}

/// One service for an address. The name is free again as soon as the process has ended, however it did.
fn lock(args: &Vip) -> Result<UnixDatagram> {
    let name = UnixAddress::from_abstract_name(format!("bihactl vip {}", args.address.address))?;
    UnixDatagram::bind_addr(&name).map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => {
            refused(format!("another \"bihactl vip\" manages {} on this machine", args.address.address))
                .hint(format!("{}", hint::program("systemctl").words("list-units biha-vip@*")))
        }
        _ => error.into(),
    })
}

/// Checks all that can be wrong, and changes nothing.
fn prepare(args: &Vip) -> Result<Holder> {
    let mut netlink = Netlink::open().context("could not list the network interfaces")?;
    let interfaces = netlink.interfaces()?;
    let Some(interface) = interfaces.iter().find(|interface| interface.name == args.interface) else {
        let names: Vec<_> =
            interfaces.iter().filter(|one| one.hardware.is_some()).map(|one| &*one.name).collect();
        return Err(refused(format!("there is no network interface \"{}\"", args.interface))
            .hint(format!("This machine has: {}", names.join(", "))));
    };
    let Some(hardware) = interface.hardware else {
        return Err(refused(format!(
            "\"{}\" is not an Ethernet interface: an address cannot move to it",
            args.interface
        )));
    };
    let assigned = netlink.addresses()?;
    let host = args.server.http.ip();
    if !host.is_loopback() && !assigned.iter().any(|one| one.address.address == host) {
        return Err(refused(format!("{host} is not an address of this machine")).hint(
            "--http is the HTTP address of the local \
             server, such as 127.0.0.1:8008.",
        ));
    }
    let left_over = is_left_over(args, interface, &assigned)?;
    let announcer = Announcer::open(interface, hardware, args.address.address).map_err(explain)?;
    if !left_over {
        expect_free(args, interface, hardware)?;
        // This changes nothing, and shows whether it would be allowed.
        netlink.remove(interface.index, args.address).map_err(explain)?;
    }
    let address = beside_own(args.address, interface, &assigned);
    Ok(Holder::new(netlink, announcer, interface.clone(), address, left_over))
}

/// The address as it is put up. Where the machine has an address of its own in that network, the virtual one comes without a network.
/// Otherwise the kernel could hang the machine's own IPv4 address, or for IPv6 its route, on the virtual one, and remove both together.
/// That happens when the own address is renewed while the virtual one is up.
fn beside_own(wanted: IpAndLength, interface: &Interface, assigned: &[Assigned]) -> IpAndLength {
    let is_beside = |own: &&Assigned| {
        own.interface == interface.index
            && own.address.address != wanted.address
            && own.address.contains(wanted.address)
    };
    match assigned.iter().find(is_beside) {
        Some(_) => IpAndLength::single(wanted.address),
        None => wanted,
    }
}

/// Whether the address is still up from a service that was killed. An error if another program has configured it.
fn is_left_over(args: &Vip, interface: &Interface, assigned: &[Assigned]) -> Result<bool> {
    let Some(found) = assigned.iter().find(|one| one.address.address == args.address.address) else {
        return Ok(false);
    };
    if found.lifetime <= LIFETIME && found.interface == interface.index {
        return Ok(true);
    }
    Err(refused(format!("this machine has {} already, and not from \"bihactl vip\"", args.address.address))
        .hint(
            "Choose a free address of \
         the members' network. If another program has assigned it, such as Keepalived, stop that \
         program first.",
        ))
}

/// Fails if another machine has the address although this one's server leads. While another one leads, it rightly has it.
fn expect_free(args: &Vip, interface: &Interface, hardware: [u8; 6]) -> Result<()> {
    let address = args.address.address;
    let mut server = Server::at(args.server.http, args.server.https)?;
    let begin = now();
    while server.ask(REQUEST_TIMEOUT).is_ok_and(|answer| answer.lease.is_some())
        && let Some(owner) = probe::who_has(interface, hardware, address).map_err(explain)?
    {
        if now() > begin + REMAINDER {
            let owner = owner.map(|byte| format!("{byte:02x}")).join(":");
            return Err(refused(format!(
                "another machine has {address} already, with the hardware address {owner}"
            ))
            .hint(
                "Choose a free address of the \
                 members' network.",
            ));
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    Ok(())
}

fn explain(error: io::Error) -> anyhow::Error {
    if error.kind() != ErrorKind::PermissionDenied {
        return error.into();
    }
    refused("this needs the capabilities CAP_NET_ADMIN and CAP_NET_RAW").hint(
        "Run it with sudo, or as the service biha-vip@.service, which \
         has just these two.",
    )
}

/// Keeps the address where it belongs, until a signal comes.
fn follow(args: &Vip, holder: &mut Holder) -> Result<()> {
    let (address, mut server) = (args.address.address, Server::at(args.server.http, args.server.https)?);
    let mut lease: Option<Lease> = None;
    let mut log = Log::default();
    while !interrupt::requested() {
        let rest =
            lease.map_or(REQUEST_TIMEOUT, |lease| Duration::from_millis(lease.end.saturating_sub(now())));
        let reason = match server.ask(rest.min(REQUEST_TIMEOUT)) {
            Ok(answer) => {
                lease = answer.lease;
                answer.text
            }
            // Others may lead only when the lease is over: a busy machine is no reason to give the address up.
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                lease = lease.filter(|lease| lease.end > now());
                format!("the server at {} does not answer", args.server.http)
            }
            Err(error) => {
                lease = None;
                no_server(args.server.http, &error)
            }
        };
        match &lease {
            Some(lease) => match holder.take(lease, now())? {
                Holding::Taken => {
                    log.tell(format!("{address} is up on {}: {reason}", args.interface));
                }
                Holding::Unchanged => {}
                Holding::Foreign => log.tell_if_it_lasts(format!(
                    "{address} was assigned to this machine by another program, and is left alone: \
                     stop that program"
                )),
            },
            None if holder.has_it() => {
                holder.give_up()?;
                log.tell(format!("{address} was removed: {reason}"));
            }
            None => log.tell_if_it_lasts(format!("{address} is not up here: {reason}")),
        }
        server.pause(POLL_INTERVAL);
    }
    Ok(())
}

/// Why a server that cannot be asked does not lead.
fn no_server(address: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        crate::http::REQUIRES_TLS => {
            format!("{address}: the server requires HTTPS (biha.http_ssl): add --https")
        }
        ErrorKind::InvalidData => format!("{address}: {error}"),
        ErrorKind::ConnectionRefused => {
            format!(
                "no server answers at {address}. If it runs, it needs biha.http_listen = '*:8008' and a restart"
            )
        }
        _ => format!("no server answers at {address}: {error}"),
    }
}

/// Logs what has changed. A server that starts or changes its role passes through many states, which are of no interest.
#[derive(Debug, Default)]
struct Log {
    told: String,
    waiting: String,
    since: Millis,
}

impl Log {
    fn tell(&mut self, text: String) {
        ui::say(&text);
        self.told = text;
    }

    fn tell_if_it_lasts(&mut self, text: String) {
        if text == self.told {
            return;
        }
        if text != self.waiting {
            self.since = now();
            self.waiting.clone_from(&text);
        }
        if self.told.is_empty() || now() >= self.since + LASTING {
            self.tell(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_has_no_network_beside_an_own_one() {
        let interface = Interface { index: 2, name: "eth0".to_owned(), hardware: None };
        for (wanted, interface_of_own, own, expected) in [
            ("192.0.2.10/24", 2, "192.0.2.1/24", "192.0.2.10/32"),
            ("2001:db8::10/64", 2, "2001:db8::1/64", "2001:db8::10/128"),
            // Without the network this machine would not find the clients there.
            ("192.0.2.10/24", 2, "198.51.100.1/24", "192.0.2.10/24"),
            ("192.0.2.10/24", 3, "192.0.2.1/24", "192.0.2.10/24"),
            // It is left over from a service that was killed.
            ("192.0.2.10/24", 2, "192.0.2.10/24", "192.0.2.10/24"),
        ] {
            let parse = |text: &str| text.parse::<IpAndLength>().expect("an address");
            let own = Assigned { interface: interface_of_own, address: parse(own), lifetime: u32::MAX };
            assert_eq!(beside_own(parse(wanted), &interface, &[own]), parse(expected), "{wanted}");
        }
    }
}

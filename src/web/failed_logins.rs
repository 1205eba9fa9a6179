//! Limits the failed logins of each client address. Roles are not counted, because a stranger could then lock out an administrator.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// So many logins of one address may fail within [`WINDOW`].
const MAX_FAILURES: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
/// Largest number of addresses that are remembered.
const MAX_ADDRESSES: usize = 1024;

#[derive(Debug, Default)]
pub struct FailedLogins(BTreeMap<IpAddr, Failures>);

#[derive(Debug)]
struct Failures {
    count: u32,
    expires: Instant,
}

impl FailedLogins {
    /// Counts an attempt as failed, or returns how long the address must wait.
    pub fn begin(&mut self, address: IpAddr, now: Instant) -> Result<(), Duration> {
        let client = client_of(address);
        self.0.retain(|_, failures| failures.expires > now);
        if self.0.len() >= MAX_ADDRESSES && !self.0.contains_key(&client) {
            // Refusing new addresses instead would lock out everybody.
            let least = self.0.iter().min_by_key(|(_, failures)| (failures.count, failures.expires));
            if let Some((&evicted, _)) = least {
                self.0.remove(&evicted);
            }
        }
        let failures = self.0.entry(client).or_insert(Failures { count: 0, expires: now + WINDOW });
        if failures.count >= MAX_FAILURES {
            return Err(failures.expires - now);
        }
        failures.count += 1;
        Ok(())
    }

    /// Takes back one attempt. Earlier failures remain, or the owner of one role could guess another's password without limit.
    pub fn forgive(&mut self, address: IpAddr) {
        if let Some(failures) = self.0.get_mut(&client_of(address)) {
            failures.count = failures.count.saturating_sub(1);
        }
    }
}

/// An IPv6 host can choose any address in its /64 network.
fn client_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn only_failures_count_and_only_for_their_own_network() {
        let (mut logins, now) = (FailedLogins::default(), Instant::now());
        let host = |network: u16, host: u32| IpAddr::from([0xfd00, 0, 0, network, 0, 0, 0, host as u16]);
        for attempt in 0..MAX_FAILURES {
            assert_eq!(logins.begin(host(1, 99), now), Ok(()));
            logins.forgive(host(1, 99));
            assert_eq!(logins.begin(host(1, attempt), now), Ok(()));
        }
        assert_eq!(logins.begin(host(1, 99), now), Err(WINDOW));
        assert_eq!(logins.begin(host(2, 99), now), Ok(()));
        assert_eq!(logins.begin(host(1, 99), now + WINDOW), Ok(()));
    }

    #[test]
    fn many_addresses_neither_fill_the_memory_nor_lift_a_limit() {
        let (mut logins, now) = (FailedLogins::default(), Instant::now());
        let host = |number: u32| IpAddr::from(Ipv4Addr::from_bits(number));
        while logins.begin(host(0), now).is_ok() {}
        for number in 1..1500 {
            assert_eq!(logins.begin(host(number), now), Ok(()));
        }
        assert_eq!(logins.0.len(), MAX_ADDRESSES);
        assert!(logins.begin(host(0), now).is_err());
    }
}

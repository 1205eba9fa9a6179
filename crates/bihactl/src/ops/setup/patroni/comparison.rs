//! Compares the health checks before and after a conversion. A difference is refused unless the operator accepts it by name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_io::ListenAddress;
use biha_io::https::Files;

use super::Patroni;
use super::certificate::{Chain, configured_files};
use super::config::text;
use super::health_checks::{Check, READINESS, Role, SYNCHRONOUS, changes_of_standbys};
use super::probe::{Probe, Reply, resolve};
use crate::checks::Findings;
use crate::conf::{BihaConf, is_true};
use crate::ops::setup::options::NodeOptions;
use crate::ops::setup::shared;
use crate::outcome::{Advice, failed};
use crate::steps::Addition;
use crate::{interrupt, ui};

const ADDRESS: &str = "address";
const CERTIFICATE: &str = "certificate";
const CLIENT_CERTIFICATE: &str = "client-certificate";
const UNCHECKED: &str = "unchecked";

const USE_REPLICA: &str = "Any follower may confirm a commit. If a load balancer checks /sync, /async or /quorum, change it to /replica, \
                           and their forms with read-only to /read-only.";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

struct Difference {
    /// The value of `--accept`.
    name: &'static str,
    text: String,
    advice: String,
}

impl Difference {
    fn new(name: &'static str, text: impl Into<String>, advice: impl Into<String>) -> Difference {
        Difference { name, text: text.into(), advice: advice.into() }
    }
}

/// What the converted node must answer.
pub struct Expectation {
    probe: Probe,
    checks: Vec<Check>,
    /// `None` if any certificate will do.
    chain: Option<Chain>,
    timeout: Duration,
}

impl Patroni {
    fn accepts(&self, name: &str) -> bool {
        self.accepted.iter().any(|accepted| accepted == name)
    }

    /// Adds an error, or a warning if the operator has accepted the difference of this name.
    pub(super) fn refuse_unless_accepted(
        &self,
        findings: &mut Findings,
        name: &str,
        text: &str,
        advice: &str,
    ) {
        match self.accepts(name) {
            true => findings.warn(format!("accepted: {text}"), ""),
            false => {
                findings.error(text.to_owned(), format!("{advice} To convert anyway, add: --accept {name}"))
            }
        }
    }

    /// What a node with these settings must answer. That suffices after an interruption, because the first run has compared it with
    /// Patroni's answers.
    pub(super) fn expectation(&self, node: &NodeOptions, conf: &BihaConf, role: Role) -> Result<Expectation> {
        let mut checks = self.config.health_checks(role);
        checks.retain(|check| !self.accepts(check.name));
        let files = configured_files(conf).filter(|_| !self.accepts(CERTIFICATE));
        let is_tls = conf.get("biha.http_ssl").is_some_and(is_true);
        Ok(Expectation {
            probe: Probe::new(node.http_listen.as_ref().unwrap_or(&self.listen), is_tls, None)?,
            checks,
            chain: files.and_then(|files| Some(Chain::new(&files.load().ok()?.cert))),
            timeout: shared::timeout(node),
        })
    }

    /// Sends the checks to Patroni, and adds a finding for each difference. Adds the settings for HTTPS to `conf`, and returns the
    /// step that sends the checks to the converted node.
    pub(super) fn compare_checks(
        &self,
        findings: &mut Findings,
        node: &NodeOptions,
        conf: &mut BihaConf,
        role: Role,
    ) -> Result<Addition> {
        self.set_https(conf);
        let mut expected = self.expectation(node, conf, role)?;
        let mut differences = self.configured_differences();
        // An interrupted conversion may have stopped Patroni. Then this node has no answers to preserve, but the standbys have.
        if self.daemon.is_none()
            && role == Role::Primary
            && self.future_mode(self.stays_asynchronous).is_some()
        {
            let text = "Patroni is stopped, so it is unknown whether the standbys would still pass /sync, /async and /quorum";
            differences.push(Difference::new(SYNCHRONOUS, text, USE_REPLICA));
        }
        if self.daemon.is_some()
            && let Err(error) = self.observe(node, role, &mut expected, &mut differences)
        {
            differences.push(Difference::new(
                UNCHECKED,
                format!("could not send the health checks to Patroni at {}: {error:#}", self.listen),
                "Reload Patroni if its section restapi has changed. If it requires a client certificate, name one in ctl.certfile and ctl.keyfile.",
            ));
        }
        for Difference { name, text, advice } in differences {
            self.refuse_unless_accepted(findings, name, &text, &advice);
        }
        Ok(Addition::new(None, "sending the health checks again", move |_| expected.verify()))
    }

    fn configured_differences(&self) -> Vec<Difference> {
        let Some(files) = self.certificate_files("restapi") else { return Vec::new() };
        let mut differences = Vec::from_iter(files.load().err().map(|unusable| {
            Difference::new(
                CERTIFICATE,
                format!(
                    "HTTPS would show another certificate than Patroni's, because biha cannot use \"{}\": {}",
                    unusable.path.display(),
                    unusable.reason
                ),
                unusable.hint,
            )
        }));
        if self.verifies_clients() {
            differences.push(Difference::new(
                CLIENT_CERTIFICATE,
                "Patroni requires a client certificate, but biha would serve health checks, status and metrics without one",
                "Restrict access to the port with a firewall.",
            ));
        }
        differences
    }

    /// With `optional`, Patroni requires a certificate only for administrative requests, which biha refuses by default.
    fn verifies_clients(&self) -> bool {
        text(&self.config.local["restapi"]["verify_client"]).is_some_and(|mode| mode == "required")
    }

    fn observe(
        &self,
        node: &NodeOptions,
        role: Role,
        expected: &mut Expectation,
        differences: &mut Vec<Difference>,
    ) -> Result<()> {
        let files = self.certificate_files("restapi");
        let identities = [self.certificate_files("ctl"), files.clone()].into_iter().flatten();
        let identity = identities.filter(|_| self.verifies_clients()).find_map(|files| files.load().ok());
        let probe = Probe::new(&self.listen, files.is_some(), identity)?;
        let Reply { from, chain, .. } = probe.ask("GET", "/liveness")?;
        match self.lost_address(node.http_listen.as_ref().unwrap_or(&self.listen), from) {
            Some(difference) => differences.push(difference),
            None => expected.probe.addresses = vec![from],
        }
        differences.extend(files.and_then(|files| lost_certificate(&files, &chain)));
        expected.chain = expected.chain.take().map(|_| chain);

        let mut changed: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for check in self.config.health_checks(role) {
            let status = probe.ask(check.method, check.path)?.status;
            if status != check.status && check.path == READINESS {
                expected.checks.retain(|other| *other != check);
            } else if status != check.status {
                changed
                    .entry(check.name)
                    .or_default()
                    .push(format!("{} from {status} to {}", check.path, check.status));
            }
        }
        for (name, mut changes) in changed {
            changes.dedup();
            let advice = match name {
                SYNCHRONOUS => USE_REPLICA.to_owned(),
                _ => {
                    format!(
                        "Reload Patroni if its tags have changed. To check the member: {}",
                        self.patronictl("list")
                    )
                }
            };
            let text = format!("this node's answers to health checks would change: {}", changes.join(", "));
            differences.push(Difference::new(name, text, advice));
        }

        // The operator must learn of the standbys' differences now, because there is no simple way back after the primary's conversion.
        if let Some(mode) = self.future_mode(self.stays_asynchronous).filter(|_| role == Role::Primary) {
            let cluster = probe.json("/cluster").context("GET /cluster")?;
            let members = cluster["members"].as_array().context("/cluster lists no members")?;
            let changes = changes_of_standbys(members, &self.name, mode);
            if !changes.is_empty() {
                let text = format!(
                    "the health checks of synchronous replication would change: {}",
                    changes.join("; ")
                );
                differences.push(Difference::new(SYNCHRONOUS, text, USE_REPLICA));
            }
        }
        Ok(())
    }

    /// `next` is biha's address, and Patroni has answered from `answered`.
    fn lost_address(&self, next: &ListenAddress, answered: SocketAddr) -> Option<Difference> {
        let wildcard = resolve(&self.listen).into_iter().find(|address| address.ip().is_unspecified());
        let now = wildcard.unwrap_or(answered);
        let is_kept = resolve(next).first().is_some_and(|next| covers(*next, now));
        (!is_kept).then(|| {
            Difference::new(
                ADDRESS,
                format!("Patroni answers health checks at {now}, but biha would listen on {next}"),
                format!("Use --http-listen '{now}'."),
            )
        })
    }
}

/// Does a server that listens on `next` get all connections for `now`?
fn covers(next: SocketAddr, now: SocketAddr) -> bool {
    next.port() == now.port()
        && match next.ip() {
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => true,
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => now.is_ipv4(),
            address => address == now.ip(),
        }
}

/// OpenSSL completes Patroni's chain from `cafile`, and Patroni may not have read a renewed file yet.
fn lost_certificate(files: &Files, served: &Chain) -> Option<Difference> {
    let (next, path) = (Chain::new(&files.load().ok()?.cert), files.certificate.display());
    let (text, advice) = match next.has_leaf_of(served) {
        true if next.covers(served) => return None,
        true => (
            format!("Patroni sends intermediate certificates that \"{path}\" lacks"),
            "Append them to that file. Patroni takes them from restapi.cafile.",
        ),
        false => {
            (format!("Patroni shows another certificate than that in \"{path}\""), "Reload Patroni first.")
        }
    };
    Some(Difference::new(CERTIFICATE, text, advice))
}

impl Expectation {
    /// Omits the check that a lagging standby fails under Patroni too. After an interruption, Patroni's answer is no longer known.
    pub fn without_readiness(mut self) -> Expectation {
        self.checks.retain(|check| check.path != READINESS);
        self
    }

    /// Waits for the expected answers, because a follower needs a moment to stream and to become synchronous.
    pub fn verify(mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            let mut failures = BTreeSet::new();
            for check in std::mem::take(&mut self.checks) {
                let reply = self.probe.ask(check.method, check.path);
                let is_silent = reply.is_err();
                if let Some(failure) = self.judge(&check, reply) {
                    self.checks.push(check);
                    failures.insert(failure);
                }
                interrupt::check()?;
                if is_silent && start.elapsed() > self.timeout {
                    break;
                }
            }
            if failures.is_empty() {
                ui::say("the health checks have the expected answers");
                return Ok(());
            }
            if start.elapsed() > self.timeout {
                let (names, texts): (BTreeSet<_>, Vec<_>) = failures.into_iter().unzip();
                let options: String =
                    names.into_iter().flatten().flat_map(|name| [" --accept ", name]).collect();
                let alternative = match options.is_empty() {
                    true => options,
                    false => format!(" To keep the difference, add:{options}"),
                };
                return Err(failed(format!("the node is converted, but does not answer the health checks as Patroni did: {}", texts.join("; "))).hint(format!("The server's log or the field \
                     \"reason\" of the answer has the cause. Correct it, and repeat this command.{alternative}")));
            }
            interrupt::pause(RETRY_INTERVAL)?;
        }
    }

    /// What is wrong, and the name with which it can be accepted.
    fn judge(&self, check: &Check, reply: io::Result<Reply>) -> Option<(Option<&'static str>, String)> {
        match reply {
            Err(error) => Some((None, format!("there is no answer: {error}"))),
            Ok(reply) if self.chain.as_ref().is_some_and(|chain| !reply.chain.covers(chain)) => {
                Some((Some(CERTIFICATE), "it shows another certificate".to_owned()))
            }
            Ok(Reply { status, .. }) if status != check.status => Some((
                Some(check.name),
                format!("{} has status {status} instead of {}", check.path, check.status),
            )),
            Ok(_) => None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    #[test]
    fn an_address_is_kept_by_itself_and_by_a_wildcard_of_its_family() {
        for (next, now, expected) in [
            ("192.0.2.1:8008", "192.0.2.1:8008", true),
            ("[::]:8008", "0.0.0.0:8008", true),
            ("0.0.0.0:8008", "192.0.2.1:8008", true),
            ("0.0.0.0:8008", "[::1]:8008", false),
            ("192.0.2.1:8008", "0.0.0.0:8008", false),
            ("[::]:8009", "[::]:8008", false),
        ] {
            assert_eq!(super::covers(next.parse().unwrap(), now.parse().unwrap()), expected, "{next} {now}");
        }
    }
}

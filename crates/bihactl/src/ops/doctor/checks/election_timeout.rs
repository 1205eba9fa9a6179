//! The shortest election timeout that the gaps between heartbeats would have allowed.

use biha_core::{Millis, lease_for_promise};

use super::resources::number;
use super::{Answers, Code, Judged};
use crate::sql::{Answer, HeartbeatGaps};
use crate::terminal::render::time;

/// The recommended timeout is this many times the shortest safe one.
const MARGIN: Millis = 2;
/// A shorter observation, in ms, is dominated by the start of the servers, and causes no warning.
const MIN_OBSERVATION: Millis = 3_600_000;
/// The upper limit of `heartbeat_max_lost`.
const MAX_LOST: Millis = 1000;

pub(super) fn check(cluster: &Answers) -> Answer<Judged> {
    let settings = cluster.leader()?.1.settings.as_ref()?;
    let setting = |name| number(settings, name).map(|value| Millis::from(value.unsigned_abs()).max(1));
    // An extension that has not been updated reports no gaps.
    let gaps = cluster.answering().filter_map(|(_, facts)| *facts.heartbeat_gaps.as_ref().ok()?);
    Ok(judge(
        &gaps.collect::<Vec<_>>(),
        setting("biha.heartbeat_send_period")?,
        setting("biha.heartbeat_max_lost")?,
    ))
}

fn judge(gaps: &[HeartbeatGaps], period: Millis, max_lost: Millis) -> Judged {
    let timeout = period * max_lost;
    let Some(worst) = gaps.iter().max_by_key(|gaps| gaps.longest) else {
        return Judged::seen(format!(
            "the timeout is {timeout} ms; no node has measured gaps between heartbeats"
        ));
    };
    let safe =
        (2..MAX_LOST).find(|count| lease_for_promise(count * period) > worst.longest).unwrap_or(MAX_LOST);
    let recommended = (MARGIN * safe).min(MAX_LOST);
    let outages = match gaps.iter().map(|gaps| gaps.outages).max() {
        Some(count @ 1..) => format!(", outages not counted: {count}"),
        _ => String::new(),
    };
    let seen = format!(
        "the timeout is {timeout} ms, and {} ms would have been safe (longest gap between heartbeats: {} ms on node {} in {}{outages})",
        safe * period,
        worst.longest,
        worst.node,
        time(worst.observed as f64)
    );
    let command = format!("SELECT biha.set_heartbeat_max_lost({recommended})");
    let mut judged = Judged::seen(format!("{seen}; with a margin: {command}"));
    if max_lost < recommended && worst.observed >= MIN_OBSERVATION && MARGIN * worst.longest > timeout {
        judged.warn(
            Code::ElectionTimeoutLow,
            seen,
            format!("A gap of twice that length can cause a needless failover. In biha_db: {command}"),
        );
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_must_outlast_the_longest_gap_of_any_node() {
        let judged = |longest, observed| {
            let gaps = [(1, 60), (2, longest)].map(|(node, longest)| HeartbeatGaps {
                node,
                longest,
                observed,
                outages: 0,
            });
            judge(&gaps, 50, 12)
        };
        assert!(judged(89, 1).seen.contains(" 100 ms would have been safe"));
        assert!(judged(90, 1).seen.contains(" 150 ms would have been safe"));
        assert!(judged(300, MIN_OBSERVATION).problems.is_empty() && judged(301, 1).problems.is_empty());
        assert!(judged(301, MIN_OBSERVATION).problems[0].remedy.ends_with("set_heartbeat_max_lost(14)"));
    }
}

//! The status page, in a real browser, shows the present state of the cluster, or says that it cannot.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::browser::Browser;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::common::{LONG_ENOUGH, fault_lines, make_leader, wait_process};

struct Page(Browser);

impl Page {
    fn open(&self, node: &Node) -> Result<()> {
        self.0.open(&format!("http://{}/ui", http::address(node)?))
    }

    /// Waits until the visible text of an element has this part.
    fn shows(&self, selector: &str, part: &str) -> Result<String> {
        let script = format!(
            "const element = document.querySelector('{selector}'); return element?.checkVisibility() ? element.innerText : ''"
        );
        wait_until(&format!("\"{part}\" in {selector}"), LONG_ENOUGH, || {
            let text = self.0.run(&script)?.as_str().context("no text")?.to_owned();
            ensure!(text.contains(part), "the page has \"{text}\"");
            Ok(text)
        })
    }

    fn holds(&self, condition: &str) -> Result<()> {
        ensure!(self.0.run(&format!("return {condition}"))? == true, "false: {condition}");
        Ok(())
    }

    /// No figure has the color of a healthy cluster.
    fn is_stale(&self, headline: &str) -> Result<()> {
        self.shows("#summary", headline)?;
        self.shows("#age", "stale")?;
        self.holds(
            "[...document.querySelectorAll('#data .good')].every((element) =>
                 getComputedStyle(element).color === getComputedStyle(document.querySelector('#view')).color)",
        )
    }
}

fn scenario(name: &str, builder: Builder, body: impl FnOnce(&Cluster, &Page) -> Result<()> + Send) {
    let driver = tools::program("chromedriver");
    run(name, builder, &fault_lines(), |cluster, _| {
        body(cluster, &Page(Browser::start(&driver, &cluster.directory)?))
    });
}

#[test]
fn a_node_that_cannot_answer_leaves_no_current_figures() {
    scenario(test_name!(), with_http(), |cluster, page| {
        let (leader, node) = (make_leader(cluster, 1)?, cluster.node(3));
        let is_current = || page.shows("#summary", "Node 1 is the leader").map(drop);
        page.open(node)?;
        is_current()?;
        node.freeze()?;
        page.is_stale("This node is not responding")?;
        node.thaw()?;
        is_current()?;

        let controller = wait_process(node, "biha controller", LONG_ENOUGH)?.pid;
        signal(controller, Signal::STOP)?;
        page.is_stale("cannot tell the cluster's state")?;
        page.shows("#notice", "controller is not working")?;
        signal(controller, Signal::CONT)?;
        is_current()?;

        cluster.settle()?;
        let copy = PausePoint::arm(node, "reclone-base-backup")?;
        node.biha("SELECT biha.reclone_follower()")?;
        let paused = copy.reached()?;
        page.open(node)?;
        page.shows("#notice", "is being re-cloned")?;
        signal(paused, Signal::CONT)?;
        is_current()?;

        cluster.settle()?;
        leader.biha("SELECT biha.remove_node(3)")?;
        page.shows("#summary", "Removed")?;
        page.holds("!document.querySelector('#problems').checkVisibility()")?;
        node.stop(StopMode::Fast)
    });
}

#[test]
fn every_node_shows_the_same_facts() {
    scenario(test_name!(), with_http().nodes(2).referee(), |cluster, page| {
        let (leader, follower) = (make_leader(cluster, 1)?, cluster.node(2));
        page.open(follower)?;
        make_leader(cluster, 2)?;
        make_leader(cluster, 1)?;
        for round in 0..61 {
            leader.biha(&format!("SELECT biha.set_max_replay_lag('{} min')", 1 + round % 2))?;
        }
        page.shows("#change", "Switchover to node 1")?;

        leader.biha("SELECT biha.verify()")?;
        leader.biha("SELECT biha.schedule_switchover(now() + '1 day', 2)")?;
        leader.set("synchronous_commit", "local")?;
        follower.query("SELECT pg_wal_replay_pause()")?;
        leader.query("SELECT pg_logical_emit_message(true, 'test', repeat('x', 3 << 20))")?;
        let verification = page.shows("#verification", "equal")?;
        for node in cluster.servers() {
            page.open(node)?;
            page.shows("#verification", &verification)?;
            page.shows("#schedule", "a switchover to node 2 at")?;
            page.shows("#durability", "synchronous_commit")?;
            page.shows("#members tr:nth-child(2) td:nth-child(6)", "3.0 MB")?;
            let referee = page.shows("#members tr:nth-child(3)", "referee")?;
            ensure!(!referee.contains("unknown"), "{referee}");
        }
        follower.query("SELECT pg_wal_replay_resume()").map(drop)
    });
}

#[test]
fn long_texts_fit_and_a_start_is_no_failover() {
    let builder = with_http().nodes(1).setting("biha.cluster_name", &"name".repeat(15));
    scenario(test_name!(), builder, |cluster, page| {
        let node = cluster.leader()?;
        node.restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?.biha("SELECT biha.service_mode(true)")?;
        page.open(node)?;
        page.shows("#change", "Election of node 1")?;
        page.shows("#problems", "service_mode")?;
        for width in [390, 660, 800, 1200] {
            let size = json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
            page.0.debug("Emulation.setDeviceMetricsOverride", size)?;
            page.holds(
                "(show({ ...last, events: last.events.map((event) => ({ ...event, cause: 'long'.repeat(200) })) }),
                  document.documentElement.scrollWidth <= innerWidth
                  && document.querySelector('#problems td:nth-child(5)').offsetWidth > 150
                  && document.querySelector('#events td span').getClientRects().length === 1)",
            )
            .with_context(|| format!("at {width} pixels"))?;
        }
        // A browser has only six connections for all tabs of one server.
        for _ in 0..7 {
            page.0.debug(
                "Target.createTarget",
                json!({ "url": format!("http://{}/ui", http::address(node)?) }),
            )?;
        }
        page.open(node)?;
        page.shows("#summary", "Node 1 is the leader").map(drop)
    });
}

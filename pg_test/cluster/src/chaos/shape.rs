//! The shapes of a cluster that rounds run on.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, Result};

use crate::chaos::plan::FaultKind;
use crate::cluster::{Builder, Cluster};
use crate::wait::{LONG_ENOUGH, wait_until};

/// The site of each node of [`Shape::TwoSites`].
const SITES: [&str; 5] = ["north", "north", "north", "south", "south"];

/// The members of a cluster, and what their commits wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Three nodes.
    Three,
    /// Five nodes.
    Five,
    /// Two nodes and a referee.
    Referee,
    /// Two nodes and a referee that receives WAL.
    RefereeWithWal,
    /// Two nodes and a referee. In a lossless round commits wait for the standby only while it is there.
    Relaxed,
    /// Three nodes at one site and two at another, with `sync_sites` 1.
    TwoSites,
}

impl Shape {
    /// All shapes.
    pub const ALL: [Shape; 6] =
        [Shape::Three, Shape::Five, Shape::Referee, Shape::RefereeWithWal, Shape::Relaxed, Shape::TwoSites];

    /// Adds the members to a builder. A lossless round has the default level, unless the shape is about another setting.
    pub fn members(self, builder: Builder, lossless: bool) -> Builder {
        let builder = match self {
            Shape::Three => builder.nodes(3),
            Shape::Five | Shape::TwoSites => builder.nodes(5),
            Shape::Referee | Shape::Relaxed => builder.nodes(2).referee(),
            Shape::RefereeWithWal => builder.nodes(2).referee_with_wal(),
        };
        match self {
            _ if !lossless => builder.asynchronous(),
            Shape::Referee => builder.sync_standbys(1),
            // A quorum of five members is three, so a commit needs two standbys to be on a quorum.
            Shape::TwoSites => builder.sync_standbys(2),
            Shape::Three | Shape::Five | Shape::RefereeWithWal | Shape::Relaxed => builder,
        }
    }

    /// Do the commits of a lossless round wait for missing standbys? The other shapes have the default level.
    pub fn is_strict(self) -> bool {
        matches!(self, Shape::Referee | Shape::TwoSites)
    }

    /// Makes the settings that need a running cluster.
    pub fn configure(self, cluster: &Cluster) -> Result<()> {
        if self == Shape::TwoSites {
            cluster.nodes().iter().zip(SITES).try_for_each(|(node, site)| node.set("biha.site", site))?;
            let placed = "SELECT bool_and(site IS NOT NULL) FROM biha.status_v";
            cluster.node(1).wait_biha_value("the sites of all nodes", placed, "t", LONG_ENOUGH)?;
            // The command is refused while another change of the configuration is in progress.
            wait_until("sync_sites to be set", LONG_ENOUGH, || {
                cluster.leader()?.biha("SELECT biha.set_sync_sites(1)")
            })?;
        }
        Ok(())
    }

    /// Can this kind of fault be injected? Only some shapes can replace a node: a new node has no site, and two nodes cannot
    /// spare one.
    pub fn allows(self, kind: FaultKind) -> bool {
        matches!(self, Shape::Three | Shape::Five) || !kind.replaces_a_node()
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Shape::Three => "three",
            Shape::Five => "five",
            Shape::Referee => "referee",
            Shape::RefereeWithWal => "referee-with-wal",
            Shape::Relaxed => "relaxed",
            Shape::TwoSites => "two-sites",
        })
    }
}

impl FromStr for Shape {
    type Err = Error;

    fn from_str(name: &str) -> Result<Shape> {
        let names = || Shape::ALL.map(|shape| shape.to_string()).join(", ");
        let shape = Shape::ALL.into_iter().find(|shape| shape.to_string() == name);
        shape.with_context(|| format!("unknown shape \"{name}\": the shapes are {}", names()))
    }
}

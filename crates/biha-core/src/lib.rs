//! The rules of elections, leases and configuration changes, as a state machine without input or output.
//!
//! A **term** is the time of one leader. This is how one begins and ends:
//!
//! 1. The leader sends heartbeats. Each follower that answers promises not to help another node to the lead for a while. As long as
//!    enough of these promises hold, the leader has a **lease**, and only under a lease are commits acknowledged to clients.
//! 2. The leader dies, or nobody hears it any more. The promises run out, and the lease, which is shorter, has run out before.
//! 3. The follower with the most WAL stops receiving, and asks the others whether they would vote for it. If a quorum would, it takes
//!    the next term and asks for their votes. A node gives one vote a term, writes it to disk first, and gives none to a
//!    candidate with less WAL than its own. So the winner has every commit that a member of this quorum has received. That is every
//!    acknowledged commit only if synchronous replication is lossless.
//! 4. The winner has its server promoted. The new timeline gets the term's number. Once its heartbeats are answered it has a lease:
//!    it accepts writes.
//! 5. The others follow it. One that has WAL which the new leader lacks is rewound first, and so is the old leader.
//!
//! A planned change of leader is the same, except that the old leader stops first and names who is to stand.
//!
//! [`Node`] is one member. Everything that happens to it is an [`Input`] of [`Node::step`], everything that it wants is an [`Output`]:
//! messages, files to write, orders to the server. There is no clock, no network and no PostgreSQL here, so that a simulation can run
//! thousands of clusters, and the same inputs always have the same result. The rules one by one, with their reasons:
//! `docs/internals/consensus.md`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod command;
mod config;
pub mod confinement;
mod conninfo;
mod consumers;
mod diagnostic;
mod doubt_remedy;
mod doubts;
mod drain;
mod durability;
mod event;
mod forecast;
mod formats;
mod hardstate;
mod ids;
pub mod image;
mod known_wal;
mod leader_wal;
mod max_loss;
mod merge;
mod message;
mod node;
mod old_frames;
pub mod parameters;
mod planned;
pub mod private_text;
mod probe;
pub mod protocol_texts;
mod quorum;
mod replay_lag;
mod schedule;
mod session_settings;
mod settings;
mod slot_copies;
pub mod standby;
mod standing;
mod step;
mod verification;
pub mod wal;
pub mod wire;
mod write_needs;

pub use command::*;
pub use config::*;
pub use conninfo::*;
pub use consumers::*;
pub use diagnostic::*;
pub use doubt_remedy::*;
pub use doubts::*;
pub use drain::*;
pub use durability::*;
pub use event::*;
pub use forecast::*;
pub use hardstate::*;
pub use ids::*;
pub use known_wal::*;
pub use leader_wal::*;
pub use max_loss::*;
pub use merge::*;
pub use message::*;
pub use node::*;
pub use planned::*;
pub use probe::*;
pub use replay_lag::*;
pub use schedule::*;
pub use session_settings::*;
pub use settings::*;
pub use slot_copies::*;
pub use standing::*;
pub use step::*;
pub use verification::*;
pub use wal::history::{
    Ancestry, HistoryEntry, MAX_HISTORY, NOBODY_LED, ancestry, history_file_name, newest_timelines,
    timeline_of_history_file,
};
pub use write_needs::*;

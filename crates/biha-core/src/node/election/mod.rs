//! Elections: who stands, who votes for whom, and which WAL a candidate must have.
//!
//! The rules are Raft's, with the end of the WAL as the last log entry. A failover has these steps:
//!
//! 1. **Detection.** A working leader's heartbeat asks for a *promise* not to vote for another node for one election timeout, and the
//!    leader's lease ends before the promises do. A follower therefore waits for that timeout, unless it has proof of the leader's
//!    death, such as a goodbye message. After a clean stop it first receives the rest of the WAL. It then waits for a further delay
//!    that grows with its rank ([`ranking`]), so that the best node stands first.
//! 2. **Pre-vote** ([`elect`]). The candidate asks whether the voters would elect it. No term changes, so a node that is merely cut off
//!    cannot disturb a working leader. The answers carry positions: the candidate gives way to a better node, or fetches WAL from a
//!    node that is ahead but does not stand ([`fetch`]), or waits for WAL that is known to exist ([`wal_wait`]).
//! 3. **Stopping the WAL receiver.** In Raft a voter stops accepting entries of the old term as it votes. Here PostgreSQL receives the
//!    entries, so the candidate and each voter first stop their WAL receivers, and only then read their positions. Otherwise the old
//!    leader could get a commit confirmed by a node that has already reported a lower position.
//! 4. **Vote** ([`vote`]). A voter agrees once in a term, and only if the candidate has at least its own WAL. It stores the vote before
//!    it answers.
//! 5. **Promotion** (`lead.rs`). When a quorum has answered its heartbeats, the winner promotes its server onto the timeline that has
//!    the number of the term. Its gate then opens if `minnodes` nodes run and, in a synchronous cluster, enough standbys have the
//!    inherited WAL.
//! 6. **Following** (`follow.rs`). The heartbeats carry the new timeline history. A node whose position lies in that history streams
//!    from the new leader, and any other node is rewound, or reports an error if that is not allowed.
//!
//! An operator can also order an election ([`by_operator`]). The target of a switchover stands as soon as the stream ends, because the
//! leader releases the voters from their promises.

pub(super) mod by_operator;
pub(super) mod candidacy;
pub(super) mod elect;
pub(super) mod fetch;
mod last_resort;
pub(super) mod planned_stop;
pub(super) mod ranking;
pub(super) mod successors;
pub(super) mod unelected;
pub(super) mod vote;
pub(super) mod wal_wait;

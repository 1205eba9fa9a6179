//! Elections: who stands, who votes for whom, and which WAL a candidate must have.
//!
//! The rules are Raft's, with the end of the WAL as the last log entry. A failover has these steps:
//!
//! 1. **Detection.** Each answer to a heartbeat is a *promise* not to vote for another node for one election timeout, and the leader's lease
//!    ends before the promises do. A follower therefore waits for that timeout, unless it has proof of the leader's death, such as a goodbye
//!    message. It then waits for a further delay that grows with its rank ([`ranking`]), so that the best node stands first.
//! 2. **Pre-vote** ([`elect`]). The candidate asks whether the voters would elect it. No term changes, so a node that is merely cut off cannot
//!    disturb a working leader. The answers carry positions: the candidate gives way to a better node, or fetches WAL that only a node that cannot
//!    lead has ([`fetch`]), or waits for WAL that is known to exist ([`wal_wait`]).
//! 3. **Stopping the WAL receiver.** In Raft a voter stops accepting entries of the old term as it votes. Here PostgreSQL receives the entries,
//!    so the candidate and each voter first stop their WAL receivers, and only then read their positions. Otherwise the old leader could get a
//!    commit confirmed by a node that has already reported a lower position.
//! 4. **Vote** ([`vote`]). A voter agrees once in a term, and only if the candidate has at least its own WAL. It stores the vote before it answers.
//! 5. **Promotion** (`lead.rs`). The winner promotes its server onto the timeline that has the number of the term. Its gate opens when the
//!    promotion is complete and a quorum has answered its heartbeats.
//! 6. **Following** (`follow.rs`). The heartbeats carry the new timeline history. A node whose position lies in that history streams from the new
//!    leader, and any other node is rewound.
//!
//! An operator can also order an election ([`by_operator`]). The target of a switchover stands at once, because the leader releases the voters from their promises.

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

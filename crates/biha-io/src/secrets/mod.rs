//! The cluster's secrets: the members' password, the certificate authority (CA) and the nodes' certificates.
//!
//! Every member stores the password and the last rotation, each with a version, and sends them to all other members in a [`SecretsReport`]. A member
//! adopts the higher version, whoever sends it. Only a leader creates versions, and it begins a [`Stage`] only when all members
//! have completed the previous one. Members are therefore at most one stage apart, and neighboring stages accept each other's certificates.
//!
//! A role has only one password, and a standby has the new one only when it has replayed the change. So each member also reports which password its
//! own server accepts, and the others log in there with that one.
//!
//! **Architecture invariant:** a member reports only what is on its disk. No type here that contains a secret implements `Debug`.

mod files;
mod keeper;
mod record;
#[cfg(test)]
mod tests;
mod view;

pub use files::{LOGIN_FILE, STAGED_FILE, finish_install, signing_authority};
pub use keeper::Keeper;
pub use record::{Secret, SecretsReport, Stage, Version};
pub use view::{Effects, Input, Login, NewTls, Output, Overview, Peer, Presence, Progress, Refusal, Request};

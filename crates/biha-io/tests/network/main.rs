//! The control channel on real sockets.
#![allow(clippy::unwrap_used, reason = "tests")]

mod hostile;
mod intruders;
mod members;
mod support;

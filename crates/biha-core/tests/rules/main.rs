//! The core's file and wire formats, and the decisions that can be enumerated or compared with a slow reference.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod doubt_remedies;
mod doubts;
mod image;
mod old_frames;
mod properties;
#[path = "../sim/mod.rs"]
mod sim;
mod support;
mod wire;

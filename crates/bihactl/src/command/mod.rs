//! The commands, grouped by subject. Each is a file or a folder with its options, whose doc comments are the help texts.
//! A command checks its prerequisites first, then plans, then runs.
//!
//! **Architecture invariant:** no command uses another. The work that several commands share is in [`crate::ops`].

pub mod inspect;
pub mod integrate;
pub mod operate;
pub mod run;
pub mod setup;
pub mod upgrade;

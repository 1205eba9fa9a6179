//! What the extension and bihactl know about a data directory: its entries, and what each procedure does with them.
//!
//! **Architecture invariant:** the crate changes no file and starts no program. The procedures are in the extension and in bihactl.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod control_data;
pub mod directories;
pub mod mounts;
pub mod paths;
mod table;
pub mod tablespaces;

pub use control_data::{ControlData, ControlDataError};
pub use table::{Action, Procedure, unknown_entries};

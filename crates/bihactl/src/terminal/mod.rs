//! Questions, progress bars and tables for the operator. Plain messages are in [`crate::ui`], on which all modules depend.

pub mod progress_bar;
pub mod prompt;
pub mod render;

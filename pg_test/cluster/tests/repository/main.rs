//! Checks of the repository's sources and pages, which need no server.

mod architecture;
mod build_scripts;
mod links;

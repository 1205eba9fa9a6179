//! bihactl with real servers, and a stand-in for the extension.

mod configurations;
mod inputs;
mod joining;
mod restored;
mod setup;
mod support;
mod undone;

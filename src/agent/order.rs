//! What all orders of the controller have in common: when one is abandoned, and how one fails.

use std::fmt::{self, Display, Formatter};
use std::io;

use biha_core::OrderId;

use crate::board;
use crate::pg::wait;
use crate::wal::end::EndError;

/// Why an order was not carried out.
#[derive(Debug, PartialEq, Eq)]
pub enum OrderError {
    /// The order was abandoned while it waited. This is routine, so it is not logged.
    Superseded,
    /// The order has failed with this message.
    Failed(String),
}

impl Display for OrderError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OrderError::Superseded => "a newer order was given, or the server is being stopped",
            OrderError::Failed(text) => text,
        })
    }
}

impl From<String> for OrderError {
    fn from(text: String) -> Self {
        OrderError::Failed(text)
    }
}

impl From<&str> for OrderError {
    fn from(text: &str) -> Self {
        OrderError::Failed(text.to_owned())
    }
}

impl From<EndError> for OrderError {
    fn from(error: EndError) -> Self {
        OrderError::Failed(error.to_string())
    }
}

impl From<io::Error> for OrderError {
    fn from(error: io::Error) -> Self {
        OrderError::Failed(error.to_string())
    }
}

/// Whether the controller has given a newer order, or the server is being stopped.
pub fn is_superseded(id: OrderId) -> bool {
    board::orders::is_superseded(id) || wait::stop_requested()
}

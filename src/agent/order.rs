//! What all orders of the controller have in common: when one is abandoned, and how one fails.

use biha_core::{Diagnostic, DiagnosticKind, OrderId};

use crate::board;
use crate::pg::processes::wait;

/// The error of an order that was abandoned while it waited. This is routine, so it is not logged.
pub fn superseded() -> Diagnostic {
    Diagnostic::new("a newer order was given, or the server is being stopped")
        .of_kind(DiagnosticKind::Canceled)
}

/// Whether the controller has given a newer order, or the server is being stopped.
pub fn is_superseded(id: OrderId) -> bool {
    board::orders::is_superseded(id) || wait::stop_requested()
}

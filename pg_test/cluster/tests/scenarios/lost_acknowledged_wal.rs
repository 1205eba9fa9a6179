//! A node that has lost WAL which it had acknowledged says so, and the loss is reported.

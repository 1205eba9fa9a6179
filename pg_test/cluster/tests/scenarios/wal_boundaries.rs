//! Failovers are correct wherever the WAL ends.

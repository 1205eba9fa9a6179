//! A repair leaves the leader's data, and the verification finds a repair that does not.

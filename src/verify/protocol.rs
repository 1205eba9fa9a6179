//! The requests of a verification and their answers, which bihactl shares.

pub use biha_health::verification::*;

pub type Request = biha_health::verification::Request<super::common_history::Claims>;

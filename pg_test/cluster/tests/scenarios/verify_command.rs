//! `bihactl verify` and `biha.verify()` find the node whose data differs, while clients write.

//! The cryptography of all TLS connections.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};

/// The algorithms of the crate ring, which has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "users compile biha, and the provider that rustls recommends is a large C library"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

//! The setup that every HTTP client needs. Its users have no other crate in common.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

/// Makes ring the process's TLS implementation, unless it already has one.
///
/// Call this before building a `reqwest` client, or a library that builds one. `reqwest` is
/// compiled without a provider, and panics without one even for plain HTTP.
pub fn install_crypto_provider() {
    // This fails only if there is a provider already.
    _ = rustls::crypto::ring::default_provider().install_default();
}

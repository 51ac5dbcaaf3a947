//! Loads the server's certificate, and the authorities of its clients and peers.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// `file` is what errors call `path`.
fn certificates(path: &Path, file: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read {file}"))?;
    ensure!(!all.is_empty(), "{file} has no certificate; it must be in PEM format");
    Ok(all)
}

fn authorities(path: &Path, flag: &str) -> anyhow::Result<rustls::RootCertStore> {
    let file = format!("{} ({flag})", path.display());
    let mut roots = rustls::RootCertStore::empty();
    for authority in certificates(path, &file)? {
        roots.add(authority).with_context(|| format!("cannot use {file}"))?;
    }
    Ok(roots)
}

/// Returns the client for the peers. It presents the server's own certificate if a peer asks.
pub(crate) fn connector(cert: &Path, key: &Path, peer_ca: &Path) -> anyhow::Result<TlsConnector> {
    let chain = certificates(cert, &format!("{} (--tls-cert)", cert.display()))?;
    let key = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| anyhow!("cannot read {} (--tls-key): {error}", key.display()))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(authorities(peer_ca, "--tls-peer-ca")?)
        .with_client_auth_cert(chain, key)?;
    Ok(Arc::new(config).into())
}

pub(crate) fn acceptor(
    cert: &Path,
    key: &Path,
    client_ca: Option<&Path>,
) -> anyhow::Result<TlsAcceptor> {
    let cert_file = format!("{} (--tls-cert)", cert.display());
    let key_file = format!("{} (--tls-key)", key.display());
    let chain = certificates(cert, &cert_file)?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            anyhow!("{key_file} has no private key; it must be in PEM format and not encrypted")
        }
        other => anyhow!("cannot read {key_file}: {other}"),
    })?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut clients = WebPkiClientVerifier::no_client_auth();
    if let Some(path) = client_ca {
        let roots = authorities(path, "--tls-client-ca")?;
        clients =
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?;
    }
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                anyhow!("{key_file} is not the key of the first certificate in {cert_file}")
            }
            other => anyhow!(
                "cannot use {cert_file} with {key_file}: {other}; the certificate must be X.509 \
                 version 3, with an RSA (2048 bits or more), ECDSA or Ed25519 key"
            ),
        })?;
    config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    Ok(Arc::new(config).into())
}

//! Mutual TLS: the credentials of this process, and the verification of its peers.
//!
//! A process has one identity, which [`install`] sets for all its connections. Peers are verified
//! by CA and [`Role`] and not by host name, because a server is also reached at its pod's IP
//! address. Only TLS 1.3 is spoken, and sessions are never resumed, so that every connection is
//! verified with the current CA certificates.
// tidy: not simulated: the simulation runs without TLS.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io, thread};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tracing::{info, warn};
use x509_cert::der::DateTime;

use crate::access::{Identity, Role};

/// The environment variable that names the directory of the credentials.
pub const DIR_VARIABLE: &str = "DOWNPOUR_TLS_DIR";
/// The files in that directory: the trusted CA certificates, this process's certificate with any
/// intermediates, and its private key. A cert-manager Secret has the same names.
pub const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// The ALPN name of gRPC.
pub(super) const GRPC: &[u8] = b"h2";
/// The ALPN name of framed TCP.
pub(super) const FRAMES: &[u8] = b"downpour";

/// The most data in a record. With the default of 16 KiB, all records of a message would be copied
/// to the same offset in a page, and AMD's Zen 3 is several times slower for some offsets.
pub(super) const RECORD_BYTES: usize = (16 << 10) - 64;
const RECORD_HEADER_BYTES: usize = 5;

/// Interval between checks for new files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Time that a renewal gets to replace all files before they are read a second time.
const RENEWAL_TIME: Duration = Duration::from_millis(500);

/// The credentials of this process. The outer `None` means that nothing was chosen yet.
static INSTALLED: Mutex<Option<Option<Arc<Credentials>>>> = Mutex::new(None);

/// Why credentials or a connection were refused. Retrying does not help until a file changes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub(super) String);

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        io::Error::new(io::ErrorKind::PermissionDenied, refusal)
    }
}

/// Makes later connections of this process use the credentials in `dir`, or no TLS for `None`.
///
/// # Errors
/// See [`Credentials::load`].
pub fn install(dir: Option<&Path>) -> Result<(), Refusal> {
    *INSTALLED.lock() = Some(dir.map(Credentials::load).transpose()?);
    Ok(())
}

/// Like [`install`], for a process that accepts connections as `role`.
///
/// # Errors
/// Also fails if the certificate has another role.
pub fn install_as(dir: Option<&Path>, role: Role) -> Result<(), Refusal> {
    install(dir)?;
    let Some(credentials) = installed() else { return Ok(()) };
    let actual = credentials.identity().role;
    let file = credentials.dir.join(FILES[1]);
    if actual != role {
        let file = file.display();
        return Err(Refusal(format!(
            "{file} has the role {actual}, but must have the role {role}"
        )));
    }
    Ok(())
}

/// Installs the credentials that [`DIR_VARIABLE`] names, unless [`install`] has been called.
///
/// # Errors
/// See [`Credentials::load`].
pub fn install_default() -> Result<(), Refusal> {
    if INSTALLED.lock().is_some() {
        return Ok(());
    }
    let dir = std::env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty());
    install(dir.as_deref().map(Path::new))
}

/// Makes a child process use the same credentials as this one, or none.
///
/// # Errors
/// See [`install_default`].
pub fn pass_to(child: &mut Command) -> Result<(), Refusal> {
    install_default()?;
    child.env(DIR_VARIABLE, installed().map(|used| used.dir.clone()).unwrap_or_default());
    Ok(())
}

/// Returns the credentials of this process, or `None` if it does not use TLS.
#[must_use]
pub fn installed() -> Option<Arc<Credentials>> {
    INSTALLED.lock().clone().flatten()
}

/// The credentials in a directory. They follow its files.
#[derive(Debug)]
pub struct Credentials {
    dir: PathBuf,
    pub(super) current: ArcSwap<Loaded>,
}

impl Credentials {
    /// Reads the [`FILES`] in `dir`, and again whenever they change. New files that are invalid,
    /// such as a certificate whose key is not written yet, leave the old ones in use.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, the key does not fit, or the certificate has
    /// expired, has no role, or was not issued by one of the CAs.
    pub fn load(dir: &Path) -> Result<Arc<Credentials>, Refusal> {
        // The working directory may change before the next reload.
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let load = || Loaded::new(&dir, read(&dir)?, None);
        // A renewal may have replaced the certificate but not yet its key.
        let loaded = load().or_else(|_| {
            thread::sleep(RENEWAL_TIME);
            load()
        });
        let current = ArcSwap::from_pointee(loaded?);
        let credentials = Arc::new(Credentials { dir, current });
        let weak = Arc::downgrade(&credentials);
        let started = thread::Builder::new().name("tls-reload".into()).spawn(move || follow(&weak));
        started.map_err(|error| Refusal(format!("cannot start a thread for TLS: {error}")))?;
        Ok(credentials)
    }

    /// Returns what the current certificate says.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.current.load().identity.clone()
    }

    fn reload(&self) -> Result<(), Refusal> {
        let files = read(&self.dir)?;
        let current = self.current.load_full();
        if files != current.files {
            // A new verifier makes every open connection verify its peer again.
            let verifier = (files[0] == current.files[0]).then(|| current.verifier.clone());
            let loaded = Loaded::new(&self.dir, files, verifier)?;
            let identity = &loaded.identity;
            let role = current.identity.role;
            if identity.role != role {
                return Err(Refusal(format!("the role has changed from {role} to {identity}")));
            }
            info!(%identity, expires = date(identity.expires), "reloaded the TLS certificates");
            self.current.store(Arc::new(loaded));
        }
        Ok(())
    }
}

/// Reloads the credentials until they are dropped.
fn follow(credentials: &Weak<Credentials>) {
    let mut failures = 0_u64;
    loop {
        thread::sleep(RELOAD_INTERVAL);
        let Some(credentials) = credentials.upgrade() else { return };
        match credentials.reload() {
            Ok(()) => failures = 0,
            Err(error) => {
                failures += 1;
                // A single failure is normal while the files are replaced one by one.
                if failures % 60 == 2 {
                    warn!(%error, "cannot reload the TLS certificates; the old ones stay in use");
                }
            }
        }
    }
}

fn read(dir: &Path) -> Result<[Vec<u8>; 3], Refusal> {
    let [ca, certificate, key] = FILES.map(|name| {
        fs::read(dir.join(name)).map_err(|error| {
            Refusal(format!(
                "cannot read {}: {error}; the TLS directory must \
                 contain {}, as DIR/ROLE does after `psctl certs init DIR`",
                dir.join(name).display(),
                FILES.join(", "),
            ))
        })
    });
    Ok([ca?, certificate?, key?])
}

/// One version of the credentials.
pub(super) struct Loaded {
    files: [Vec<u8>; 3],
    pub(super) identity: Identity,
    pub(super) verifier: Arc<Verifier>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

// A derived implementation would print the private key.
impl std::fmt::Debug for Loaded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.identity.fmt(f)
    }
}

impl Loaded {
    /// `verifier` is that of the previous version, if the CAs are the same.
    fn new(
        dir: &Path,
        files: [Vec<u8>; 3],
        verifier: Option<Arc<Verifier>>,
    ) -> Result<Loaded, Refusal> {
        let invalid = |file: usize, problem: String| {
            Refusal(format!("cannot use {}: {problem}", dir.join(FILES[file]).display()))
        };
        let certificates = |file: usize| {
            let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&files[file]).collect();
            let parsed = parsed.ok().filter(|certificates| !certificates.is_empty());
            parsed.ok_or_else(|| invalid(file, "it has no certificate in PEM format".into()))
        };
        let provider = Arc::new(provider());
        let verifier = match verifier {
            Some(verifier) => verifier,
            None => Verifier::new(certificates(0)?, &provider)
                .map_err(|error| invalid(0, error.to_string()))?
                .into(),
        };
        let chain = certificates(1)?;
        let identity = verifier.identify(&chain, false).map_err(|problem| invalid(1, problem))?;
        if matches!(identity.role, Role::Coordinator | Role::Server) {
            verifier.identify(&chain, true).map_err(|problem| invalid(1, problem))?;
        }
        let key = PrivateKeyDer::from_pem_slice(&files[2])
            .map_err(|_| invalid(2, "it has no unencrypted private key in PEM format".into()))?;
        let configs = || {
            let versions = &[&rustls::version::TLS13];
            let client = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)?
                .dangerous()
                .with_custom_certificate_verifier(verifier.clone())
                .with_client_auth_cert(chain.clone(), key.clone_key())?;
            let server = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)?
                .with_client_cert_verifier(verifier.clients.clone())
                .with_single_cert(chain.clone(), key.clone_key())?;
            Ok((client, server))
        };
        let (mut client, mut server) = configs().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => invalid(2, "it is not the key of tls.crt".into()),
            other => invalid(2, other.to_string()),
        })?;
        client.max_fragment_size = Some(RECORD_HEADER_BYTES + RECORD_BYTES);
        server.max_fragment_size = client.max_fragment_size;
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        server.alpn_protocols = vec![GRPC.into(), FRAMES.into()];
        Ok(Loaded { files, identity, verifier, client: client.into(), server: server.into() })
    }
}

/// Returns ring's algorithms, preferring AES-128-GCM, which is the fastest with AES-NI.
fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    let fastest = ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|suite| *suite != fastest);
    provider
}

/// Verifies certificates against the trusted CAs.
#[derive(Debug)]
pub(super) struct Verifier {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(
        authorities: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Verifier, Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        authorities.into_iter().try_for_each(|authority| roots.add(authority))?;
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let algorithms = provider.signature_verification_algorithms;
        Ok(Verifier { roots, clients: clients.build()?, algorithms })
    }

    /// Verifies the chain of a client or, with `is_server`, of a server. Returns its identity.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        is_server: bool,
    ) -> Result<Identity, String> {
        let (leaf, intermediates) = chain.split_first().ok_or("there is no certificate")?;
        let verified = match is_server {
            true => self.verify_server(leaf, intermediates, UnixTime::now()),
            false => {
                self.clients.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
            }
        };
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(error) => certificate_problem(&error),
            other => other.to_string(),
        })?;
        Identity::from_certificate(leaf)
    }

    fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let leaf = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
    }
}

/// Leaves out the host name. The role is checked after the handshake, before anything is sent.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_server(leaf, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn certificate_problem(error: &CertificateError) -> String {
    let at = |time: &UnixTime| date(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("it expired at {}; renew it", at(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("it is not valid before {}; check the clocks", at(not_before))
        }
        // A CA with the same name and another key results in a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "it was issued by another CA than those in ca.crt".into()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "it lacks an extended key usage: every role needs client authentication, and \
             coordinators and servers also need server authentication"
                .into()
        }
        other => format!(
            "it must be an X.509 version 3 certificate with CA:FALSE and an extended key usage \
             ({other})"
        ),
    }
}

/// Replaces an error of rustls with a [`Refusal`] that says what to do.
pub(super) fn explain(error: io::Error) -> io::Error {
    use AlertDescription::{BadCertificate, CertificateExpired, DecryptError, UnknownCA};
    let Some(cause) = error.get_ref().and_then(|inner| inner.downcast_ref()) else { return error };
    let refused = |why| format!("the peer refused the certificate of this process: {why}");
    let reason = match cause {
        rustls::Error::InvalidCertificate(error) => untrusted(&certificate_problem(error)),
        rustls::Error::NoCertificatesPresented => "the peer sent no certificate".into(),
        rustls::Error::AlertReceived(UnknownCA | BadCertificate | DecryptError) => {
            refused("it was issued by another CA than those that the peer trusts")
        }
        rustls::Error::AlertReceived(CertificateExpired) => {
            refused("it has expired or is not valid yet; renew it, and check the clocks")
        }
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            format!("the peer does not use TLS; pass no TLS directory, and unset {DIR_VARIABLE}")
        }
        other => format!("TLS failed: {other}"),
    };
    Refusal(reason).into()
}

pub(super) fn untrusted(problem: &str) -> String {
    format!("the certificate of the peer is not trusted: {problem}")
}

fn date(time: SystemTime) -> String {
    DateTime::from_system_time(time).map_or_else(|_| "an unknown time".into(), |at| at.to_string())
}

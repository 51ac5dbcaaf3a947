//! A certificate authority in a directory, for development and small clusters.
//!
//! `DIR/ca` holds the CA. Every other subdirectory is a TLS directory for one identity.

use std::fs::{self, DirBuilder};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use downpour_proto::access::{Identity, JOB_URI, ROLE_URI, Role};
use downpour_proto::transport::tls::FILES;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// The default lifetime of a certificate.
pub const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The lifetime of the CA, and so the longest useful lifetime of a certificate.
pub const CA_LIFETIME: Duration = YEAR.saturating_mul(10);
/// Certificates are valid from this long ago, because clocks differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60 * 60);
/// The bytes before a private key in its DER encoding (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 46, 2, 1, 0, 0x30, 5, 6, 3, 0x2B, 0x65, 0x70, 4, 34, 4, 32];
const CA_DIR: &str = "ca";
const CA_KEY: &str = "ca.key";

/// A CA and its directory.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA in `dir`, and one certificate per role in `dir/ROLE` that is valid for `valid`.
    ///
    /// # Errors
    /// Fails if `dir` already has a CA or cannot be written.
    pub fn init(dir: &Path, valid: Duration) -> Result<Authority> {
        let ca = dir.join(CA_DIR);
        let mut taken = [CA_DIR].into_iter().chain(Role::ALL.map(Role::name));
        if let Some(name) = taken.find(|name| dir.join(name).exists()) {
            return Err(anyhow!(
                "{} already exists; run `psctl certs renew {}`, or choose another directory",
                dir.join(name).display(),
                downpour_platform::shell_word(dir.display())
            ));
        }
        let key = KeyPair::generate()?;
        let certificate = ca_parameters().self_signed(&key)?.pem();
        write(&ca, &[(CA_KEY, &key.serialize_pem()), (FILES[0], &certificate)])?;
        let authority = Authority::open(dir)?;
        authority.issue_roles(valid)?;
        Ok(authority)
    }

    /// Writes one certificate per role to `dir/ROLE`. All machines with the same `seed` trust each
    /// other, because it is the Ed25519 key of their CAs.
    pub(crate) fn derive(dir: &Path, seed: &[u8]) -> Result<()> {
        let key = KeyPair::try_from([&ED25519_PKCS8_PREFIX[..], seed].concat())?;
        let certificate = ca_parameters().self_signed(&key)?.pem();
        let issuer = Issuer::new(ca_parameters(), key);
        Authority { dir: dir.to_owned(), certificate, issuer }.issue_roles(CA_LIFETIME)
    }

    fn issue_roles(&self, valid: Duration) -> Result<()> {
        let expires = SystemTime::now() + valid;
        for role in Role::ALL {
            let identity = Identity { name: role.name().into(), role, jobs: Vec::new(), expires };
            self.issue(role.name(), &identity)?;
        }
        Ok(())
    }

    /// Opens the CA that [`Authority::init`] created in `dir`.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn open(dir: &Path) -> Result<Authority> {
        let read = |name: &str| {
            let path = dir.join(CA_DIR).join(name);
            fs::read_to_string(&path).with_context(|| {
                format!("cannot read {}, which `psctl certs init` creates", path.display())
            })
        };
        let key = KeyPair::from_pem(&read(CA_KEY)?).context("cannot parse the key of the CA")?;
        let issuer = Issuer::new(ca_parameters(), key);
        Ok(Authority { dir: dir.to_owned(), certificate: read(FILES[0])?, issuer })
    }

    /// Writes a new key and a certificate for `identity` to the subdirectory `name`.
    ///
    /// # Errors
    /// Fails if the identity is invalid or the files cannot be written.
    pub fn issue(&self, name: &str, identity: &Identity) -> Result<()> {
        ensure!(name != CA_DIR, "the name {CA_DIR:?} is that of the CA; choose another one");
        let mut parameters = parameters(&identity.name, identity.expires);
        let jobs = identity.jobs.iter().map(|job| format!("{JOB_URI}{job}"));
        for uri in jobs.chain([format!("{ROLE_URI}{}", identity.role)]) {
            parameters.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(identity.role, Role::Coordinator | Role::Server) {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            // Downpour ignores host names, but tools such as grpcurl need one to check.
            parameters.subject_alt_names.push(SanType::DnsName("downpour".try_into()?));
        }
        parameters.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = parameters.signed_by(&key, &self.issuer)?;
        Identity::from_certificate(certificate.der()).map_err(anyhow::Error::msg)?;
        // While a CA is being replaced, the directory trusts another one too.
        let dir = self.dir.join(name);
        let trusted = fs::read_to_string(dir.join(FILES[0])).ok();
        let trusted = trusted.filter(|trusted| trusted.contains(self.certificate.trim()));
        let trusted = trusted.as_ref().unwrap_or(&self.certificate);
        let files = [trusted, &certificate.pem(), &key.serialize_pem()];
        write(&dir, &[0, 1, 2].map(|index| (FILES[index], files[index])))
    }

    /// Replaces every key and certificate with new ones that are valid for `valid`.
    ///
    /// # Errors
    /// Fails if a certificate cannot be read or written.
    pub fn renew(&self, valid: Duration) -> Result<()> {
        let expires = SystemTime::now() + valid;
        let mut issued = list(&self.dir)?.into_iter();
        issued.try_for_each(|(name, old)| self.issue(&name, &Identity { expires, ..old }))
    }
}

/// Returns the name and the identity of each TLS directory in `dir`, sorted by name.
///
/// # Errors
/// Fails if the directory or a certificate cannot be read.
pub fn list(dir: &Path) -> Result<Vec<(String, Identity)>> {
    let mut issued = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path().join(FILES[1]);
        if path.is_file() {
            let identity = CertificateDer::from_pem_file(&path)
                .map_err(|error| error.to_string())
                .and_then(|certificate| Identity::from_certificate(&certificate))
                .map_err(|problem| anyhow!("cannot use {}: {problem}", path.display()))?;
            issued.push((entry.file_name().to_string_lossy().into_owned(), identity));
        }
    }
    issued.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(issued)
}

fn parameters(common_name: &str, expires: SystemTime) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.not_before = (expires.min(SystemTime::now()) - CLOCK_SKEW).into();
    parameters.not_after = expires.into();
    parameters
}

fn ca_parameters() -> CertificateParams {
    let mut parameters = parameters("Downpour development CA", SystemTime::now() + CA_LIFETIME);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

/// Replaces each file atomically with one that only its owner can read.
fn write(dir: &Path, files: &[(&str, &String)]) -> Result<()> {
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        files.iter().try_for_each(|(name, text)| {
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(text.as_bytes())?;
            file.persist(dir.join(name)).map(drop).map_err(std::io::Error::from)
        })
    };
    write().with_context(|| format!("cannot write to {}", dir.display()))
}

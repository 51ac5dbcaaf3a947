//! The secret from which the nodes of a run derive their certificates.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use ring::hmac;
use ring::rand::{SystemRandom, generate};

pub(crate) const VARIABLE: &str = "DOWNPOUR_SECRET";
const BYTES_MIN: usize = 16;

/// A secret that all nodes of a run know. Its debug output does not show it.
#[derive(Debug)]
pub struct Secret(hmac::Key);

impl Secret {
    /// Returns a secret that no other process knows.
    pub fn random() -> Result<Self> {
        Self::new(&random_bytes()?, "a new secret")
    }

    /// Reads `file`, or else `DOWNPOUR_SECRET`, or else `~/.config/downpour/secret`, which is
    /// created if necessary.
    ///
    /// # Errors
    /// Fails if the secret is short, or if all users may access its file.
    pub fn load(file: Option<&Path>) -> Result<Self> {
        if let Some(file) = file {
            return Self::read(file);
        }
        if let Some(text) = env::var_os(VARIABLE) {
            return Self::new(text.as_encoded_bytes(), VARIABLE);
        }
        let dir = env::home_dir()
            .context("HOME is not set; pass --secret-file")?
            .join(".config/downpour");
        let file = dir.join("secret");
        if !file.exists() {
            create(&dir, &file)
                .with_context(|| format!("cannot create {}; pass --secret-file", file.display()))?;
        }
        Self::read(&file)
    }

    fn read(file: &Path) -> Result<Self> {
        let name = file.display().to_string();
        let bytes = fs::read(file).with_context(|| format!("cannot read the secret {name}"))?;
        let is_private = file.metadata()?.permissions().mode() & 0o006 == 0;
        ensure!(is_private, "all users can access the secret {name}; run `chmod 600 {name}`");
        Self::new(&bytes, &name)
    }

    fn new(bytes: &[u8], source: &str) -> Result<Self> {
        let bytes = bytes.trim_ascii();
        ensure!(
            bytes.len() >= BYTES_MIN,
            "{source} has fewer than {BYTES_MIN} bytes; use the output of `openssl rand -hex 32`"
        );
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, bytes)))
    }

    /// Returns 32 bytes that reveal neither the secret nor the key of another run.
    pub(crate) fn key_of(&self, run: &str) -> hmac::Tag {
        hmac::sign(&self.0, run.as_bytes())
    }
}

fn random_bytes() -> Result<[u8; 32]> {
    Ok(generate(&SystemRandom::new()).ok().context("the system has no random numbers")?.expose())
}

/// All nodes with a shared home directory do this at once, and the first one's file stays.
fn create(dir: &Path, file: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let mut staged = tempfile::NamedTempFile::new_in(dir)?;
    random_bytes()?.iter().try_for_each(|byte| write!(staged, "{byte:02x}"))?;
    staged.as_file().sync_all()?;
    match staged.persist_noclobber(file) {
        Err(failure) if failure.error.kind() != ErrorKind::AlreadyExists => Err(failure.into()),
        _ => Ok(()),
    }
}

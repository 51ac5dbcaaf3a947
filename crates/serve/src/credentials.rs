//! The server's certificate, and what it accepts from clients. All files may change while it runs.

use std::path::Path;

use anyhow::{Context as _, ensure};
use http::{HeaderMap, StatusCode, header};
use subtle::ConstantTimeEq as _;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::tls;

/// The contents of each configured file, or `None` if it cannot be read.
pub(crate) type Contents = Vec<Option<Vec<u8>>>;

pub(crate) struct Credentials {
    pub(crate) tls: Option<TlsAcceptor>,
    pub(crate) peer_tls: Option<TlsConnector>,
    /// Empty if clients need no token.
    tokens: Vec<String>,
}

impl Credentials {
    pub(crate) fn load(config: &Config) -> anyhow::Result<Self> {
        let files = config.tls_cert.as_ref().zip(config.tls_key.as_ref());
        let tls =
            files.map(|(cert, key)| tls::acceptor(cert, key, config.tls_client_ca.as_deref()));
        let tokens = config.token_file.as_deref().map(read_tokens).transpose()?;
        let peer_files = files.zip(config.tls_peer_ca.as_ref());
        let peer_tls = peer_files.map(|((cert, key), peer_ca)| tls::connector(cert, key, peer_ca));
        Ok(Self {
            tls: tls.transpose()?,
            peer_tls: peer_tls.transpose()?,
            tokens: tokens.unwrap_or_default(),
        })
    }

    /// Returns the token that this server sends to its peers.
    pub(crate) fn peer_token(&self) -> Option<&str> {
        self.tokens.first().map(String::as_str)
    }

    /// Reads the files, to notice a change. Kubernetes swaps links, so their times do not tell.
    pub(crate) fn contents(config: &Config) -> Contents {
        let paths = [
            &config.tls_cert,
            &config.tls_key,
            &config.tls_client_ca,
            &config.tls_peer_ca,
            &config.token_file,
        ];
        paths.into_iter().flatten().map(|path| std::fs::read(path).ok()).collect()
    }

    pub(crate) fn check_token(&self, headers: &HeaderMap) -> Result<()> {
        let given = || {
            let (scheme, token) =
                headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then_some(token.trim().as_bytes())
        };
        let is_known = |given| self.tokens.iter().any(|token| token.as_bytes().ct_eq(given).into());
        if self.tokens.is_empty() || given().is_some_and(is_known) {
            return Ok(());
        }
        let message =
            "the request has no valid token; send the header `Authorization: Bearer TOKEN`";
        Err(Error::new(StatusCode::UNAUTHORIZED, message))
    }
}

fn read_tokens(path: &Path) -> anyhow::Result<Vec<String>> {
    let file = format!("{} (--token-file)", path.display());
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {file}"))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let tokens = Vec::from_iter(lines.map(String::from));
    let is_token = |token: &String| token.bytes().all(|byte| byte.is_ascii_graphic());
    ensure!(
        !tokens.is_empty() && tokens.iter().all(is_token),
        "{file} must have one token on each line, of ASCII characters and without spaces"
    );
    Ok(tokens)
}

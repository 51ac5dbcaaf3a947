//! The server's certificate, and what it accepts from clients. All files may change while it runs.

use std::path::{Path, PathBuf};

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
    /// `None` without `--token-file`.
    tokens: Option<Tokens>,
}

/// The lines of `--token-file`. Peers have their own tokens, because they may read raw rows.
#[derive(Debug, Default)]
struct Tokens {
    /// Empty if the certificate of a client is enough.
    clients: Vec<String>,
    peers: Vec<String>,
}

impl Credentials {
    pub(crate) fn load(config: &Config) -> anyhow::Result<Self> {
        let files = config.tls_cert.as_ref().zip(config.tls_key.as_ref());
        let tls =
            files.map(|(cert, key)| tls::acceptor(cert, key, config.tls_client_ca.as_deref()));
        let tokens = (!config.token_file.is_empty()).then(|| read_tokens(config));
        let peer_files = files.zip(config.tls_peer_ca.as_ref());
        let peer_tls = peer_files.map(|((cert, key), peer_ca)| tls::connector(cert, key, peer_ca));
        Ok(Self {
            tls: tls.transpose()?,
            peer_tls: peer_tls.transpose()?,
            tokens: tokens.transpose()?,
        })
    }

    /// Returns the token that this server sends to its peers.
    pub(crate) fn peer_token(&self) -> Option<&str> {
        self.tokens.as_ref()?.peers.first().map(String::as_str)
    }

    /// Reads the files, to notice a change. Kubernetes swaps links, so their times do not tell.
    pub(crate) fn contents(config: &Config) -> Contents {
        let tls = [&config.tls_cert, &config.tls_key, &config.tls_client_ca, &config.tls_peer_ca];
        let tls = tls.into_iter().flatten().map(PathBuf::as_path);
        let paths = tls.chain(config.token_file.iter().map(Path::new));
        paths.map(|path| std::fs::read(path).ok()).collect()
    }

    pub(crate) fn check_token(&self, headers: &HeaderMap) -> Result<()> {
        let clients = self.tokens.as_ref().map(|tokens| &tokens.clients);
        if clients.is_none_or(|tokens| tokens.is_empty() || has_token(headers, tokens)) {
            return Ok(());
        }
        let message =
            "the request has no valid token; send the header `Authorization: Bearer TOKEN`";
        Err(Error::new(StatusCode::UNAUTHORIZED, message))
    }

    pub(crate) fn check_peer_token(&self, headers: &HeaderMap) -> Result<()> {
        if self.tokens.as_ref().is_none_or(|tokens| has_token(headers, &tokens.peers)) {
            return Ok(());
        }
        let message = "the request has no valid token of a peer; give all servers of the group the \
            same line `peer TOKEN` in --token-file";
        Err(Error::new(StatusCode::UNAUTHORIZED, message))
    }
}

fn has_token(headers: &HeaderMap, tokens: &[String]) -> bool {
    let given = || {
        let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim().as_bytes())
    };
    given().is_some_and(|given| tokens.iter().any(|token| token.as_bytes().ct_eq(given).into()))
}

fn read_tokens(config: &Config) -> anyhow::Result<Tokens> {
    let mut texts = Vec::new();
    for path in &config.token_file {
        let text = std::fs::read_to_string(path);
        let text = text.with_context(|| format!("cannot read {path} (--token-file)"))?;
        // The peers' file alone would let in every client that has a certificate.
        ensure!(!text.trim().is_empty(), "{path} (--token-file) must have one token on each line");
        texts.push(text);
    }
    let file = format!("{} (--token-file)", config.token_file.join(" with "));
    parse_tokens(&texts.join("\n"), &file, config)
}

fn parse_tokens(text: &str, file: &str, config: &Config) -> anyhow::Result<Tokens> {
    let mut tokens = Tokens::default();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match line.strip_prefix("peer ") {
            Some(token) => tokens.peers.push(token.trim().into()),
            None => tokens.clients.push(line.into()),
        }
    }
    let Tokens { clients, peers } = &tokens;
    // `peer` alone is a line whose token a script has failed to fill in.
    let is_token =
        |token: &String| token != "peer" && token.bytes().all(|byte| byte.is_ascii_graphic());
    let is_closed = !clients.is_empty() || (config.tls_client_ca.is_some() && !peers.is_empty());
    ensure!(
        is_closed && clients.iter().chain(peers).all(is_token),
        "{file} must have one token on each line, of ASCII characters and without spaces, and at \
         least one of them for clients"
    );
    ensure!(
        config.peers.is_empty() || !peers.is_empty(),
        "{file} has no token for --peers; add a line `peer TOKEN` with a token that no client has"
    );
    ensure!(
        !peers.iter().any(|token| clients.contains(token)),
        "{file} has the same token for clients and peers; give the peers their own"
    );
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_needs_a_token_that_no_client_has() {
        let group = Config { peers: vec!["a:1".into()], ..Config::default() };
        let tokens = parse_tokens("one\npeer two\npeer three\n", "file", &group).unwrap();
        assert_eq!(tokens.clients, ["one"]);
        assert_eq!(tokens.peers, ["two", "three"]);
        for text in ["", "one", "peer two", "one\npeer one", "peer \npeer two", "one\npeer t w"] {
            assert!(parse_tokens(text, "file", &group).is_err(), "{text:?}");
        }
        let with_certificates = Config { tls_client_ca: Some("ca.pem".into()), ..group };
        assert!(parse_tokens("peer two", "file", &with_certificates).is_ok());
    }
}

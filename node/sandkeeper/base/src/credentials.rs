//! The global options for TLS and authentication.

use std::fmt;
use std::net::IpAddr;
use std::path::{self, Path, PathBuf};

use clap::{ArgMatches, Args};
use sandkeeper_client::ClientBuilder;
use sandkeeper_vocabulary::tokens;

use crate::contexts::{self, Saved, SavedLogin};
use crate::error::CliError;
use crate::{parse, text_file};

/// The largest token file in bytes. A token has about a hundred.
pub(crate) const MAX_TOKEN_FILE: u64 = 64 * 1024;

/// How to connect and authenticate.
#[derive(Args, Clone, Debug, Default)]
pub struct Credentials {
    /// Connect with TLS, and trust the CA certificates in this PEM file
    #[arg(long, global = true, env = "SANDKEEPER_CA_FILE", value_name = "FILE", hide_env_values = true)]
    pub ca_file: Option<PathBuf>,
    /// Connect with TLS, and trust the system's root certificates unless --ca-file is set
    #[arg(long, global = true, env = "SANDKEEPER_TLS", value_parser = parse::boolean, hide_env_values = true)]
    pub tls: bool,
    /// Authenticate with this token. Prefer the variable or --token-file, because other users can see arguments
    #[arg(long, global = true, env = "SANDKEEPER_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: Option<Secret>,
    /// Authenticate with the token in this file
    #[arg(long, global = true, env = "SANDKEEPER_TOKEN_FILE", value_name = "FILE", hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// Sign in with the JWT of a CI job or a Kubernetes service account in this file. A token takes precedence
    #[arg(long, global = true, env = "SANDKEEPER_JWT_FILE", value_name = "FILE", hide_env_values = true)]
    pub jwt_file: Option<PathBuf>,
    /// Connect with TLS, and authenticate with the client certificate in this PEM file. A token takes precedence
    #[arg(long, global = true, env = "SANDKEEPER_CERT_FILE", value_name = "FILE", hide_env_values = true)]
    pub cert_file: Option<PathBuf>,
    /// PEM file with the private key of --cert-file
    #[arg(long, global = true, env = "SANDKEEPER_KEY_FILE", value_name = "FILE", hide_env_values = true)]
    pub key_file: Option<PathBuf>,
    /// The CA certificates of a context, which `ca_file` overrides.
    #[arg(skip)]
    ca: Option<String>,
    /// Whether the token comes from a context. Only that context's servers and gateway may get it.
    #[arg(skip)]
    pub is_saved: bool,
    /// Set if the token is a login.
    #[arg(skip)]
    pub login: Option<SavedLogin>,
}

impl From<Saved> for Credentials {
    fn from(Saved { tls, token, cert_file, key_file, ca, login, .. }: Saved) -> Self {
        Self {
            ca_file: None,
            tls,
            token: token.map(Secret),
            token_file: None,
            jwt_file: None,
            cert_file,
            key_file,
            ca,
            is_saved: true,
            login,
        }
    }
}

/// A token, which `Debug` does not show.
#[derive(Clone)]
struct Secret(String);

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Credentials {
    /// The IDs of the options.
    pub const OPTIONS: [&str; 7] =
        ["ca_file", "tls", "token", "token_file", "jwt_file", "cert_file", "key_file"];

    /// TLS with this CA, and a token.
    pub fn from_token(ca_file: PathBuf, token: String) -> Self {
        Self { ca_file: Some(ca_file), token: Some(Secret(token)), ..Self::default() }
    }

    /// Drops a token from the environment if the command line names another credential.
    pub(crate) fn prefer_flags(&mut self, matches: &ArgMatches) {
        let [token, token_file, jwt_file, cert_file] =
            ["token", "token_file", "jwt_file", "cert_file"].map(|id| matches.value_source(id));
        // A flag ranks above a variable.
        let highest = token.max(token_file).max(jwt_file).max(cert_file);
        if token < highest {
            self.token = None;
        }
        if token_file < highest {
            self.token_file = None;
        }
        if jwt_file < highest || self.has_token() {
            self.jwt_file = None;
        }
    }

    /// Takes from `other` what is not set here. A token or a certificate here replaces both of those in `other`.
    pub fn fall_back_to(&mut self, other: Self) {
        self.tls |= other.uses_tls();
        if !self.authenticates() {
            self.token = other.token;
            self.token_file = other.token_file;
            self.cert_file = other.cert_file;
            self.is_saved = other.is_saved;
            self.login = other.login;
        }
        self.ca_file = self.ca_file.take().or(other.ca_file);
        self.ca = self.ca.take().or(other.ca);
        let needs_key = self.cert_file.is_some();
        self.key_file = self.key_file.take().or(other.key_file.filter(|_| needs_key));
    }

    /// Returns the token. A token file is read now and not again, because it may be a pipe.
    pub fn load_token(&mut self) -> Result<Option<String>, CliError> {
        // A token in place of a path stays, so that `apply` reports it without printing it.
        let file = self.token_file.take_if(|file| self.token.is_none() && !is_token(&file.to_string_lossy()));
        if let Some(file) = file {
            self.token = Some(Secret(read_token(&file)?));
        }
        Ok(self.token.as_ref().map(|Secret(token)| token.clone()))
    }

    /// Returns the CA certificates. A CA file is read now and not again, because a context outlives it.
    pub fn load_ca(&mut self) -> Result<Option<String>, CliError> {
        let file = self.ca_file.take_if(|file| !is_token(&file.to_string_lossy()));
        if let Some(file) = file {
            let text = text_file::read(&file, contexts::MAX_FILE);
            self.ca = Some(text.map_err(|error| CliError::Usage(format!("CA file: {error:#}")))?);
        }
        Ok(self.ca.clone())
    }

    /// Authenticates with this token, and with nothing else.
    pub fn set_token(&mut self, token: String) {
        self.token = Some(Secret(token));
        self.token_file = None;
        self.jwt_file = None;
        self.cert_file = None;
        self.key_file = None;
        self.login = None;
    }

    /// Forgets a context's login, and returns it.
    pub fn take_login(&mut self) -> Option<SavedLogin> {
        let login = self.login.take()?;
        self.token = None;
        Some(login)
    }

    /// A context without servers, after [`Self::load_token`] and [`Self::load_ca`]. A client certificate stays in its
    /// files, where it is renewed.
    pub fn into_saved(self) -> Result<Saved, CliError> {
        Ok(Saved {
            tls: self.uses_tls(),
            token: self.token.map(|Secret(token)| token.trim().to_owned()),
            cert_file: self.cert_file.map(path::absolute).transpose()?,
            key_file: self.key_file.map(path::absolute).transpose()?,
            ca: self.ca,
            login: self.login,
            ..Saved::default()
        })
    }

    /// Whether calls carry a token or a client certificate.
    pub fn authenticates(&self) -> bool {
        self.has_token() || self.jwt_file.is_some() || self.cert_file.is_some()
    }

    /// Whether connections use TLS.
    pub fn uses_tls(&self) -> bool {
        self.tls || self.ca_file.is_some() || self.ca.is_some() || self.cert_file.is_some()
    }

    /// Whether a call to `address` would send a token over the network in plain text.
    pub fn exposes_token(&self, address: &str) -> bool {
        (self.has_token() || self.jwt_file.is_some()) && !self.uses_tls() && !is_loopback(address)
    }

    fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Configures a client. This reads the token file.
    pub fn apply(&self, mut builder: ClientBuilder) -> Result<ClientBuilder, CliError> {
        let usage = |message: &str| Err(CliError::Usage(message.to_owned()));
        // The error for a missing file would print the token.
        let files = [&self.ca_file, &self.token_file, &self.cert_file, &self.key_file];
        if files.into_iter().flatten().any(|path| is_token(&path.to_string_lossy()) && !path.exists()) {
            return usage("a token was given in place of a file; pass it with --token or SANDKEEPER_TOKEN");
        }
        if self.tls {
            builder = builder.tls();
        }
        if let Some(ca_file) = &self.ca_file {
            builder = builder.ca_file(ca_file);
        } else if let Some(ca) = &self.ca {
            builder = builder.ca_pem(ca);
        }
        builder = match (&self.cert_file, &self.key_file) {
            (Some(certificate), Some(key)) => builder.certificate_files(certificate, key),
            (Some(_), None) => {
                return usage("the client certificate has no key; set --key-file or SANDKEEPER_KEY_FILE");
            }
            (None, Some(_)) => {
                return usage("the key has no certificate; set --cert-file or SANDKEEPER_CERT_FILE");
            }
            (None, None) => builder,
        };
        match (&self.token, &self.token_file) {
            (Some(_), Some(_)) => usage(
                "both a token and a token file are set; use only one of --token (SANDKEEPER_TOKEN) and --token-file \
                 (SANDKEEPER_TOKEN_FILE)",
            ),
            (Some(Secret(token)), None) => Ok(builder.token(token)),
            (None, Some(file)) => Ok(builder.token(read_token(file)?)),
            (None, None) => Ok(builder),
        }
    }
}

/// Whether `text` has the prefix of a token's secret, and so must not be repeated in a message.
pub fn is_token(text: &str) -> bool {
    [tokens::API_PREFIX, tokens::JOIN_PREFIX, sandkeeper_client::text::E2B_KEY_PREFIX]
        .iter()
        .any(|prefix| text.starts_with(prefix))
}

/// The text of a token file.
pub fn read_token(file: &Path) -> Result<String, CliError> {
    text_file::read(file, MAX_TOKEN_FILE).map_err(|error| CliError::Usage(format!("token file: {error:#}")))
}

fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_exposed_without_tls_beyond_loopback() {
        let plain = Credentials { token: Some(Secret("skt_abc".into())), ..Credentials::default() };
        for address in ["127.0.0.1:1", "127.8.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1"] {
            assert!(!plain.exposes_token(address), "{address}");
        }
        for address in ["192.0.2.1:1", "[2001:db8::1]:1", "localhost.example:1"] {
            assert!(plain.exposes_token(address), "{address}");
            assert!(!Credentials { tls: true, ..plain.clone() }.exposes_token(address));
            assert!(!Credentials::default().exposes_token(address));
        }
        assert!(!format!("{plain:?}").contains("skt_abc"));
    }
}

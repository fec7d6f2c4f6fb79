//! TLS to clients, with the settings that Redis has for it.

use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use tokio_rustls::rustls::server::{ServerConfig, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{DEFAULT_VERSIONS, SupportedProtocolVersion};

use super::files::{Flaw, Identity, Part, authorities};
use super::trust::{ClientVerifier, Listed};
use super::{Loaded, Settings, Tls, provider};

/// TLS to clients.
pub type ServerTls = Tls<ServerSettings>;

/// How weft speaks TLS to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    /// weft's certificate.
    pub identity: Identity,
    /// The authorities of clients' certificates. Needed unless `auth_clients` is `No`.
    pub ca_cert_file: Option<PathBuf>,
    /// Whether clients need a certificate.
    pub auth_clients: AuthClients,
    /// Which versions clients may use.
    pub protocols: Protocols,
}

/// Whether a client needs a certificate, as Redis's `tls-auth-clients`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthClients {
    /// It must have one.
    Yes,
    /// It is not asked for one.
    No,
    /// It may have one, which must then be valid.
    Optional,
}

/// Versions of TLS, as Redis's `tls-protocols`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// `TLSv1.2 TLSv1.3`
    All,
    /// `TLSv1.2`
    Tls12,
    /// `TLSv1.3`
    Tls13,
}

static ONLY_TLS12: [&SupportedProtocolVersion; 1] = [&TLS12];
static ONLY_TLS13: [&SupportedProtocolVersion; 1] = [&TLS13];

impl Protocols {
    fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::All => DEFAULT_VERSIONS,
            Self::Tls12 => &ONLY_TLS12,
            Self::Tls13 => &ONLY_TLS13,
        }
    }
}

impl FromStr for Protocols {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (mut tls12, mut tls13) = (false, false);
        for word in text.split_ascii_whitespace() {
            match word.to_ascii_lowercase().as_str() {
                "tlsv1.2" => tls12 = true,
                "tlsv1.3" => tls13 = true,
                _ => return Err(()),
            }
        }
        match (tls12, tls13) {
            (true, true) => Ok(Self::All),
            (true, false) => Ok(Self::Tls12),
            (false, true) => Ok(Self::Tls13),
            (false, false) => Err(()),
        }
    }
}

impl Display for Protocols {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::All => "TLSv1.2 TLSv1.3",
            Self::Tls12 => "TLSv1.2",
            Self::Tls13 => "TLSv1.3",
        })
    }
}

impl Settings for ServerSettings {
    type Config = ServerConfig;

    fn files(&self) -> Vec<&Path> {
        self.identity.files().into_iter().chain(self.ca_cert_file.as_deref()).collect()
    }

    fn load(&self) -> Result<Loaded<ServerConfig>, Flaw> {
        let (key, validity) = self.identity.load()?;
        let builder = ServerConfig::builder_with_provider(provider(Part::Certificate)?)
            .with_protocol_versions(self.protocols.versions())
            .map_err(|error| Flaw::new(Part::Certificate, error.to_string(), "name other versions in `tls_protocols`"))?;
        let builder = match (self.auth_clients, &self.ca_cert_file) {
            (AuthClients::No, _) => builder.with_no_client_auth(),
            (AuthClients::Yes | AuthClients::Optional, None) => {
                let remedy = "name the file with the authorities' certificates, or set `tls_auth_clients: no`";
                return Err(Flaw::new(Part::Authorities, "it is needed to check the certificates of clients", remedy));
            }
            (whether, Some(path)) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(authorities(path)?, provider(Part::Certificate)?);
                let verifier = if whether == AuthClients::Optional { verifier.allow_unauthenticated() } else { verifier };
                let chains = verifier.build().map_err(|error| Flaw::new(Part::Authorities, error.to_string(), "name another file"))?;
                builder.with_client_cert_verifier(Arc::new(ClientVerifier { chains, listed: Listed::read(Some(path))? }))
            }
        };
        let config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        Ok(Loaded { config: Arc::new(config), validity })
    }
}

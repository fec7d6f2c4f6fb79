//! TLS to PostgreSQL. `sslmode` means what it means to libpq: only `verify-ca`, `verify-full` or an `sslrootcert` check the certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use weft_settings::tls::{self, ClientSettings, ClientTls, Flaw, Identity, Part, ShardName};

/// The TLS settings of a database's address.
#[derive(Clone)]
pub(super) struct TlsSettings {
    pub(super) mode: SslMode,
    verifies: bool,
    files: ClientSettings,
}

impl TlsSettings {
    /// From the values of `sslmode`, `sslrootcert`, `sslcert` and `sslkey`.
    pub(super) fn new(mode: Option<&str>, roots: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Result<Self> {
        let uses_system = roots.as_deref() == Some(Path::new("system"));
        let ca_cert_file = roots.filter(|_| !uses_system);
        let word = mode.unwrap_or(if uses_system { "verify-full" } else { "prefer" });
        let mode = match word {
            "disable" => SslMode::Disable,
            "allow" | "prefer" if tls::provider(Part::Authorities).is_err() => SslMode::Disable,
            "allow" | "prefer" => SslMode::Prefer,
            "require" | "verify-ca" | "verify-full" => SslMode::Require,
            _ => bail!("sslmode must be disable, prefer, require, verify-ca or verify-full"),
        };
        // Any host can get some certificate from a public authority.
        if word != "verify-full" && (uses_system || word == "verify-ca" && ca_cert_file.is_none()) {
            bail!("the system's authorities need sslmode=verify-full, and verify-ca needs a file as sslrootcert");
        }
        let identity = match (cert, key) {
            (Some(cert_file), Some(key_file)) => Some(Identity { cert_file, key_file }),
            (None, None) => None,
            _ => bail!("sslcert and sslkey need each other"),
        };
        let verifies = word == "verify-full" || ca_cert_file.is_some();
        let server_name = if word == "verify-full" { ShardName::Host } else { ShardName::Any };
        let settings = Self { mode, verifies, files: ClientSettings { identity, ca_cert_file, server_name } };
        settings.load()?;
        Ok(settings)
    }

    /// Reads the files, so that each new connection uses their current content. `None` if TLS is disabled.
    pub(super) fn load(&self) -> Result<Option<MakeRustlsConnect>> {
        let mut config = match self.mode {
            SslMode::Disable => return Ok(None),
            _ if self.verifies => Arc::unwrap_or_clone(ClientTls::new(self.files.clone()).map_err(explain)?.current()),
            _ => self.without_verification()?,
        };
        // A server needs this for `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Some(MakeRustlsConnect::new(config)))
    }

    fn without_verification(&self) -> Result<ClientConfig> {
        let provider = tls::provider(Part::Authorities).map_err(|flaw| anyhow!("{flaw}"))?;
        let verifier = AnyCertificate(provider.signature_verification_algorithms.supported_schemes());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        Ok(match &self.files.identity {
            Some(identity) => {
                let (key, _) = identity.load().map_err(explain)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
            None => builder.with_no_client_auth(),
        })
    }
}

fn explain(flaw: Flaw) -> anyhow::Error {
    let key = match flaw.part {
        Part::Certificate => "sslcert",
        Part::Key => "sslkey",
        Part::Authorities => "sslrootcert",
    };
    anyhow!("{key}: {}", flaw.problem)
}

/// For the modes that encrypt, but do not authenticate the server.
#[derive(Debug)]
struct AnyCertificate(Vec<SignatureScheme>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}

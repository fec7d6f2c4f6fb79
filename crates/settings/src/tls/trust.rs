//! Judges the certificates of shards and clients.
//!
//! `webpki` refuses two kinds that Redis takes: version 1, and an authority's own, as `openssl req -x509` makes it. weft accepts a
//! certificate of any kind that is itself listed as trusted. That gives its holder nothing new: a listed key may sign certificates anyway.
//! Its dates and its names still count, and the peer must prove that it has the key.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::key_of_version_1;
use super::files::{Flaw, Part, certificates};
use super::{Validity, provider};

/// The certificates in `tls_ca_cert_file`.
#[derive(Debug)]
pub(super) struct Listed {
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

type Signature = Result<HandshakeSignatureValid, Error>;

impl Listed {
    pub(super) fn read(file: Option<&Path>) -> Result<Self, Flaw> {
        let certificates = file.map(|file| certificates(file, Part::Authorities)).transpose()?.unwrap_or_default();
        Ok(Self { certificates, algorithms: provider(Part::Authorities)?.signature_verification_algorithms })
    }

    /// Accepts `certificate` in spite of `webpki`'s `refusal`, if it is listed and valid `now`.
    fn overrule(&self, refusal: Error, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let is_misused =
            matches!(refusal, Error::InvalidCertificate(CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }));
        if is_misused || !self.certificates.contains(certificate) {
            return Err(explained(refusal, certificate));
        }
        let validity = Validity::of([&certificate[..]]).ok_or(refusal)?;
        validity.check(UNIX_EPOCH + Duration::from_secs(now.as_secs())).map_err(|flaw| Error::General(flaw.to_string()))
    }

    fn tls12_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        let Some(key) = key_of_version_1(certificate) else {
            return crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms);
        };
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let mut algorithms = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme).flat_map(|(_, all)| *all);
        match algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn tls13_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        match key_of_version_1(certificate) {
            Some(key) => crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms),
            None => crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }
}

/// `refusal` with its remedy, where Redis would have taken the certificate.
fn explained(refusal: Error, certificate: &[u8]) -> Error {
    let cause = match &refusal {
        _ if key_of_version_1(certificate).is_some() => "is of X.509 version 1",
        Error::InvalidCertificate(CertificateError::Other(other)) if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) => {
            "is that of an authority (CA:TRUE)"
        }
        _ if is_nameless(&refusal) => "has no subject alternative name",
        _ => return refusal,
    };
    Error::General(format!("the peer's certificate {cause}; to trust it, list it itself in `tls_ca_cert_file`: cat peer.crt >> ca.crt"))
}

fn is_nameless(refusal: &Error) -> bool {
    matches!(refusal, Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }) if presented.is_empty())
}

/// Judges a shard's certificate.
#[derive(Debug)]
pub(super) struct ShardVerifier {
    pub(super) chains: Arc<WebPkiServerVerifier>,
    pub(super) listed: Listed,
    /// The authority is one of the file's, so the shard has a certificate that was made for this purpose.
    pub(super) takes_any_name: bool,
}

impl ServerCertVerifier for ShardVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.chains.verify_server_cert(certificate, between, name, ocsp, now) {
            Ok(_) => {}
            // The name is checked last.
            Err(Error::InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }))
                if self.takes_any_name => {}
            Err(refusal) => {
                self.listed.overrule(refusal, certificate, now)?;
                if !self.takes_any_name
                    && key_of_version_1(certificate).is_none()
                    && let Err(refusal) = verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
                    && !is_nameless(&refusal)
                {
                    return Err(refusal);
                }
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        self.listed.tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        self.listed.tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Judges a client's certificate.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) chains: Arc<dyn ClientCertVerifier>,
    pub(super) listed: Listed,
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chains.verify_client_cert(certificate, between, now);
        verified.or_else(|refusal| self.listed.overrule(refusal, certificate, now).map(|()| ClientCertVerified::assertion()))
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chains.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_tls12_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        self.listed.tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(&self, message: &[u8], certificate: &CertificateDer<'_>, signed: &DigitallySignedStruct) -> Signature {
        self.listed.tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

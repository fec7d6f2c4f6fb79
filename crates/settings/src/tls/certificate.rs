//! The fields of a certificate that `rustls` does not tell, or not for version 1.

use tokio_rustls::rustls::pki_types::SubjectPublicKeyInfoDer;

/// From `tbsCertificate` of RFC 5280.
pub(super) struct Certificate<'a> {
    /// Such a one has no extensions, so it names no host and no purpose.
    is_version_1: bool,
    /// The Unix time at which it becomes valid.
    pub(super) not_before: i64,
    /// The Unix time at which it expires.
    pub(super) not_after: i64,
    key: SubjectPublicKeyInfoDer<'a>,
}

impl<'a> Certificate<'a> {
    #[cfg(feature = "tls")]
    pub(super) fn read(der: &'a [u8]) -> Option<Self> {
        use x509_parser::nom::Parser as _;
        use x509_parser::prelude::{X509CertificateParser, X509Version};

        // The extensions are for `rustls` to judge.
        let (_, parsed) = X509CertificateParser::new().with_deep_parse_extensions(false).parse(der).ok()?;
        let fields = parsed.tbs_certificate;
        Some(Self {
            is_version_1: fields.version == X509Version::V1,
            not_before: fields.validity.not_before.timestamp(),
            not_after: fields.validity.not_after.timestamp(),
            key: fields.subject_pki.raw.into(),
        })
    }

    /// A build without TLS refuses every certificate anyway, and saves the time to compile the parser.
    #[cfg(not(feature = "tls"))]
    pub(super) fn read(_: &'a [u8]) -> Option<Self> {
        None
    }
}

/// The public key of `certificate`, if `rustls` cannot read it because of its version.
pub(super) fn key_of_version_1(certificate: &[u8]) -> Option<SubjectPublicKeyInfoDer<'_>> {
    Certificate::read(certificate).filter(|read| read.is_version_1).map(|read| read.key)
}

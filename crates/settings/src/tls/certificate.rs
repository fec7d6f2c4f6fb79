//! The fields of a certificate that `rustls` does not tell, or not for version 1.
//!
//! The crate `x509-cert` would judge the whole certificate, and rejects some with which weft works: those that are valid since before
//! 1970, and those with a serial number of more than 21 bytes.

use tokio_rustls::rustls::pki_types::SubjectPublicKeyInfoDer;

/// From `tbsCertificate` of RFC 5280.
pub(super) struct Certificate<'a> {
    /// Such a one has no extensions, so it names no host and no purpose.
    is_version_1: bool,
    /// Two times.
    pub(super) validity: &'a [u8],
    key: SubjectPublicKeyInfoDer<'a>,
}

impl<'a> Certificate<'a> {
    pub(super) fn read(der: &'a [u8]) -> Option<Self> {
        let (_, fields, _) = element(element(der)?.1)?;
        let skip = |fields: &'a [u8], count| (0..count).try_fold(fields, |fields, _| Some(element(fields)?.2));
        let is_version_1 = *fields.first()? != VERSION;
        // The version, the serial number, the algorithm and the issuer come first. The subject follows.
        let (_, validity, rest) = element(skip(fields, 4 - usize::from(is_version_1))?)?;
        let key = skip(rest, 1)?;
        Some(Self { is_version_1, validity, key: key[..key.len() - skip(key, 1)?.len()].into() })
    }
}

/// The public key of `certificate`, if `rustls` cannot read it because of its version.
pub(super) fn key_of_version_1(certificate: &[u8]) -> Option<SubjectPublicKeyInfoDer<'_>> {
    Certificate::read(certificate).filter(|read| read.is_version_1).map(|read| read.key)
}

const VERSION: u8 = 0xA0;

/// The first element of `der`: its tag, its content, and what follows it.
pub(super) fn element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&tag, rest) = der.split_first()?;
    let (&first, rest) = rest.split_first()?;
    let (len, rest) = match first {
        0..=0x7F => (usize::from(first), rest),
        // So many bytes with the length follow.
        0x81..=0x84 => {
            let (bytes, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(len)?;
    Some((tag, content, rest))
}

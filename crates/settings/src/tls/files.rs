//! Certificates and keys in PEM files, and what can be wrong with them, in words for operators.

use std::fmt::{self, Display, Formatter};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::{self, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys, RootCertStore};

use super::certificate::key_of_version_1;
use super::provider;
use super::validity::Validity;
use crate::encoding;

/// Why TLS settings cannot be used. It repeats nothing of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// Which setting is at fault.
    pub part: Part,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub remedy: String,
}

/// One of the TLS settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// `tls_cert_file`
    Certificate,
    /// `tls_key_file`
    Key,
    /// `tls_ca_cert_file`
    Authorities,
}

impl Part {
    /// The name of the setting.
    pub fn key(self) -> &'static str {
        match self {
            Self::Certificate => "tls_cert_file",
            Self::Key => "tls_key_file",
            Self::Authorities => "tls_ca_cert_file",
        }
    }
}

impl Flaw {
    pub(super) fn new(part: Part, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { part, problem: problem.into(), remedy: remedy.into() }
    }
}

impl Display for Flaw {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.remedy)
    }
}

/// A certificate of weft's own, and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The certificate, followed by those of the authorities between it and a known one.
    pub cert_file: PathBuf,
    /// The private key. It may be the same file.
    pub key_file: PathBuf,
}

impl Identity {
    pub(super) fn files(&self) -> [&Path; 2] {
        [&self.cert_file, &self.key_file]
    }

    /// Reads both files.
    ///
    /// # Errors
    /// One of them cannot be used.
    pub fn load(&self) -> Result<(CertifiedKey, Option<Validity>), Flaw> {
        let certificates = certificates(&self.cert_file, Part::Certificate)?;
        let validity = Validity::of(certificates.iter().map(|certificate| &certificate[..]));
        let key = read(&self.key_file, Part::Key)?;
        if contains(&key, b"ENCRYPTED") {
            let remedy = "decrypt it with `openssl pkey -in FILE -out FILE`, and let only weft's user read it";
            return Err(Flaw::new(Part::Key, "the private key is protected by a passphrase", remedy));
        }
        let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                Flaw::new(Part::Key, "there is no private key in PEM form in the file", "name the file with the key")
            }
            _ => damaged(Part::Key),
        })?;
        let key = provider(Part::Key)?.key_provider.load_private_key(key).map_err(|_| {
            Flaw::new(
                Part::Key,
                "the private key is damaged or of an unknown kind",
                "use an RSA key of 2048 bits or more, ECDSA or Ed25519",
            )
        })?;
        let certified = CertifiedKey::new(certificates, key);
        let matched = match certified.cert.first().and_then(|own| key_of_version_1(own)) {
            Some(public) if certified.key.public_key().as_ref() == Some(&public) => Ok(()),
            Some(_) => Err(InconsistentKeys::KeyMismatch.into()),
            None => certified.keys_match(),
        };
        match matched {
            Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok((certified, validity)),
            Err(Error::InconsistentKeys(_)) => Err(Flaw::new(
                Part::Key,
                "the private key does not belong to the certificate",
                "name the key that the certificate was made with",
            )),
            Err(_) => Err(damaged(Part::Certificate)),
        }
    }
}

/// The certificates of the authorities in the file at `path`.
pub(super) fn authorities(path: &Path) -> Result<Arc<RootCertStore>, Flaw> {
    let mut roots = RootCertStore::empty();
    // A system's file may have some that are of no use.
    let (used, _) = roots.add_parsable_certificates(certificates(path, Part::Authorities)?);
    if used == 0 { Err(damaged(Part::Authorities)) } else { Ok(Arc::new(roots)) }
}

pub(super) fn certificates(path: &Path, part: Part) -> Result<Vec<CertificateDer<'static>>, Flaw> {
    let text = read(path, part)?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&text).collect::<Result<_, _>>().map_err(|_| damaged(part))?;
    if certificates.is_empty() {
        let problem = if contains(&text, b"PRIVATE KEY") {
            "the file has a private key and no certificate"
        } else {
            "there is no certificate in PEM form in the file"
        };
        return Err(Flaw::new(part, problem, "name a file that has a part `BEGIN CERTIFICATE`"));
    }
    Ok(certificates)
}

fn read(path: &Path, part: Part) -> Result<Vec<u8>, Flaw> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => encoding::normalize(&bytes).map_err(|(problem, remedy)| Flaw::new(part, problem, remedy)),
        Err(error) => Err(Flaw::new(part, format!("the file cannot be read: {error}"), "name a PEM file that weft's user may read")),
    }
}

fn damaged(part: Part) -> Flaw {
    Flaw::new(part, "the file is damaged: a part of it is not valid", "make or copy it anew")
}

fn contains(text: &[u8], word: &[u8]) -> bool {
    text.windows(word.len()).any(|window| window == word)
}

/// Several times a system's list of authorities. The file may be a device without an end.
const FILE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Changes when a file is written or replaced. `None` if there is no file.
pub(super) type Stamp = Option<(u64, u64, u64, i64, i64)>;

pub(super) fn stamp(path: &Path) -> Stamp {
    let file = std::fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
}

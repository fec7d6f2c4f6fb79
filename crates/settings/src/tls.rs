//! TLS: certificates as the configuration names them, and the encryption of a client's connection.
//!
//! [`ServerTls`] is for clients, [`ClientTls`] for the shards. Each reads its files when weft starts, and again when they have changed, so a
//! renewed certificate needs no restart. New connections use the new files, and connections that exist keep theirs. Files that cannot be used
//! change nothing.
//!
//! The cryptography is that of AWS-LC, the one that `rustls` recommends.

mod certificate;
mod client;
mod files;
mod server;
mod session;
mod trust;
mod validity;

use std::fmt::{self, Formatter};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tokio_rustls::rustls::crypto::CryptoProvider;

pub use client::{ClientSettings, ClientTls, ShardName};
pub use files::{Flaw, Identity, Part};
use files::{Stamp, stamp};
pub use server::{AuthClients, Protocols, ServerSettings, ServerTls};
pub use session::TlsSession;
pub use validity::Validity;

/// TLS settings that name files.
pub trait Settings {
    /// What the files are made into.
    type Config;

    /// All files that the settings name.
    fn files(&self) -> Vec<&Path>;

    /// Reads the files.
    ///
    /// # Errors
    /// One of them cannot be used.
    fn load(&self) -> Result<Loaded<Self::Config>, Flaw>;
}

/// What the files say.
#[derive(Debug)]
pub struct Loaded<C> {
    config: Arc<C>,
    /// When weft's own certificate is valid, if it has one.
    validity: Option<Validity>,
}

/// Settings with what their files say. Clones share it.
pub struct Tls<S: Settings>(Arc<Shared<S>>);

struct Shared<S: Settings> {
    settings: S,
    state: Mutex<State<S::Config>>,
}

struct State<C> {
    loaded: Loaded<C>,
    /// The files that were read last, whether they could be used or not.
    read: Vec<Stamp>,
    /// The files at the last look.
    seen: Vec<Stamp>,
    /// Whether those that were read last cannot be used.
    is_broken: bool,
}

/// What [`Tls::look`] has found.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// The files have changed, and count from now on.
    Renewed,
    /// The files have changed and cannot be used. The former ones still count.
    Broken(Flaw),
}

impl<S: Settings> Tls<S> {
    /// Reads the files that `settings` names.
    ///
    /// # Errors
    /// One of them cannot be used.
    pub fn new(settings: S) -> Result<Self, Flaw> {
        let read = stamps(&settings);
        let loaded = settings.load()?;
        Ok(Self(Arc::new(Shared { settings, state: Mutex::new(State { loaded, seen: read.clone(), read, is_broken: false }) })))
    }

    /// The settings.
    pub fn settings(&self) -> &S {
        &self.0.settings
    }

    /// For the next connection.
    pub fn current(&self) -> Arc<S::Config> {
        Arc::clone(&self.state().loaded.config)
    }

    /// When the certificate is valid, if there is one.
    pub fn validity(&self) -> Option<Validity> {
        self.state().loaded.validity
    }

    /// Whether the files have changed and cannot be used.
    pub fn is_broken(&self) -> bool {
        self.state().is_broken
    }

    /// Reads the files again if they have changed since they were read, and not since the last look: a certificate and its key are often
    /// written one after the other. Blocks while it reads.
    pub fn look(&self) -> Option<Change> {
        let now = stamps(&self.0.settings);
        {
            let mut state = self.state();
            let rests = now == std::mem::replace(&mut state.seen, now.clone());
            if !rests || now == state.read {
                return None;
            }
            state.read = now;
        }
        let loaded = self.0.settings.load().and_then(|loaded| {
            loaded.validity.map_or(Ok(()), |validity| validity.check(SystemTime::now()))?;
            Ok(loaded)
        });
        let mut state = self.state();
        state.is_broken = loaded.is_err();
        Some(match loaded {
            Ok(loaded) => {
                state.loaded = loaded;
                Change::Renewed
            }
            Err(flaw) => Change::Broken(flaw),
        })
    }

    fn state(&self) -> MutexGuard<'_, State<S::Config>> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stamps(settings: &impl Settings) -> Vec<Stamp> {
    settings.files().into_iter().map(stamp).collect()
}

impl<S: Settings> Clone for Tls<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Two are equal if they name the same files, whatever these contain.
impl<S: Settings + PartialEq> PartialEq for Tls<S> {
    fn eq(&self, other: &Self) -> bool {
        self.0.settings == other.0.settings
    }
}

impl<S: Settings + Eq> Eq for Tls<S> {}

impl<S: Settings + fmt::Debug> fmt::Debug for Tls<S> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.settings.fmt(f)
    }
}

/// The ciphers. A build without them blames the setting `part`.
///
/// # Errors
/// This build has no TLS.
pub fn provider(part: Part) -> Result<Arc<CryptoProvider>, Flaw> {
    let provider = cfg_select! {
        feature = "tls" => Some(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider()),
        _ => None,
    };
    provider.map(Arc::new).ok_or_else(|| Flaw::new(part, "this weft was built without TLS", "build it with `cargo build`"))
}

/// The first byte of a TLS connection, and of no request or reply of Redis.
pub const FIRST_BYTE: u8 = 0x16;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::fs;

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn changed_files_count_when_they_rest_and_can_be_used() {
        let folder = tempfile::tempdir().unwrap();
        let [cert_file, key_file] = ["weft.crt", "weft.key"].map(|name| folder.path().join(name));
        let pair = |year| {
            let (mut params, key) = (CertificateParams::new(vec!["weft".to_owned()]).unwrap(), KeyPair::generate().unwrap());
            params.not_after = date_time_ymd(year, 1, 31);
            (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
        };
        let write = |(certificate, key): (String, String)| {
            fs::write(&cert_file, certificate).unwrap();
            fs::write(&key_file, key).unwrap();
        };
        write(pair(2998));
        let settings = ServerSettings {
            identity: Identity { cert_file: cert_file.clone(), key_file: key_file.clone() },
            ca_cert_file: None,
            auth_clients: AuthClients::No,
            protocols: Protocols::All,
        };
        let tls = ServerTls::new(settings).unwrap();
        let (first, day) = (tls.current(), || tls.validity().unwrap().last_day());
        assert_eq!((tls.look(), &*day()), (None, "2998-01-31"));

        write((pair(2999).0, fs::read_to_string(&key_file).unwrap()));
        assert_eq!(tls.look(), None, "they may still be written to");
        assert!(matches!(tls.look(), Some(Change::Broken(Flaw { part: Part::Key, .. }))));
        assert_eq!((tls.look(), tls.is_broken()), (None, true), "it is told once");
        write(pair(2001));
        assert_eq!(tls.look(), None);
        assert!(matches!(tls.look(), Some(Change::Broken(Flaw { part: Part::Certificate, .. }))));
        fs::remove_file(&key_file).unwrap();
        assert_eq!(tls.look(), None);
        assert!(matches!(tls.look(), Some(Change::Broken(_))));
        assert!(Arc::ptr_eq(&first, &tls.current()) && day() == "2998-01-31");

        write(pair(2999));
        assert_eq!((tls.look(), tls.look(), tls.look()), (None, Some(Change::Renewed), None));
        assert!(!tls.is_broken() && day() == "2999-01-31");
    }
}

//! Passwords: where they come from, and what may be shown of them.
//!
//! A [`Secret`] has a text of its own, or that of a file. A file is read again at every use, so a rotated password counts from the next
//! connection on. [`Credentials`] can be replaced while weft runs. All clones share them, so a reload reaches everything that holds one.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer};
use weft_redis::invisible;

use crate::encoding;

/// A password. Its `Debug` form is `***`. Only [`expose`](Self::expose) returns the text.
#[derive(Clone)]
pub struct Secret(Arc<Source>);

struct Source {
    /// What was read last.
    text: RwLock<Arc<str>>,
    origin: Origin,
    /// Whether the last attempt to read the file failed, so that each change is logged once.
    is_stale: AtomicBool,
    /// When [`Secret::recent`] reads the file next.
    next_read: Mutex<Instant>,
    /// Whether the log says that a server has refused `text`.
    is_refused: AtomicBool,
}

/// Where a password comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// It is in `proxy.yaml`.
    Here,
    /// The environment variable with this name.
    Variable(String),
    /// This file.
    File(PathBuf),
}

impl Secret {
    /// Wraps `text`.
    pub fn new(text: &str) -> Self {
        Self::from(text, Origin::Here)
    }

    /// The password in the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read, is empty or is no text.
    pub fn in_file(path: &Path) -> io::Result<Self> {
        Ok(Self::from(&read(path)?, Origin::File(path.to_owned())))
    }

    /// The password `text`, which was found at `origin`.
    pub(super) fn from(text: &str, origin: Origin) -> Self {
        Self(Arc::new(Source {
            text: RwLock::new(text.into()),
            origin,
            is_stale: AtomicBool::new(false),
            next_read: Mutex::new(Instant::now()),
            is_refused: AtomicBool::new(false),
        }))
    }

    /// The password itself: what the file says now. While the file cannot be read, what it said last.
    pub fn expose(&self) -> Arc<str> {
        let Source { text, origin, is_stale, is_refused, .. } = &*self.0;
        let last = || Arc::clone(&text.read().unwrap_or_else(PoisonError::into_inner));
        let Origin::File(path) = origin else { return last() };
        match read(path) {
            Ok(now) => {
                if is_stale.swap(false, Ordering::Relaxed) {
                    tracing::info!(file = %path.display(), "the password file can be read again");
                }
                let before = last();
                if *before == *now {
                    return before;
                }
                tracing::info!(file = %path.display(), "the password file has changed");
                is_refused.store(false, Ordering::Relaxed);
                let now: Arc<str> = now.into();
                *text.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&now);
                if let Some(warning) = self.warning() {
                    tracing::warn!(file = %path.display(), "{warning}");
                }
                now
            }
            Err(error) => {
                if !is_stale.swap(true, Ordering::Relaxed) {
                    tracing::warn!(file = %path.display(), %error, "the password file cannot be used; its last content still counts");
                }
                last()
            }
        }
    }

    /// Like [`expose`](Self::expose), but all callers together read the file once a second at most.
    pub(super) fn recent(&self, now: Instant) -> Arc<str> {
        let mut next_read = self.0.next_read.lock().unwrap_or_else(PoisonError::into_inner);
        if now < *next_read {
            return self.last();
        }
        *next_read = now + Duration::from_secs(1);
        drop(next_read);
        self.expose()
    }

    /// Notes that a server has refused the password. Returns whether that is news.
    pub(super) fn note_refusal(&self) -> bool {
        !self.0.is_refused.swap(true, Ordering::Relaxed)
    }

    /// Whether `candidate` is the password, in a time that depends only on the candidate's length.
    pub fn matches(&self, candidate: &[u8]) -> bool {
        let password = self.expose();
        let password = password.as_bytes();
        let byte = |at: usize| password.get(at).copied().unwrap_or(0);
        let difference = candidate.iter().enumerate().fold(0, |difference, (at, b)| difference | (b ^ byte(at)));
        difference == 0 && candidate.len() == password.len()
    }

    /// Says that the password has a character which nobody sees. It is not removed, because a server may expect it.
    pub fn warning(&self) -> Option<String> {
        let text = self.last();
        let found = if text.contains('\n') {
            "has a second line".to_owned()
        } else if text.ends_with(' ') {
            "ends with a space".to_owned()
        } else if text.starts_with(' ') {
            "begins with a space".to_owned()
        } else {
            format!("has {}", invisible::first_in(&text)?)
        };
        Some(format!("the password {found}, which counts as part of it"))
    }

    /// The environment variable that it comes from.
    pub fn variable(&self) -> Option<&str> {
        if let Origin::Variable(name) = self.origin() { Some(name) } else { None }
    }

    /// Whether it follows a file.
    pub fn is_from_file(&self) -> bool {
        matches!(self.origin(), Origin::File(_))
    }

    pub(super) fn origin(&self) -> &Origin {
        &self.0.origin
    }

    /// The text as it was read last, without another look at the file.
    pub(super) fn last(&self) -> Arc<str> {
        Arc::clone(&self.0.text.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The password in the file at `path`, without the line end that editors add.
///
/// # Errors
/// The file cannot be read, is empty or is no text.
pub(super) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = encoding::decode(&bytes).map_err(|(_, (problem, _))| io::Error::other(problem))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::other("the password is empty")),
        password => Ok(password.to_owned()),
    }
}

/// Far more than any password. The file may be a device without an end.
const FILE_BYTES_MAX: u64 = 64 * 1024;

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.origin() == other.origin() && (matches!(self.origin(), Origin::File(_)) || self.last() == other.last())
    }
}

impl Eq for Secret {}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self::new(&text))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The user and the password of a server, or none if it asks for none. Clones share them.
#[derive(Clone, Default)]
pub struct Credentials(Arc<RwLock<Option<Login>>>);

/// What AUTH sends or expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The user; `None` is the default user.
    pub username: Option<String>,
    /// The user's password.
    pub password: Secret,
}

impl Credentials {
    /// The default user's `password`.
    pub fn password(password: &str) -> Self {
        Some(Login { username: None, password: Secret::new(password) }).into()
    }

    /// What to authenticate with.
    pub fn login(&self) -> Option<Login> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether no authentication is needed.
    pub fn is_none(&self) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Whether `password` is the right one. Any is if none is needed.
    pub fn admit(&self, password: &[u8]) -> bool {
        self.login().is_none_or(|login| login.password.matches(password))
    }

    /// Takes over those of `other`, for all clones.
    pub fn replace(&self, other: &Self) {
        let login = other.login();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = login;
    }
}

impl From<Option<Login>> for Credentials {
    fn from(login: Option<Login>) -> Self {
        Self(Arc::new(RwLock::new(login)))
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.login() == other.login()
    }
}

impl Eq for Credentials {}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.login().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_secret_is_never_shown() {
        assert_eq!(format!("{:?}", Some(Secret::new("tr0ub4dor"))), "Some(***)");
        let shown = format!("{:?}", Credentials::password("tr0ub4dor"));
        assert_eq!(shown, "Some(Login { username: None, password: *** })");
    }

    #[test]
    fn a_secret_matches_only_itself() {
        let secret = Secret::new("abc");
        assert!(secret.matches(b"abc"));
        for other in [&b""[..], b"ab", b"abd", b"abcd", b"abc\0"] {
            assert!(!secret.matches(other), "{other:?}");
        }
        assert!(!Secret::new("").matches(b"\0") && Secret::new("").matches(b""));
    }

    #[test]
    fn a_file_counts_as_it_is_now_or_was_last() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        std::fs::write(&path, "one\n").unwrap();
        let secret = Secret::from(&read(&path).unwrap(), Origin::File(path.clone()));
        let clone = secret.clone();
        std::fs::write(&path, "two\r\n").unwrap();
        assert!(clone.matches(b"two") && !secret.matches(b"one"));
        std::fs::write(&path, "\n").unwrap();
        assert!(secret.matches(b"two"));
        std::fs::remove_file(&path).unwrap();
        assert!(secret.matches(b"two"));
    }
}

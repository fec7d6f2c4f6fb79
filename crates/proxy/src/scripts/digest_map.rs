//! What weft derives from the texts of scripts, by their digests. A full cache is emptied, and the next calls fill it again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;

use super::{SCRIPT_BYTES_MAX, SCRIPTS_BYTES_MAX, SCRIPTS_MAX};

#[derive(Debug)]
pub(super) struct DigestMap<T>(Mutex<Entries<T>>);

#[derive(Debug)]
struct Entries<T> {
    by_digest: HashMap<Vec<u8>, Arc<T>>,
    bytes: usize,
}

impl<T> DigestMap<T> {
    pub(super) fn get(&self, digest: &[u8]) -> Option<Arc<T>> {
        self.lock().by_digest.get(digest).cloned()
    }

    /// Keeps `value`, unless its `bytes` would displace too many others.
    pub(super) fn insert(&self, digest: &[u8], bytes: usize, value: T) -> Arc<T> {
        let value = Arc::new(value);
        if bytes <= 2 * SCRIPT_BYTES_MAX {
            let mut entries = self.lock();
            if entries.by_digest.len() >= SCRIPTS_MAX || entries.bytes + bytes > SCRIPTS_BYTES_MAX {
                *entries = Entries::new();
            }
            entries.bytes += bytes;
            entries.by_digest.insert(digest.to_vec(), Arc::clone(&value));
        }
        value
    }

    pub(super) fn clear(&self) {
        *self.lock() = Entries::new();
    }

    fn lock(&self) -> MutexGuard<'_, Entries<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Default for DigestMap<T> {
    fn default() -> Self {
        Self(Mutex::new(Entries::new()))
    }
}

impl<T> Entries<T> {
    fn new() -> Self {
        Self { by_digest: HashMap::default(), bytes: 0 }
    }
}

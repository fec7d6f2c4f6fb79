//! Known scripts whose texts clients have sent again.
//!
//! weft learns of a SCRIPT FLUSH through another proxy only when a shard lacks a script. An EVAL since that flush has made its script known
//! again, also if it is still on its way, or has brought its text to the shard. So an EVAL counts here until a shard has shown that no flush
//! came before it.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;

/// When each text came last, by its digest.
#[derive(Debug, Default)]
pub(crate) struct Resent(Mutex<HashMap<Bytes, Instant>>);

impl Resent {
    pub(crate) fn note(&self, digest: Bytes) {
        let mut all = self.lock();
        if all.len() > super::SCRIPTS_MAX {
            all.clear();
        }
        all.insert(digest, Instant::now());
    }

    /// Notes that a call which was `sent` then has found the script at its shard.
    pub(crate) fn confirm(&self, digest: &[u8], sent: Instant) {
        let mut all = self.lock();
        if all.get(digest).is_some_and(|came| *came <= sent) {
            all.remove(digest);
        }
    }

    /// Whether the text may have come after a flush. The caller then has to store it again.
    pub(crate) fn take(&self, digest: &[u8]) -> bool {
        self.lock().remove(digest).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Bytes, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

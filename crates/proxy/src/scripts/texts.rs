//! The script texts that this process knows, and which of them it still has to write to the [store](super::store).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use foldhash::HashMap;

use super::{DIGEST_BYTES, SCRIPT_BYTES_MAX, SCRIPTS_BYTES_MAX, SCRIPTS_MAX};

/// Texts that a server has compiled, by their digests. When the cache is full, it evicts the oldest text.
#[derive(Debug, Default)]
pub(crate) struct Texts(Mutex<Entries>);

/// The command that introduced a script. As in Redis, only scripts from EVAL may be evicted from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Eval,
    ScriptLoad,
}

#[derive(Debug, Default)]
struct Entries {
    by_digest: HashMap<Bytes, Bytes>,
    /// The digests, oldest first.
    order: VecDeque<Bytes>,
    bytes: usize,
    /// The scripts whose write to the store has not been acknowledged yet.
    pending: HashMap<Bytes, PendingWrite>,
}

#[derive(Debug)]
struct PendingWrite {
    origin: Origin,
    /// Each request that is writing the script holds a clone, and drops it even if it is cancelled.
    writers: Arc<()>,
}

impl Texts {
    /// The text with this digest, which may be in upper or lower case.
    pub(crate) fn get(&self, digest: &[u8]) -> Option<Bytes> {
        self.entry(digest).map(|(_, text)| text)
    }

    /// The digest in lower case, and the text.
    pub(super) fn entry(&self, digest: &[u8]) -> Option<(Bytes, Bytes)> {
        let mut lower = <[u8; DIGEST_BYTES]>::try_from(digest).ok()?;
        lower.make_ascii_lowercase();
        self.lock().by_digest.get_key_value(&lower[..]).map(|(digest, text)| (digest.clone(), text.clone()))
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().by_digest.len()
    }

    /// Adds `text`. Returns false if it was already known, or is too large to cache.
    pub(super) fn insert(&self, digest: &Bytes, text: &[u8]) -> bool {
        let mut entries = self.lock();
        if text.len() > SCRIPT_BYTES_MAX || entries.by_digest.contains_key(digest) {
            return false;
        }
        entries.bytes += text.len();
        entries.order.push_back(digest.clone());
        entries.by_digest.insert(digest.clone(), Bytes::copy_from_slice(text));
        while entries.bytes > SCRIPTS_BYTES_MAX || entries.order.len() > SCRIPTS_MAX {
            let Some(oldest) = entries.order.pop_front() else { break };
            entries.remove_text(&oldest);
        }
        true
    }

    pub(super) fn remove(&self, digest: &Bytes) {
        let mut entries = self.lock();
        entries.remove_text(digest);
        entries.order.retain(|other| other != digest);
    }

    pub(super) fn clear(&self) {
        *self.lock() = Entries::default();
    }

    /// Records that the script has to be written to the store. The background task skips it while the caller holds the returned guard.
    pub(super) fn mark_pending(&self, digest: &Bytes, origin: Origin) -> Option<Arc<()>> {
        let mut entries = self.lock();
        if !entries.by_digest.contains_key(digest) {
            return None;
        }
        let pending = entries.pending.entry(digest.clone()).or_insert_with(|| PendingWrite { origin, writers: Arc::default() });
        pending.origin = origin.max(pending.origin);
        Some(Arc::clone(&pending.writers))
    }

    /// Records that the store has the script. If a client has sent SCRIPT LOAD during the write of an EVAL, the script stays pending.
    pub(super) fn mark_stored(&self, digest: &Bytes, origin: Origin) {
        let mut entries = self.lock();
        if entries.pending.get(digest).is_some_and(|pending| pending.origin == origin) {
            entries.pending.remove(digest);
        }
    }

    pub(super) fn is_pending(&self, digest: &[u8]) -> bool {
        self.lock().pending.contains_key(&digest.to_ascii_lowercase()[..])
    }

    /// The digest, the text and the origin of any pending script that no request is writing. A second write could arrive after the
    /// request's reply, and undo a SCRIPT FLUSH that the client has sent next.
    pub(super) fn next_pending(&self) -> Option<(Bytes, Bytes, Origin)> {
        let entries = self.lock();
        let (digest, pending) = entries.pending.iter().find(|(_, pending)| Arc::strong_count(&pending.writers) == 1)?;
        Some((digest.clone(), entries.by_digest.get(digest)?.clone(), pending.origin))
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entries {
    fn remove_text(&mut self, digest: &Bytes) {
        self.pending.remove(digest);
        if let Some(text) = self.by_digest.remove(digest) {
            self.bytes -= text.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripts::digest_of;

    const ONE: &[u8] = b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

    fn insert(texts: &Texts, text: &str) -> bool {
        texts.insert(&digest_of(text.as_bytes()), text.as_bytes())
    }

    #[test]
    fn a_text_is_found_by_its_digest_in_either_case_until_a_flush() {
        let texts = Texts::default();
        assert!(insert(&texts, "return 1"));
        assert!(!insert(&texts, "return 1"));
        assert_eq!(texts.get(ONE).as_deref(), Some(&b"return 1"[..]));
        assert_eq!(texts.get(&ONE.to_ascii_uppercase()).as_deref(), Some(&b"return 1"[..]));
        texts.clear();
        assert_eq!(texts.get(ONE), None);
    }

    #[test]
    fn a_full_cache_evicts_the_oldest_text() {
        let texts = Texts::default();
        insert(&texts, "return 1");
        texts.mark_pending(&Bytes::from_static(ONE), Origin::Eval);
        for number in 0..SCRIPTS_MAX {
            insert(&texts, &format!("return {number} + 1"));
        }
        assert_eq!(texts.get(ONE), None);
        assert!(!texts.is_pending(ONE));
        assert!(!insert(&texts, &"x".repeat(SCRIPT_BYTES_MAX + 1)));
        assert_eq!(texts.len(), SCRIPTS_MAX);
    }
}

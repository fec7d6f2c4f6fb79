//! The one table of this process's scripts, by their digests.
//!
//! A script is *known* once a server has compiled it for this process. Only then may a client call it by its digest. The others have just
//! been analysed: functions, and texts that have not run yet or do not compile. Each kind has the same limits, and evicts its own oldest
//! script.
//!
//! A client chooses its texts, and so their digests. So a lookup by text compares the text. weft's sandboxes are fields of a [`Script`],
//! and no lookup finds them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use foldhash::HashMap;
use weft_scripts::Script;
use weft_scripts::sandbox::source::Source;

use super::{DIGEST_BYTES, SCRIPTS_BYTES_MAX, SCRIPTS_MAX, digest_of};

/// The scripts of all workers.
#[derive(Debug, Default)]
pub(crate) struct ScriptTable(Mutex<Entries>);

/// The command that introduced a script. As in Redis, only scripts from EVAL may be evicted from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Eval,
    ScriptLoad,
}

#[derive(Debug, Default)]
struct Entries {
    by_digest: HashMap<Bytes, Entry>,
    known: Queue,
    others: Queue,
}

/// The digests of one kind of scripts, oldest first, and the size of their texts.
#[derive(Debug, Default)]
struct Queue {
    digests: VecDeque<Bytes>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    script: Arc<Script>,
    is_known: bool,
    /// Its write to the [store](super::store) has not been acknowledged yet.
    pending: Option<PendingWrite>,
    /// When an EVAL has last brought its text, unless a shard has shown since that no flush came before. weft learns of a SCRIPT FLUSH
    /// through another proxy only when a shard lacks the script, and an EVAL since that flush has made it known again.
    resent: Option<Instant>,
}

#[derive(Debug)]
struct PendingWrite {
    origin: Origin,
    /// Each request that is writing the script holds a clone, and drops it even if it is cancelled.
    writers: Arc<()>,
}

impl ScriptTable {
    /// The known script with this digest, which may be in upper or lower case.
    pub(crate) fn known(&self, digest: &[u8]) -> Option<Arc<Script>> {
        let mut lower = <[u8; DIGEST_BYTES]>::try_from(digest).ok()?;
        lower.make_ascii_lowercase();
        let script = self.lock().by_digest.get(&lower[..]).filter(|entry| entry.is_known).map(|entry| Arc::clone(&entry.script))?;
        Some(self.up_to_date(script))
    }

    /// The script of `source`, which is analysed if it is new.
    pub(crate) fn of(&self, source: &Source) -> Arc<Script> {
        self.of_hashed(source, &digest_of(source.text()))
    }

    /// The same for a caller that has the `digest` of its text.
    pub(super) fn of_hashed(&self, source: &Source, digest: &[u8]) -> Arc<Script> {
        let found = self.lock().by_digest.get(digest).map(|entry| Arc::clone(&entry.script));
        if let Some(script) = found.filter(|script| script.source() == source) {
            return self.up_to_date(script);
        }
        // The text of an EVAL is a part of its client's buffer.
        let own = if source.is_function() { source.clone() } else { Source::script(Bytes::copy_from_slice(source.text())) };
        let script = Arc::new(Script::new(own));
        if source.text().len() <= ANALYSED_BYTES_MAX {
            self.lock().insert(&script, false);
        }
        script
    }

    /// Makes the script `text` known. Returns false if it was already, or is too large.
    pub(super) fn make_known(&self, text: &Bytes) -> bool {
        if text.len() > KNOWN_BYTES_MAX {
            return false;
        }
        let script = self.of(&Source::script(text.clone()));
        self.lock().insert(&script, true)
    }

    /// The number of known scripts.
    pub(crate) fn known_count(&self) -> usize {
        self.lock().known.digests.len()
    }

    pub(super) fn remove(&self, digest: &[u8]) {
        self.lock().remove(digest);
    }

    pub(super) fn clear(&self) {
        *self.lock() = Entries::default();
    }

    /// Lets all scripts forget their runs.
    pub(super) fn forget_runs(&self) {
        for entry in self.lock().by_digest.values() {
            entry.script.forget_runs();
        }
    }

    /// Notes that an EVAL has brought the text of a known script.
    pub(crate) fn note_resent(&self, digest: &[u8]) {
        if let Some(entry) = self.lock().by_digest.get_mut(digest) {
            entry.resent = Some(Instant::now());
        }
    }

    /// Notes that a call which was `sent` then has found the script at its shard.
    pub(crate) fn confirm(&self, digest: &[u8], sent: Instant) {
        if let Some(entry) = self.lock().by_digest.get_mut(digest) {
            entry.resent.take_if(|resent| *resent <= sent);
        }
    }

    /// Whether the text may have come after a flush. The caller then has to store it again.
    pub(super) fn take_resent(&self, digest: &[u8]) -> bool {
        self.lock().by_digest.get_mut(digest).is_some_and(|entry| entry.resent.take().is_some())
    }

    /// Records that the script has to be written to the store. The background task skips it while the caller holds the returned guard.
    pub(super) fn mark_pending(&self, digest: &[u8], origin: Origin) -> Option<Arc<()>> {
        let mut entries = self.lock();
        let entry = entries.by_digest.get_mut(digest).filter(|entry| entry.is_known)?;
        let pending = entry.pending.get_or_insert_with(|| PendingWrite { origin, writers: Arc::default() });
        pending.origin = origin.max(pending.origin);
        Some(Arc::clone(&pending.writers))
    }

    /// Records that the store has the script. If a client has sent SCRIPT LOAD during the write of an EVAL, the script stays pending.
    pub(super) fn mark_stored(&self, digest: &[u8], origin: Origin) {
        if let Some(entry) = self.lock().by_digest.get_mut(digest) {
            entry.pending.take_if(|pending| pending.origin == origin);
        }
    }

    pub(super) fn is_pending(&self, digest: &[u8]) -> bool {
        self.lock().by_digest.get(&digest.to_ascii_lowercase()[..]).is_some_and(|entry| entry.pending.is_some())
    }

    /// Any pending script that no request is writing, and its origin. A second write could arrive after the request's reply, and undo a
    /// SCRIPT FLUSH that the client has sent next.
    pub(super) fn next_pending(&self) -> Option<(Arc<Script>, Origin)> {
        self.lock().by_digest.values().find_map(|entry| {
            let pending = entry.pending.as_ref().filter(|pending| Arc::strong_count(&pending.writers) == 1)?;
            Some((Arc::clone(&entry.script), pending.origin))
        })
    }

    /// `script`, analysed anew if weft has learnt one of its commands since.
    fn up_to_date(&self, script: Arc<Script>) -> Arc<Script> {
        if !script.is_outdated() {
            return script;
        }
        let new = Arc::new(Script::new(script.source().clone()));
        if let Some(entry) = self.lock().by_digest.get_mut(script.digest())
            && Arc::ptr_eq(&entry.script, &script)
        {
            entry.script = Arc::clone(&new);
        }
        new
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entries {
    /// Adds `script`, unless a known one has its digest.
    fn insert(&mut self, script: &Arc<Script>, is_known: bool) -> bool {
        let digest = script.digest();
        if self.by_digest.get(digest).is_some_and(|entry| entry.is_known) {
            return false;
        }
        self.remove(digest);
        self.by_digest.insert(digest.clone(), Entry { script: Arc::clone(script), is_known, pending: None, resent: None });
        let queue = self.queue(is_known);
        queue.digests.push_back(digest.clone());
        queue.bytes += script.source().text().len();
        while let Some(oldest) = self.queue(is_known).excess() {
            self.remove(&oldest);
        }
        true
    }

    fn remove(&mut self, digest: &[u8]) {
        let Some(entry) = self.by_digest.remove(digest) else { return };
        let queue = self.queue(entry.is_known);
        queue.bytes -= entry.script.source().text().len();
        if let Some(at) = queue.digests.iter().position(|other| other == digest) {
            queue.digests.remove(at);
        }
    }

    fn queue(&mut self, is_known: bool) -> &mut Queue {
        if is_known { &mut self.known } else { &mut self.others }
    }
}

impl Queue {
    /// The oldest digest, if the queue exceeds a limit.
    fn excess(&self) -> Option<Bytes> {
        let is_full = self.digests.len() > SCRIPTS_MAX || self.bytes > SCRIPTS_BYTES_MAX;
        self.digests.front().filter(|_| is_full).cloned()
    }
}

/// A longer text would displace too many others.
const KNOWN_BYTES_MAX: usize = 1024 * 1024;
const ANALYSED_BYTES_MAX: usize = 2 * KNOWN_BYTES_MAX;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const ONE: &[u8] = b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

    fn make_known(table: &ScriptTable, text: &str) -> bool {
        table.make_known(&text.to_owned().into())
    }

    fn analyse(table: &ScriptTable, text: &str) -> Arc<Script> {
        table.of(&Source::script(text.to_owned().into()))
    }

    #[test]
    fn a_script_is_found_by_its_digest_in_either_case_from_its_first_run_until_a_flush() {
        let table = ScriptTable::default();
        let script = analyse(&table, "return 1");
        assert!(table.known(ONE).is_none());
        assert!(make_known(&table, "return 1"));
        assert!(!make_known(&table, "return 1"));
        for found in [table.known(ONE), table.known(&ONE.to_ascii_uppercase()), Some(analyse(&table, "return 1"))] {
            assert!(Arc::ptr_eq(&found.unwrap(), &script));
        }
        table.clear();
        assert!(table.known(ONE).is_none());
    }

    #[test]
    fn a_digest_does_not_find_the_analysis_of_another_text() {
        let table = ScriptTable::default();
        let other = Arc::new(Script::new(Source::script("return 2".into())));
        table.lock().by_digest.insert(ONE.into(), Entry { script: other, is_known: true, pending: None, resent: None });
        assert_eq!(analyse(&table, "return 1").source().text(), "return 1");
    }

    #[test]
    fn a_full_table_evicts_the_oldest_script_of_the_same_kind() {
        let table = ScriptTable::default();
        make_known(&table, "return 1");
        table.mark_pending(ONE, Origin::Eval);
        for number in 0..=SCRIPTS_MAX {
            analyse(&table, &format!("return {number} + 2"));
        }
        assert!(table.is_pending(ONE));
        for number in 0..SCRIPTS_MAX {
            make_known(&table, &format!("return {number} + 1"));
        }
        assert!(table.known(ONE).is_none() && !table.is_pending(ONE));
        assert!(!make_known(&table, &"x".repeat(KNOWN_BYTES_MAX + 1)));
        assert_eq!(table.known_count(), SCRIPTS_MAX);
        assert!(table.lock().by_digest.len() <= 2 * SCRIPTS_MAX);
    }
}

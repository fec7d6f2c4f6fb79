//! Clients' scripts, each with what weft has derived from its text.
//!
//! weft skips the sandbox and the checks of a user's rights on the strength of an analysis. A client chooses its texts, and so their
//! digests, and it may send one of weft's own texts. So an analysis is only ever made here, from the text that it is stored with, and is only
//! found by that text. weft's sandboxes are in other tables, whose entries have no analysis of their own text.

use std::sync::{Arc, OnceLock};

use weft_redis::command::script::Analysis;
use weft_txn::chain::Guarded;

use super::digest_map::DigestMap;

/// The scripts that clients have sent.
#[derive(Debug, Default)]
pub(super) struct ClientScripts(DigestMap<ClientScript>);

/// A client's script. The private fields keep other modules from combining the parts of two scripts.
#[derive(Debug)]
pub(crate) struct ClientScript {
    text: Box<[u8]>,
    analysis: Arc<Analysis>,
    /// The text inside a lock check. The first call that runs without a sandbox makes it.
    guarded: OnceLock<Arc<Guarded>>,
}

impl ClientScripts {
    /// The script with this `text`, if it has been analysed. The `digest` only says where to look.
    pub(super) fn get(&self, digest: &[u8], text: &[u8]) -> Option<Arc<ClientScript>> {
        self.0.get(digest).filter(|script| *script.text == *text)
    }

    /// The script with this `text`. It is analysed if it is new, or if weft has learnt one of its commands since.
    pub(super) fn get_or_analyse(&self, digest: &[u8], text: &[u8]) -> Arc<ClientScript> {
        if let Some(script) = self.get(digest, text)
            && !script.analysis.is_outdated()
        {
            return script;
        }
        let script = ClientScript { text: text.into(), analysis: Arc::new(Analysis::of(text)), guarded: OnceLock::new() };
        self.0.insert(digest, text.len(), script)
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }
}

impl ClientScript {
    pub(crate) fn analysis(&self) -> &Arc<Analysis> {
        &self.analysis
    }

    /// The script inside a lock check, for a call without a sandbox.
    pub(crate) fn guarded(&self) -> &Arc<Guarded> {
        self.guarded.get_or_init(|| Arc::new(Guarded::new(&self.text)))
    }

    /// Whether a call without a sandbox has been made, so that shards probably have the guarded text.
    pub(super) fn has_run_directly(&self) -> bool {
        self.guarded.get().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_does_not_find_the_analysis_of_another_text() {
        let scripts = ClientScripts::default();
        assert!(!scripts.get_or_analyse(b"digest", b"return 1").analysis().may_call());
        assert!(scripts.get(b"digest", b"return redis.call('FLUSHALL')").is_none());
        assert!(scripts.get_or_analyse(b"digest", b"return redis.call('FLUSHALL')").analysis().may_call());
    }
}

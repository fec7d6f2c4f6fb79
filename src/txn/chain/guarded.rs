//! A script inside the guard of a chain (`guard.lua`).

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::CLIENT_MARK;
use crate::resp::Request;
use crate::txn::protocol::lua_text::{code, digest, replace, wrapped};
use crate::txn::protocol::{Batch, Script, memory};

/// A script that checks its locks itself. Its lines keep their numbers.
#[derive(Debug)]
pub struct Guarded {
    pub(super) text: Bytes,
    pub(super) digest: String,
    /// The digest of the script without the guard.
    inner: String,
    /// When it was last sent to all shards.
    spread: Mutex<Option<Instant>>,
}

impl Guarded {
    /// Guards `script`, which a server has compiled before. Otherwise its syntax errors would name the guard's code.
    pub fn new(script: &[u8]) -> Self {
        static HEAD: LazyLock<String> = LazyLock::new(|| code(include_str!("guard.lua")));
        // A function with `...` has one more local, and the script may need all that Lua allows.
        let open = if memchr::memmem::find(script, b"...").is_some() { "(function(...) " } else { "(function() " };
        let text = Bytes::from([&wrapped(script, [HEAD.as_str(), open].concat().as_bytes())[..], b"\nend)"].concat());
        Self { digest: digest(&text), text, inner: digest(script), spread: Mutex::default() }
    }

    /// The script that runs the plain commands of `batch`.
    pub(super) fn of_commands(batch: &Batch) -> &'static Self {
        static SCRIPTS: LazyLock<[Guarded; 2]> =
            LazyLock::new(|| [Script::Guarded, Script::GuardedFull].map(|script| Guarded::new(script.text().as_bytes())));
        &SCRIPTS[usize::from(memory::needs_no_memory(batch))]
    }

    /// The request that lets a server cache it, unless that has just gone to all. A server never evicts what comes by SCRIPT LOAD.
    pub(super) fn load_if_due(&self) -> Option<Request> {
        let mut spread = self.spread.lock().unwrap_or_else(PoisonError::into_inner);
        spread.is_none_or(|then| then.elapsed() > Duration::from_secs(1)).then(|| {
            *spread = Some(Instant::now());
            Request::new(&[&b"EVAL"[..], &self.text, b"0"])
        })
    }

    /// `reply` as the script would have given it without the guard, which had this `token`.
    pub(super) fn unguarded(&self, reply: &Bytes, token: &str) -> Bytes {
        if !reply.starts_with(b"-") {
            return reply.clone();
        }
        replace(&replace(reply, format!(" {token}{CLIENT_MARK}").as_bytes(), b""), self.digest.as_bytes(), self.inner.as_bytes())
    }
}

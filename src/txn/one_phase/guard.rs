//! A user's script that checks the locks itself.
//!
//! A script normally runs behind MULTI, on a connection that watches the locks. Redis refuses all scripts there while its memory is full.
//! Outside MULTI it decides script by script, because some free memory. So the script runs outside MULTI, and Lua text before its own
//! checks the locks in the same atomic step.
//!
//! To the server that is another script, and it is called by its text. This module replaces its digest in errors by the client's digest.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::resp::Request;
use crate::txn::protocol::lua_text::{NOBODY, code, digest, keys_of, replace, wrapped};

/// A call of a script that first checks locks.
pub(in crate::txn) struct Guard {
    /// The call.
    pub(in crate::txn) request: Request,
    /// The start of the reply that says that a key is locked.
    locked: String,
    /// The server's digest of the script, and the client's.
    digests: [String; 2],
}

impl Guard {
    /// Makes `call`, an EVAL, check `locks` first. `None` if the call does not contain the script's text, or its number of keys is wrong.
    /// The call of a script that no server knows needs no check.
    pub(in crate::txn) fn new(call: &Request, locks: &[Bytes]) -> Option<Self> {
        if call.arg(1) == NOBODY.as_bytes() {
            return Some(Self { request: call.clone(), locked: "-WEFTLOCKED".to_owned(), digests: [NOBODY, NOBODY].map(str::to_owned) });
        }
        let by_text = [&b"EVAL"[..], b"EVAL_RO"].iter().any(|name| call.arg(0).eq_ignore_ascii_case(name));
        let keys = keys_of(call).filter(|_| by_text)?;
        let (text, token) = (wrapped(call.arg(1), LOOK.as_bytes()), format!("{:016x}", fastrand::u64(..)));
        let (count, for_guard) = ((keys + locks.len()).to_string(), format!("{} {token}", locks.len()));
        let mut words: Vec<&[u8]> = vec![call.arg(0), &text, count.as_bytes()];
        words.extend(call.args_from(3).take(keys));
        words.extend(locks.iter().map(|lock| &lock[..]));
        words.push(for_guard.as_bytes());
        words.extend(call.args_from(3 + keys));
        let digests = [digest(&text), digest(call.arg(1))];
        Some(Self { request: Request::new(&words), locked: format!("-WEFTLOCKED {token}"), digests })
    }

    /// Turns `reply` into the client's reply. `None`: a key is locked, and nothing ran.
    pub(in crate::txn) fn read(&self, reply: Bytes) -> Option<Bytes> {
        match reply.first() {
            Some(b'-') if reply.starts_with(self.locked.as_bytes()) => None,
            Some(b'-') => Some(replace(&reply, self.digests[0].as_bytes(), self.digests[1].as_bytes())),
            _ => Some(reply),
        }
    }
}

static LOOK: LazyLock<String> = LazyLock::new(|| code(include_str!("guard.lua")));

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_locks_are_the_last_keys_and_the_clients_arguments_follow() {
        let call = Request::new(&["eval", "#!lua\nreturn 1", "1", "k", "a"]);
        let guard = Guard::new(&call, &[Bytes::from_static(b"x"), Bytes::from_static(b"s")]).unwrap();
        let words: Vec<&[u8]> = guard.request.args_from(2).collect();
        assert_eq!((words[..4].concat(), words[5]), (b"3kxs".to_vec(), &b"a"[..]));
        assert!(words[4].starts_with(b"2 "));
        let text = std::str::from_utf8(guard.request.arg(1)).unwrap();
        assert!(text.starts_with("#!lua\ndo ") && text.ends_with(" end return 1") && text.lines().count() == 2, "{text}");
        assert!(Guard::new(&Request::new(&["EVALSHA", "x", "0"]), &[]).is_none());
        assert!(Guard::new(&Request::new(&["EVAL", "x", "2", "k"]), &[]).is_none());
    }

    #[test]
    fn only_the_guard_itself_says_that_a_lock_is_in_the_way() {
        let guard = Guard::new(&Request::new(&["EVAL", "x", "0"]), &[]).unwrap();
        assert_eq!(guard.read(format!("{} script: y\r\n", guard.locked).into()), None);
        let made_up = Bytes::from_static(b"-WEFTLOCKED 0\r\n");
        assert_eq!(guard.read(made_up.clone()), Some(made_up));
        let error = |digest: &str| Bytes::from(format!("-ERR script: {digest}, on @user_script:1.\r\n"));
        assert_eq!(guard.read(error(&guard.digests[0])), Some(error(&digest(b"x"))));
    }
}

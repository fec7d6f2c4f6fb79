//! Finds the commands that users' scripts call among all commands that a shard runs.
//!
//! A shard's MONITOR shows the call of a script first, and then the commands that the script calls, as coming from `lua`. No other command
//! comes in between. weft's own scripts name keys of weft's own. Users' scripts do so only in a chain, where they have a mark.
//!
//! Inside a user's script, weft calls some commands itself, to be able to undo the script's writes (`crates/scripts/src/sandbox/lua/undo.lua`). It spells
//! those in a special way: `gET`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_shards::route::INTERNAL_PREFIX;
use weft_shards::upstream::{MonitorConn, MonitorSink, Upstreams};
use weft_txn::chain::CLIENT_MARK;

use super::{MonitorQueue, put_all};
use crate::session::Context;

/// A worker's connections that monitor the shards. Its clients in MONITOR own it together.
#[derive(Default)]
pub struct ScriptFeed {
    posts: Posts,
    conns: RefCell<Vec<Rc<MonitorConn>>>,
    /// The version of the topology whose primaries `conns` are connected to.
    version: Cell<Option<u64>>,
}

type Posts = Rc<RefCell<Vec<Arc<MonitorQueue>>>>;

impl ScriptFeed {
    /// The worker's feed, which puts its lines into `post` too from now on.
    pub(super) fn join(context: &Context, post: &Arc<MonitorQueue>) -> Rc<Self> {
        let feed = context.script_feed.borrow().upgrade().unwrap_or_default();
        context.script_feed.replace(Rc::downgrade(&feed));
        feed.posts.borrow_mut().push(Arc::clone(post));
        feed.follow(&context.upstreams);
        feed
    }

    pub(super) fn leave(&self, post: &Arc<MonitorQueue>) {
        self.posts.borrow_mut().retain(|other| !Arc::ptr_eq(other, post));
    }

    /// Connects to the present primaries, if they have changed.
    pub(super) fn follow(&self, upstreams: &Upstreams) {
        let version = Some(upstreams.version());
        if self.version.replace(version) != version {
            let calls = || Box::new(Calls { posts: Rc::clone(&self.posts), of_user: Cell::new(false) });
            self.conns.replace(upstreams.primaries().iter().map(|node| Rc::new(node.monitor_conn(calls()))).collect());
        }
    }

    /// Returns when each shard reports its commands, or has refused that.
    pub(super) async fn ready(&self) {
        let conns = self.conns.borrow().clone();
        for conn in conns {
            conn.ready().await;
        }
    }
}

/// Passes on the commands that users' scripts call on one shard.
struct Calls {
    posts: Posts,
    /// The last call of a script was a user's.
    of_user: Cell<bool>,
}

impl MonitorSink for Calls {
    fn line(&self, line: &Bytes) {
        match Heard::of(line) {
            // A slice would keep the connection's whole buffer.
            Some(Heard::Call) if self.of_user.get() => put_all(&self.posts.borrow(), Bytes::copy_from_slice(line)),
            Some(Heard::Call) | None => {}
            Some(Heard::Script { of_user }) => self.of_user.set(of_user),
            Some(Heard::Other) => self.of_user.set(false),
        }
    }
}

/// What a line reports.
#[derive(Debug, PartialEq)]
enum Heard {
    /// A command that a script calls.
    Call,
    /// The call of a script.
    Script { of_user: bool },
    /// Anything else.
    Other,
}

impl Heard {
    /// Parses `+time [db source] "command" …`. `None` for a command that weft calls inside a user's script.
    fn of(line: &[u8]) -> Option<Self> {
        let opening = memchr::memchr(b'[', line)?;
        let closing = opening + memchr::memmem::find(&line[opening..], b"] \"")?;
        let (who, request) = (&line[opening..closing], &line[closing + 3..]);
        let name = &request[..memchr::memchr(b'"', request)?];
        if who.ends_with(b" lua") {
            let is_own = matches!(name, [b'a'..=b'z', rest @ ..] if rest.len() > 1 && rest.iter().all(u8::is_ascii_uppercase));
            return (!is_own).then_some(Self::Call);
        }
        let has = |text: &[u8]| memchr::memmem::find(request, text).is_some();
        let is_script = SCRIPTS.iter().any(|script| name.eq_ignore_ascii_case(script.as_bytes()));
        Some(match is_script {
            true => Self::Script { of_user: !has(INTERNAL_PREFIX) || has(CLIENT_MARK.as_bytes()) },
            false => Self::Other,
        })
    }
}

const SCRIPTS: [&str; 6] = ["eval", "evalsha", "fcall", "eval_ro", "evalsha_ro", "fcall_ro"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_users_scripts_call_is_told_from_all_else() {
        for (line, heard) in [
            (r#"+1.000001 [0 127.0.0.1:5] "GET" "a""#, Some(Heard::Other)),
            (r#"+1.000001 [0 [::1]:5] "Eval" "return 1" "0""#, Some(Heard::Script { of_user: true })),
            (r#"+1.000001 [0 127.0.0.1:5] "EVALSHA" "ab" "1" "__weft:x:k""#, Some(Heard::Script { of_user: false })),
            (r#"+1.000001 [9 lua] "set" "[0 x] \"eval\"" "b""#, Some(Heard::Call)),
            (r#"+1.000001 [9 lua] "gET" "a""#, None),
            ("+OK", None),
            ("+1.0 [", None),
        ] {
            assert_eq!(Heard::of(line.as_bytes()), heard, "{line}");
        }
    }
}

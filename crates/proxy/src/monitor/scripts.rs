//! Finds the commands that users' scripts call among all commands that a shard runs.
//!
//! A shard's MONITOR shows the call of a script first, and then the commands that the script calls, as coming from `lua`. No other command
//! comes in between. weft's own scripts name keys of weft's own. Users' scripts do so only in a chain, where they have a mark.
//!
//! Inside a user's script, weft calls some commands itself, to be able to undo the script's writes (`crates/scripts/src/sandbox/lua/lib/undo.lua`). It spells
//! those in a special way: `gET`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_routing::route::INTERNAL_PREFIX;
use weft_shards::upstream::{MonitorConn, MonitorSink, Upstreams};
use weft_txn::chain::CLIENT_MARK;

use super::{MonitorQueue, put_all};

/// A worker's connections that monitor the shards. They are open while one of its clients is in MONITOR.
pub(super) struct ScriptFeed {
    upstreams: Rc<Upstreams>,
    queues: Queues,
    conns: RefCell<Vec<Rc<MonitorConn>>>,
    /// The version of the topology whose primaries `conns` are connected to.
    version: Cell<Option<u64>>,
}

type Queues = Rc<RefCell<Vec<Arc<MonitorQueue>>>>;

impl ScriptFeed {
    pub(super) fn new(upstreams: Rc<Upstreams>) -> Self {
        Self { upstreams, queues: Queues::default(), conns: RefCell::default(), version: Cell::new(None) }
    }

    /// Puts the lines into `queue` too from now on, and waits until the shards report them.
    pub(super) async fn join(&self, queue: &Arc<MonitorQueue>) {
        self.queues.borrow_mut().push(Arc::clone(queue));
        self.follow_topology();
        // If a shard cannot be reached, the commands that its scripts call are not shown.
        let _ = tokio::time::timeout(self.upstreams.config().connect_timeout, self.ready()).await;
    }

    pub(super) fn leave(&self, queue: &Arc<MonitorQueue>) {
        self.queues.borrow_mut().retain(|other| !Arc::ptr_eq(other, queue));
        if self.queues.borrow().is_empty() {
            self.conns.take();
            self.version.set(None);
        }
    }

    /// Connects to the present primaries, if they have changed.
    pub(super) fn follow_topology(&self) {
        let version = Some(self.upstreams.version());
        if self.version.replace(version) != version {
            let calls = || Box::new(Calls { queues: Rc::clone(&self.queues), of_user: Cell::new(false) });
            self.conns.replace(self.upstreams.primaries().iter().map(|node| Rc::new(node.monitor_conn(calls()))).collect());
        }
    }

    /// Returns when each shard reports its commands, or has refused that.
    async fn ready(&self) {
        let conns = self.conns.borrow().clone();
        for conn in conns {
            conn.ready().await;
        }
    }
}

/// Passes on the commands that users' scripts call on one shard.
struct Calls {
    queues: Queues,
    /// The last call of a script was a user's.
    of_user: Cell<bool>,
}

impl MonitorSink for Calls {
    fn line(&self, line: &Bytes) {
        match Heard::of(line) {
            // A slice would keep the connection's whole buffer.
            Some(Heard::Call) if self.of_user.get() => put_all(&self.queues.borrow(), Bytes::copy_from_slice(line)),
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

//! Which server the connections to a static shard may lead to.
//!
//! An address is not a server: a name may move to another address, and another server may take over behind the same one. If some connections
//! led to the old server and some to the new, one key would live on both. So every connection to a static shard belongs to a
//! [`PrimaryTerm`], the time in which one run of one server is the shard's primary. The control plane begins the next primary term only
//! after the last connection of the one before has ended, in every worker.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};

/// The time in which one server is the primary of a static shard, or in which the shard has none. Clones are the same primary term.
#[derive(Clone, Debug)]
pub struct PrimaryTerm(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    server: Option<SocketAddr>,
    /// The server's run ID. The first connection that learns it sets it.
    run: OnceLock<String>,
    /// Whether the primary term has ended. Every connection has a receiver as long as it exists.
    ended: watch::Sender<bool>,
    /// Whether a client has used the server since the control plane last asked.
    is_used: AtomicBool,
    is_disputed: AtomicBool,
    /// Wakes the control plane.
    wake: Arc<Notify>,
}

/// Belongs to one connection, from before it is made until after it is closed.
#[derive(Debug)]
pub struct Pass(watch::Receiver<bool>);

impl PrimaryTerm {
    /// The primary term of `server`, which `run` names if it is known. Without a server, nothing can be connected. `wake` wakes the control
    /// plane.
    pub fn new(server: Option<SocketAddr>, run: Option<String>, wake: Arc<Notify>) -> Self {
        let run = run.filter(|run| !run.is_empty()).map(OnceLock::from).unwrap_or_default();
        Self(Arc::new(Inner {
            server,
            run,
            ended: watch::Sender::new(false),
            is_used: AtomicBool::new(false),
            is_disputed: AtomicBool::new(false),
            wake,
        }))
    }

    /// The server; `None` while the shard has no primary.
    pub fn server(&self) -> Option<SocketAddr> {
        self.0.server
    }

    /// The server to connect to, with a pass for the connection. `None` if there is none, or not any more.
    pub fn enter(&self) -> Option<(SocketAddr, Pass)> {
        let server = self.0.server.filter(|_| !self.0.is_disputed.load(Ordering::Relaxed))?;
        let pass = Pass(self.0.ended.subscribe());
        // The end is announced before the passes are counted. So a connection that still sees no end is waited for.
        let has_ended = *pass.0.borrow();
        (!has_ended).then_some((server, pass))
    }

    /// Whether `run` is the server that the primary term is about. The first one that is asked about is.
    pub fn is_of(&self, run: &str) -> bool {
        self.0.run.get_or_init(|| run.to_owned()) == run
    }

    /// The server's run ID, if it has told one.
    pub fn run(&self) -> Option<&str> {
        self.0.run.get().map(String::as_str).filter(|run| !run.is_empty())
    }

    /// Reports a hint that the server is no longer the shard's primary. Cheap, callable from any thread and for every hint.
    pub fn doubt(&self) {
        self.0.wake.notify_one();
    }

    /// Notes that a connection has met another server, or that the control plane has looked since. In between no connection is made,
    /// because each would cost that server a handshake for nothing.
    pub fn set_disputed(&self, is_disputed: bool) {
        self.0.is_disputed.store(is_disputed, Ordering::Relaxed);
    }

    /// Reports that a client uses the server.
    pub fn note_use(&self) {
        self.0.is_used.store(true, Ordering::Relaxed);
    }

    /// Whether one has since the last call.
    pub fn take_use(&self) -> bool {
        self.0.is_used.swap(false, Ordering::Relaxed)
    }

    /// Ends the primary term: no connection can be made any more, and those that exist have to end.
    pub fn end(&self) {
        self.0.ended.send_replace(true);
    }

    /// Returns when the last connection has ended.
    pub async fn deserted(&self) {
        self.0.ended.closed().await;
    }

    /// Whether no connection exists.
    pub fn is_deserted(&self) -> bool {
        self.0.ended.receiver_count() == 0
    }
}

impl PartialEq for PrimaryTerm {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for PrimaryTerm {}

impl Pass {
    /// Returns when the primary term ends.
    pub async fn ended(&mut self) {
        // Fails if nothing knows the primary term any more, which is its end too.
        let _ = self.0.wait_for(|ended| *ended).await;
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_primary_term_that_has_ended_admits_none_and_waits_for_the_last() {
        let server = "127.0.0.1:1".parse().unwrap();
        let primary_term = PrimaryTerm::new(Some(server), None, Arc::default());
        assert!(primary_term.is_of("a") && primary_term.is_of("a") && !primary_term.is_of("b"));
        let (to, pass) = primary_term.enter().unwrap();
        assert_eq!(to, server);
        primary_term.end();
        assert!(primary_term.enter().is_none() && !primary_term.is_deserted());
        drop(pass);
        assert!(primary_term.is_deserted());
        assert!(PrimaryTerm::new(None, None, Arc::default()).enter().is_none());
    }
}

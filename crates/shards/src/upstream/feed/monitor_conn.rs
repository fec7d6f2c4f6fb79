//! The connection on which a worker with a client in MONITOR hears every command that one server runs, for any client.
//!
//! A monitored server works harder for every command, so the connection exists only while a client monitors.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::sync::Notify;
use weft_redis::resp::ServerError;

use super::listener_conn::{self, ListenerConn, Listens};
use crate::upstream::conn::link::Link;

/// The receiver of MONITOR's lines. The connection's task calls it.
pub trait MonitorSink {
    /// One line of MONITOR, from its `+` to its line feed.
    fn line(&self, line: &Bytes);
}

/// A connection that hears the commands of a server. Dropping it ends the connection.
pub struct MonitorConn(Rc<Inner>);

struct Inner {
    sink: Box<dyn MonitorSink>,
    wire: ListenerConn,
    ready: Cell<bool>,
    /// Notified when `ready` has changed.
    changed: Notify,
}

impl MonitorConn {
    /// A connection along `link`, which speaks RESP2.
    pub(in crate::upstream) fn open(link: Link, sink: Box<dyn MonitorSink>) -> Self {
        let inner = Rc::new(Inner { sink, wire: ListenerConn::default(), ready: Cell::new(false), changed: Notify::new() });
        tokio::task::spawn_local(listener_conn::run(Rc::clone(&inner), link));
        Self(inner)
    }

    /// Returns when the connection hears every command from now on, or when the server has refused MONITOR.
    pub async fn ready(&self) {
        while !self.0.ready.get() {
            self.0.changed.notified().await;
        }
    }
}

impl Drop for MonitorConn {
    fn drop(&mut self) {
        self.0.wire.close();
    }
}

impl Inner {
    fn settle(&self) {
        self.ready.set(true);
        self.changed.notify_waiters();
    }
}

impl Listens for Inner {
    fn wire(&self) -> &ListenerConn {
        &self.wire
    }

    fn poll_wanted(&self, _: &Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    fn begin(&self) {
        self.wire.send(b"*1\r\n$7\r\nMONITOR\r\n");
    }

    fn frame(&self, frame: &Bytes) -> bool {
        match (frame.first(), self.ready.get()) {
            (Some(b'+'), true) => self.sink.line(frame),
            (Some(b'+'), false) => self.settle(),
            _ => {
                tracing::warn!(reply = %String::from_utf8_lossy(frame).trim_end(), "a shard does not tell what it carries out");
                // Do not ask again: the refusal is permanent.
                if matches!(ServerError::of(frame), Some(ServerError::NoPerm | ServerError::Err)) {
                    self.wire.close();
                    self.settle();
                }
                return false;
            }
        }
        true
    }

    fn end(&self) {
        if !self.wire.is_closed() {
            self.ready.set(false);
        }
    }
}

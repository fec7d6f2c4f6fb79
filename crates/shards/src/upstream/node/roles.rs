//! The shared connections of a node in one table, so that time-outs and closing miss none of them.

use std::cell::RefCell;
use std::rc::Rc;

use weft_redis::resp::Proto;

use super::ConnIndex;
use crate::upstream::pipeline::replica_wait_conn::ReplicaWaitConn;
use crate::upstream::pipeline::shared::SharedConn;
use crate::upstream::pipeline::write_batcher::WriteBatcher;

/// The connections in the order in which they were opened. They are so few that a search is the fastest lookup.
#[derive(Default)]
pub(super) struct SharedConns(RefCell<Vec<Entry>>);

/// One connection.
pub(super) struct Entry {
    pub(super) db: u32,
    pub(super) proto: Proto,
    pub(super) role: Role,
    pub(super) conn: Rc<SharedConn>,
}

/// What a connection is for, with its only sender if it has one.
pub(super) enum Role {
    /// The requests of all sessions.
    Common,
    /// Reads, at a server that may close a connection for its replies.
    Reads,
    /// Small reads, while large replies congest the common one.
    Bypass,
    /// Chains. A client's script may run for long, and SCRIPT KILL must not wait behind it.
    Chains,
    /// Batches of writes.
    Writes(ConnIndex, Rc<WriteBatcher>),
    /// Calls that wait for replicas.
    Rounds(Rc<ReplicaWaitConn>),
}

impl SharedConns {
    /// The first thing that `pick` finds among the connections for `db` and `proto`.
    #[inline(always)]
    pub(super) fn find<T>(&self, db: u32, proto: Proto, pick: impl Fn(&Entry) -> Option<&Rc<T>>) -> Option<Rc<T>> {
        self.0.borrow().iter().filter(|entry| entry.db == db && entry.proto == proto).find_map(pick).cloned()
    }

    pub(super) fn add(&self, db: u32, proto: Proto, role: Role, conn: &Rc<SharedConn>) {
        self.0.borrow_mut().push(Entry { db, proto, role, conn: Rc::clone(conn) });
    }

    /// A copy of the list, because a connection's sinks may open another one.
    pub(super) fn all(&self) -> Vec<Rc<SharedConn>> {
        self.0.borrow().iter().map(|entry| Rc::clone(&entry.conn)).collect()
    }

    /// The connections of the databases that `is_wanted` selects.
    pub(super) fn of_databases(&self, is_wanted: impl Fn(u32) -> bool) -> Vec<Rc<SharedConn>> {
        self.0.borrow().iter().filter(|entry| is_wanted(entry.db)).map(|entry| Rc::clone(&entry.conn)).collect()
    }

    /// Closes and returns all connections.
    pub(super) fn close(&self) -> Vec<Rc<SharedConn>> {
        let close = |Entry { role, conn, .. }| {
            match role {
                Role::Common | Role::Reads | Role::Bypass | Role::Chains | Role::Rounds(_) => conn.close(),
                Role::Writes(_, batcher) => batcher.close(),
            }
            conn
        };
        self.0.take().into_iter().map(close).collect()
    }
}

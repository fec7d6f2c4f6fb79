//! Closes the idle connections of other databases before the server or this process runs out of connections.
//!
//! A connection belongs to one database, so clients of many databases leave many connections idle. A fixed limit on them would cause
//! needless reconnects at a server with plenty of room. Instead, each new connection outside database 0 asks how many are still free, and
//! the worker keeps a share of that number idle. All workers and proxies apply the same rule, so together they stay below the limit.
//!
//! The connections of database 0 stay open, because weft's own requests use them.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Instant;

use super::Node;
use crate::upstream::conn::usage::IdleConnections;
use crate::upstream::pipeline::shared::SharedConn;

enum Idle {
    Shared(Rc<SharedConn>),
    /// A connection of the pool, which has selected this database.
    Pooled(u32),
}

impl IdleConnections for Node {
    fn make_room(&self, db: u32, free: usize) {
        let now = Instant::now();
        let is_other = |other: u32| other != 0 && other != db;
        let mut pool = self.idle.borrow_mut();
        let mut candidates = Vec::new();
        for conn in self.shared.of_databases(is_other) {
            if conn.can_hang_up() {
                candidates.push((conn.idle_for(now), Idle::Shared(conn)));
            }
        }
        for conn in pool.iter().filter(|conn| is_other(conn.db())) {
            candidates.push((conn.idle_for(now), Idle::Pooled(conn.db())));
        }

        let excess = candidates.len().saturating_sub(free / FREE_PER_IDLE);
        candidates.sort_by_key(|(idle_for, _)| Reverse(*idle_for));
        for (_, candidate) in &candidates[..excess] {
            match candidate {
                Idle::Shared(conn) => conn.hang_up(),
                Idle::Pooled(db) => {
                    if let Some(oldest) = pool.iter().position(|conn| conn.db() == *db) {
                        pool.remove(oldest);
                    }
                }
            }
        }
    }
}

/// A worker keeps one connection of another database idle for this many free ones.
const FREE_PER_IDLE: usize = 4;

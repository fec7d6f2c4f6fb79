//! Hot path: sends one command on a shared connection, in the form that its [`Path`] requires.

use std::rc::Rc;

use weft_metrics::WorkerMetrics;
use weft_redis::command::is_plain_set;
use weft_routing::route::Routed;
use weft_settings::affinity::Affinity;
use weft_shards::upstream::{ReplySink, SharedConn};

use crate::protocol::path::Path;
use crate::protocol::{lock, lock_set};

impl Path {
    /// Queues `command` and its lock check on `conn`. The replies go to `sink`, under `ticket`. Returns `false` if `conn` is closed.
    #[inline(always)]
    pub fn send(
        self,
        conn: &SharedConn,
        sink: Rc<dyn ReplySink>,
        ticket: u64,
        affinity: &Affinity,
        command: &Routed,
        counts: &WorkerMetrics,
    ) -> bool {
        let Routed { spec, request, place, .. } = command;
        let is_open = match self {
            Self::BehindLockSet => conn
                .send_behind_lock_set(sink, ticket, lock_set::look().bytes(), |out| _ = Self::BehindLockSet.write(out, affinity, command)),
            Self::Plain if place.slot.is_none() && is_plain_set(spec, request) => conn.send_set(sink, ticket, request.behind_name()),
            // One command can check a single lock and the server's role.
            Self::Checked
                if conn.wants_role_check()
                    && let Some(key) = command.key_names().next()
                    && affinity.group(key).is_none() =>
            {
                conn.send_with_role_check(sink, ticket, self.frames(), |out| {
                    lock::write_hdel(out, key);
                    out.extend_from_slice(request.bytes());
                })
            }
            _ => conn.send(sink, ticket, self.frames(), |out| counts.count_lock_check(self.write(out, affinity, command))),
        };
        if is_open && spec.may_break_lines_of(request) {
            conn.delimit_last();
        }
        is_open
    }
}

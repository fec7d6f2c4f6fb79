//! The task of a shared connection: when it connects, and what becomes of the buffered requests if it cannot.

use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_metrics::Counter;

use super::trust::{self, Trust};
use super::{ServerRun, SharedConn};
use crate::upstream::conn::link::{Connected, Link, connect, is_passing};
use crate::upstream::overflow;

/// The pause after a failed attempt to connect, doubled up to the second value.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// The connection's task. It connects when there is something to send, serves, and starts over until the connection is closed.
pub(super) async fn run(conn: Rc<SharedConn>, link: Link) {
    let (mut pause, mut waiting) = (BACKOFF.0, None);
    loop {
        poll_fn(|cx| conn.poll_wanted(cx)).await;
        if conn.state.borrow().closed {
            return conn.fail_all();
        }
        match connect(&link).await {
            Ok(_) if conn.state.borrow().closed => {}
            Ok(Connected { stream, run, pass, renewal }) => {
                (pause, waiting) = (BACKOFF.0, None);
                conn.begins(run, renewal);
                trust::serve(&conn, &link, stream, pass).await;
                link.counts.add(Counter::UpstreamLost, u64::from(conn.state.borrow().trust != Trust::Spare));
                match conn.dropped_by() {
                    Some(run) => {
                        overflow::suspect(&link, run);
                        conn.end_all(true);
                    }
                    None => conn.fail_all(),
                }
            }
            Err(error) => {
                link.complain(&error);
                // The shard has no primary now, or there is no room for a connection. Keep the buffered requests for a while, also if the next
                // attempt fails otherwise: the address may lead to another server at that moment.
                let waits = (waiting.is_some() || is_passing(&error))
                    && waiting.get_or_insert_with(Instant::now).elapsed() < link.config.reply_timeout;
                if !waits {
                    waiting = None;
                    conn.fail_all();
                }
                // A closed port costs nobody a handshake. The requests of this pause would hold up all that follow them in their pipelines.
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    pause = BACKOFF.0;
                }
                let _ = tokio::time::timeout(pause, poll_fn(|cx| conn.poll_closed(cx))).await;
                pause = (pause * 2).min(BACKOFF.1);
            }
        }
    }
}

impl SharedConn {
    /// The server, if it has ended the connection itself while it owed replies to requests.
    fn dropped_by(&self) -> Option<ServerRun> {
        let state = self.state.borrow();
        state.run.clone().filter(|_| !state.stalled && !state.closed && !state.is_answered())
    }
}

//! Keeps one client's large replies from costing others their writes.
//!
//! A server closes a connection whose unread replies pass its [`OutputLimit`]. On a shared connection the replies of all clients count
//! together, and each write in flight then has an unknown outcome. weft cannot know the size of a reply beforehand, but it can repeat a
//! read. So it keeps apart what may be large:
//!
//! | limit | requests | connection |
//! |---|---|---|
//! | possible | pipelined reads, where that needs no waiting | a shared one [for reads](super::Node::reads) |
//! | tight | all pipelined reads | the same; they wait for their session's writes |
//! | tight | other reads, also repeated ones and those after a large reply | leased |
//! | tight | writes, transactions and their commits that [return stored data](returns_data) | leased |
//!
//! On a leased connection the limit is for one client, as at the server itself. A worker treats all servers like the tightest.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use weft_redis::command::{CommandSpec, lookup, returns_data};
use weft_redis::resp::{Proto, Request, ServerError, Value};

use super::conn::framed::FramedStream;
use super::conn::link::{Link, connect};
use super::conn::server_run::ServerRun;
use super::reply_room;
use crate::topology::OutputLimit;

/// The limit that this worker reckons with.
#[inline(always)]
pub fn limit() -> OutputLimit {
    LIMIT.get()
}

/// Takes in what the control plane has `probed`. Must be called regularly.
pub fn follow(probed: OutputLimit, now: Instant) {
    let has_overflowed = OVERFLOWED.get().is_some_and(|then| now.saturating_duration_since(then) < REMEMBERED);
    LIMIT.set(if has_overflowed { OutputLimit::Tight } else { probed });
}

/// Whether `commands`, which run together, write and need a leased connection.
#[inline(always)]
pub fn writes_alone<'a>(mut commands: impl Iterator<Item = (&'a CommandSpec, &'a Request)> + Clone) -> bool {
    limit() == OutputLimit::Tight
        && commands.clone().any(|(spec, _)| spec.is_write())
        && commands.any(|(spec, request)| returns_data(spec, request))
}

/// Whether the commit of `requests` needs a leased connection, and no other client's commands beside them.
#[inline]
pub fn commits_alone<'a>(mut requests: impl Iterator<Item = &'a Request>) -> bool {
    limit() == OutputLimit::Tight && requests.any(|request| lookup(request).is_ok_and(|spec| returns_data(spec, request)))
}

/// Whether the running task reads for a client, and needs a leased connection.
#[inline]
pub fn reads_alone() -> bool {
    limit() == OutputLimit::Tight && reply_room::current().is_some_and(|room| room.is_for_reads())
}

/// Notes that `run` has closed a connection along `link` on which it owed replies. It tells no reason. If it still runs and may have a
/// limit, the limit counts as tight for a while.
pub(super) fn suspect(link: &Link, run: ServerRun) {
    if IS_ASKING.replace(true) {
        return;
    }
    let link = Link { proto: Proto::Resp2, ..link.clone() };
    tokio::task::spawn_local(async move {
        if let Ok(Ok(true)) = tokio::time::timeout(link.config.connect_timeout, may_have_overflowed(&link, &run)).await {
            OVERFLOWED.set(Some(Instant::now()));
            if LIMIT.replace(OutputLimit::Tight) != OutputLimit::Tight {
                tracing::warn!(shard = %link.address, "a shard has closed a connection, perhaps for its output limit; keeping large replies apart");
            }
        }
        IS_ASKING.set(false);
    });
}

async fn may_have_overflowed(link: &Link, run: &ServerRun) -> io::Result<bool> {
    let connected = connect(link).await?;
    let replies = FramedStream::new(connected.stream).exchange(&[Request::new(&OutputLimit::QUESTION)]).await?;
    let answer = replies.first().and_then(|reply| Value::parse(reply).ok()).unwrap_or(Value::Null);
    let words = Vec::from_iter(answer.items().into_iter().flatten().filter_map(Value::text).map(|word| String::from_utf8_lossy(word)));
    let is_busy = replies.iter().any(|reply| ServerError::Busy.matches(reply));
    Ok(connected.run.is_some_and(|now| now.id() == run.id()) && !is_busy && OutputLimit::read(&words) != OutputLimit::None)
}

thread_local! {
    static LIMIT: Cell<OutputLimit> = const { Cell::new(OutputLimit::None) };
    static OVERFLOWED: Cell<Option<Instant>> = const { Cell::new(None) };
    static IS_ASKING: Cell<bool> = const { Cell::new(false) };
}

/// The network may have been the reason, and keeping replies apart costs round trips.
const REMEMBERED: Duration = Duration::from_secs(600);

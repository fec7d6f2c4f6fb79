//! Awaiting replies from a node: on its shared connection, or on a leased one where the requests would delay those of other clients.

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::command;
use weft_redis::resp::{Frame, Proto, ServerError};

use super::{Node, Pool};
use crate::topology::OutputLimit;
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::error::UpstreamError;
use crate::upstream::overflow;
use crate::upstream::pipeline::call::{Effect, call_noting, exchange};

/// Whether `requests` are so large that they need a connection of their own. On a shared one all other requests would wait for them, and
/// its buffer would hold a second copy of their bytes.
pub fn needs_own_conn<'a, F: Frame + 'a>(requests: impl IntoIterator<Item = &'a F>) -> bool {
    requests.into_iter().map(Frame::size).sum::<usize>() > APART_BYTES
}

/// Whether the server may [block the connection](command::blocks_connection) for `requests`. A client's command is either the last of
/// them, or inside a MULTI.
fn may_block(requests: &[impl Frame]) -> bool {
    let Some(request) = requests.last().and_then(Frame::as_request) else { return false };
    command::lookup(request).is_ok_and(|spec| command::blocks_connection(spec, request))
}

/// More bytes than a shared connection sends in a fraction of a millisecond.
const APART_BYTES: usize = 1024 * 1024;

/// Like [`call_noting`], on a leased connection to `node`.
///
/// # Errors
/// As [`call_noting`]; also when no connection becomes free in time.
pub async fn call_dedicated(
    node: &Rc<Node>,
    db: u32,
    proto: Proto,
    requests: &[impl Frame],
    run: &mut Option<ServerRun>,
) -> Result<Vec<Bytes>, UpstreamError> {
    let pool = if may_block(requests) { Pool::Blocking } else { Pool::Leases };
    let mut leased = node.lease_as(pool, db, proto, node.reply_timeout()).await?;
    *run = leased.run();
    leased.call(requests).await
}

/// Like [`call_noting`], on the shared connection to `node`, or on a leased one if the requests may block it, or they or their replies
/// may be too large for it.
///
/// # Errors
/// As [`call_dedicated`].
pub async fn call_node(
    node: &Rc<Node>,
    db: u32,
    proto: Proto,
    requests: &[impl Frame],
    run: &mut Option<ServerRun>,
) -> Result<Vec<Bytes>, UpstreamError> {
    if needs_own_conn(requests) || may_block(requests) || overflow::reads_alone() {
        return Box::pin(call_dedicated(node, db, proto, requests, run)).await;
    }
    call_noting(&node.shared(db, proto), requests, run).await
}

/// Like [`call_node`], for one request that a replica refuses by itself. That refusal takes the place of the role check.
///
/// # Errors
/// As [`call_dedicated`].
pub async fn write_node(
    node: &Rc<Node>,
    db: u32,
    proto: Proto,
    request: &impl Frame,
    run: &mut Option<ServerRun>,
) -> Result<Bytes, UpstreamError> {
    let requests = std::slice::from_ref(request);
    let mut replies = if needs_own_conn(requests) || overflow::reads_alone() {
        Box::pin(call_dedicated(node, db, proto, requests, run)).await?
    } else {
        exchange(&node.shared(db, proto), requests, run, Effect::Writes).await?
    };
    let reply = replies.remove(0);
    if ServerError::ReadOnly.matches(&reply) {
        node.doubt_role();
    }
    Ok(reply)
}

/// Like [`call_noting`], on the shared connection to `node`, or on a leased one if the requests [need that](needs_own_conn). They must
/// leave no change behind: they are repeated if there was no room for their replies.
///
/// # Errors
/// As [`call_dedicated`].
pub async fn read_node(node: &Rc<Node>, db: u32, proto: Proto, requests: &[impl Frame]) -> Result<Vec<Bytes>, UpstreamError> {
    if needs_own_conn(requests) || overflow::limit() == OutputLimit::Tight {
        Box::pin(call_dedicated(node, db, proto, requests, &mut None)).await
    } else {
        exchange(&node.shared(db, proto), requests, &mut None, Effect::Reads).await
    }
}

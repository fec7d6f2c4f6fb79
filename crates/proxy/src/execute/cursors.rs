//! The cursors of SSCAN, HSCAN and ZSCAN, which stay right when their key moves, or its server restarts or fails over.
//!
//! A server's cursor is a position in a hash table whose seed changes with each start. At another server it would skip elements. So weft's
//! cursor also has a *tag* of the server's run ID. If the key is at another run now, the scan begins again. A reshard or a rebalance moves a
//! key once, so the scan still ends.
//!
//! | bits | contents |
//! |---|---|
//! | 0 to 29 | the position |
//! | 30 to 45 | the tag; without one, the position is taken as it is |
//! | 46 to 51 | more of the tag if bit 52 is set, and otherwise the rest of a larger position |
//!
//! A server ignores the bits that are beyond its table, so such a cursor also works where nothing checks the tag. JavaScript keeps all 53
//! bits. Lua prints only 14 digits, so scripts get the short tag (`crates/txn/src/protocol/lua/lib/scans.lua`). Each accepts the other's.

use std::ops::Range;

use bytes::Bytes;
use weft_redis::command::Handling;
use weft_redis::resp::{Proto, Request, Value, elements};
use weft_routing::plan::Plan;
use weft_routing::route::Routed;
use weft_txn::{ExecError, Keyspace};

use crate::window::written;

/// Runs the scan `command` by `run`, and returns its page.
pub(super) async fn page(
    keyspace: &Keyspace,
    command: &Routed,
    run: impl AsyncFn(Routed) -> Result<Bytes, ExecError>,
) -> Result<Bytes, ExecError> {
    let Some(mut cursor) = Cursor::of(command) else { return run(command.clone()).await };
    for _ in 0..TRIES_MAX {
        let reply = run(at_position(command, cursor.position)).await?;
        // Most values have a single page, which is right at any server.
        let Some(page) = Page::parse(&reply).filter(|page| cursor.position != 0 || page.next != 0) else { return Ok(reply) };
        let tag = server_tag(keyspace, command).await?;
        if cursor.tag.is_some_and(|own| is_same_server(own, tag)) {
            return Ok(page.with(Cursor { position: page.next, tag: Some(tag) }));
        }
        // Without a tag from before the page, the key may have moved right after it. So it is read again.
        cursor = Cursor { position: cursor.position_at(tag), tag: Some(tag) };
    }
    Err(ExecError::Unreachable)
}

/// The scans of a transaction. They cannot run again, so their servers are asked before and after it.
#[derive(Default)]
pub(crate) struct QueuedScans(Vec<QueuedScan>);

struct QueuedScan {
    /// Its index among the transaction's plans.
    index: usize,
    /// What its server gets, and that server's tag.
    sent: Cursor,
}

impl QueuedScans {
    /// Replaces the cursors among `plans` by positions at the servers that have the keys now.
    pub(crate) async fn prepare(keyspace: &Keyspace, plans: &mut [Plan]) -> Result<Self, ExecError> {
        let mut scans = Vec::new();
        for (index, plan) in plans.iter_mut().enumerate() {
            let Some(command) = plan.routed().filter(|command| command.spec.handling == Handling::Cursor) else { continue };
            let Some(cursor) = Cursor::of(command) else { continue };
            let tag = server_tag(keyspace, command).await?;
            let sent = Cursor { position: cursor.position_at(tag), tag: Some(tag) };
            *plan = Plan::OneShard(at_position(command, sent.position));
            scans.push(QueuedScan { index, sent });
        }
        Ok(Self(scans))
    }

    /// The client's form of the `reply` to `command`, which is the plan at `index`.
    pub(crate) async fn finish(&self, keyspace: &Keyspace, index: usize, command: &Routed, reply: Bytes) -> Bytes {
        let Ok(found) = self.0.binary_search_by_key(&index, |scan| scan.index) else { return reply };
        let sent = self.0[found].sent;
        let Some(page) = Page::parse(&reply).filter(|page| sent.position != 0 || page.next != 0) else { return reply };
        if server_tag(keyspace, command).await.ok() == sent.tag {
            return page.with(Cursor { position: page.next, ..sent });
        }
        page.with_number(BEGIN_AGAIN)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    position: u64,
    tag: Option<u64>,
}

impl Cursor {
    /// The cursor of `command`. `None` if it is no number, which the server reports.
    fn of(command: &Routed) -> Option<Self> {
        let number: u64 = str::from_utf8(command.request.arg(2)).ok()?.parse().ok()?;
        let is_long = number >> TAG_SHIFT & LONG != 0;
        let rest = if is_long { 0 } else { number >> REST_SHIFT };
        let position = rest << TAG_SHIFT | number & POSITION_MASK;
        let tag = number >> TAG_SHIFT & if is_long { 2 * LONG - 1 } else { TAGS };
        Some(Self { position, tag: (tag != 0 && position != 0).then_some(tag) })
    }

    /// Where the scan continues at the server with `tag`.
    fn position_at(self, tag: u64) -> u64 {
        if self.tag.is_none_or(|own| is_same_server(own, tag)) { self.position } else { 0 }
    }

    fn number(self) -> u64 {
        if self.position == 0 {
            return 0;
        }
        let rest = self.position >> TAG_SHIFT;
        let tag = self.tag.map_or(0, |tag| if rest == 0 { tag } else { tag & TAGS });
        rest << REST_SHIFT | tag << TAG_SHIFT | self.position & POSITION_MASK
    }
}

/// A server's reply to a scan.
struct Page {
    next: u64,
    /// The frame of the elements.
    items: Bytes,
}

impl Page {
    fn parse(reply: &Bytes) -> Option<Self> {
        let [next, items] = <[Bytes; 2]>::try_from(elements(reply).ok()??).ok()?;
        let next = str::from_utf8(Value::parse(&next).ok()?.text()?).ok()?.parse().ok()?;
        Some(Self { next, items })
    }

    fn with(&self, cursor: Cursor) -> Bytes {
        self.with_number(cursor.number())
    }

    fn with_number(&self, cursor: u64) -> Bytes {
        let head = written(Proto::Resp2, |reply| {
            reply.array(2);
            reply.bulk(cursor.to_string().as_bytes());
        });
        [&head[..], &self.items[..]].concat().into()
    }
}

fn at_position(command: &Routed, position: u64) -> Routed {
    let position = position.to_string();
    let mut words = Vec::from_iter(command.request.args_from(0));
    words[2] = position.as_bytes();
    Routed { request: Request::new(&words), ..command.clone() }
}

/// The long tag of the server that has the key of `command` now. A run ID is random, so its first digits serve.
async fn server_tag(keyspace: &Keyspace, command: &Routed) -> Result<u64, ExecError> {
    let run = keyspace.run_with(command.place, command.request.arg(1)).await?;
    let number = |at: Range<usize>| run.get(at).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0);
    let short = number(0..4) % TAGS + 1;
    let more = (number(4..6) << (REST_SHIFT - TAG_SHIFT)) % LONG;
    Ok(LONG | more | short)
}

/// Whether a cursor with the tag `own`, short or long, is from the server with the long `tag`.
fn is_same_server(own: u64, tag: u64) -> bool {
    own == tag || own == tag & TAGS
}

const TAG_SHIFT: u32 = 30;
const REST_SHIFT: u32 = 46;
const POSITION_MASK: u64 = (1 << TAG_SHIFT) - 1;
const TAGS: u64 = 0xffff;

/// The highest bit of a long tag.
const LONG: u64 = 1 << 22;

/// A cursor that does not end a scan, and has the position 0.
const BEGIN_AGAIN: u64 = 1 << TAG_SHIFT;

/// How often a page is read while its key keeps moving.
const TRIES_MAX: usize = 8;

//! Lets small reads overtake the large replies of other clients.
//!
//! A shared connection answers in order, and weft cannot know beforehand how large a reply will be. So the connection reports the requests
//! that have waited behind large replies for some milliseconds. Their session sends its reads once more, on the node's bypass connection.
//! The first complete set of replies counts.
//!
//! Before that, the session asks there for the size of the keys. A large read would double the shard's work, and congest the bypass too.
//!
//! Reads on a connection that is silent race in the same way, by a [detour](crate::paused).

use std::cell::Cell;
use std::future::poll_fn;
use std::iter::once;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use weft_metrics::Counter;
use weft_redis::resp::{Request, Value};
use weft_routing::plan::Pending;
use weft_routing::route::{self, Place, Routed, Routing};
use weft_shards::upstream::{SharedConn, call_written, reply_room};
use weft_txn::path::{Batcher, Duty, InFlight, Path, Verdict};
use weft_txn::policy::Policy;

use crate::clients::ClientState;
use crate::clients::budget::{Claim, Running};
use crate::session::context::Context;
use crate::window::Window;

/// One attempt to answer a client's delayed reads on other connections.
pub(super) struct Overtaking<'a> {
    pub(super) context: &'a Context,
    pub(super) client: &'a ClientState,
    pub(super) window: &'a Window,
    pub(super) claim: &'a Rc<Claim>,
    pub(super) duty: Duty,
}

impl Overtaking<'_> {
    /// Answers the reads in flight on other connections, if it can. Otherwise they go on waiting.
    pub(crate) async fn run(self) {
        match self.window.delayed_by() {
            0 => {
                let (proto, has_begun) = (self.client.proto(), Cell::new(false));
                let detour = async |reads: &[Routed]| {
                    // A shard that is merely slow may be about to send a large reply, which the end of the claim would leave uncounted.
                    self.context.services.detours.is_paused(reads.first()?.place, proto).await.then(|| has_begun.set(true))?;
                    reply_room::within(self.claim.begin(Running::Read), Box::pin(self.context.services.detours.read(reads, proto))).await
                };
                self.answer_by(detour).await;
                if has_begun.get() {
                    self.claim.end();
                }
            }
            ahead => {
                let Some(small) = Policy::overtakes_below(ahead, self.window.writer().flow.expected()) else { return };
                if self.answer_by(async |reads| self.read_if_below(small, reads).await).await {
                    self.context.counts.count(Counter::WayOvertaking);
                }
            }
        }
    }

    /// Lets `read` race with the reads in flight. Returns whether it has answered them.
    async fn answer_by(&self, read: impl AsyncFn(&[Routed]) -> Option<Vec<Bytes>>) -> bool {
        let is_needless = || {
            poll_fn(|cx| {
                self.window.register(cx);
                self.client.is_served_by(cx);
                if self.window.is_settled() || self.window.has_retries() || self.client.is_called() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
        };
        while let Some(reads) = self.open_reads() {
            let replies = tokio::select! {
                biased;
                () = is_needless() => None,
                replies = read(&reads) => replies,
            };
            let Some(replies) = replies else { break };
            if self.window.answer_open_reads(&replies) {
                return true;
            }
        }
        false
    }

    fn open_reads(&self) -> Option<Vec<Routed>> {
        let map = self.context.upstreams.map();
        let routed = |(place, read): (Place, Pending)| match route::route(&map, place.db, read.spec, &read.request).ok()? {
            Routing::One(read) => Some(read).filter(|read| read.place.site() == place.site() && !read.keys.is_empty()),
            Routing::Several(_) => None,
        };
        let reads: Vec<Routed> = self.window.open_reads()?.into_iter().map(routed).collect::<Option<_>>()?;
        (reads.iter().map(|read| read.keys.len()).sum::<usize>() <= KEYS_MAX).then_some(reads)
    }

    /// The replies to `reads`. `None` if their keys take `bytes` or more, or if one of them needs more than a plain round trip.
    async fn read_if_below(&self, bytes: usize, reads: &[Routed]) -> Option<Vec<Bytes>> {
        if self.size_of_keys(reads).await? >= bytes as i64 {
            return None;
        }
        let map = self.context.upstreams.map();
        let send = |read| {
            let path = Path::choose(once(read), self.duty, self.client.proto(), InFlight::default(), &mut Batcher(|| false))?;
            let write = |out: &mut Vec<u8>| self.context.counts.count_lock_check(path.write(out, map.affinity(), read));
            Some((path.reader(), call_written(&self.bypass(read)?, path.frames(), write)))
        };
        let mut replies = Vec::new();
        for (mut reader, call) in reads.iter().map(send).collect::<Option<Vec<_>>>()? {
            let frames = call.await?;
            let Verdict::Done(start) = frames.iter().find_map(|frame| reader.read(frame))? else { return None };
            replies.push(frames.last()?.slice(start..));
        }
        Some(replies)
    }

    /// How many bytes the keys of `reads` take at their servers. `None` if a server does not tell.
    async fn size_of_keys(&self, reads: &[Routed]) -> Option<i64> {
        let send = |read: &Routed| {
            let usage = |key| Request::new(&[&b"MEMORY"[..], b"USAGE", key]);
            let write = |out: &mut Vec<u8>| read.key_names().for_each(|key| out.extend_from_slice(usage(key).bytes()));
            Some(call_written(&self.bypass(read)?, read.keys.len() as u32, write))
        };
        let mut sum: i64 = 0;
        for call in reads.iter().map(send).collect::<Option<Vec<_>>>()? {
            for frame in call.await? {
                match Value::parse(&frame).ok()? {
                    Value::Integer(bytes) => sum = sum.saturating_add(bytes),
                    Value::Null => {}
                    _ => return None,
                }
            }
        }
        Some(sum)
    }

    fn bypass(&self, read: &Routed) -> Option<Rc<SharedConn>> {
        self.context.upstreams.primary(read.place.shard)?.bypass(read.place.db, self.client.proto())
    }
}

/// Asking for the size of more keys would take longer than waiting.
const KEYS_MAX: usize = 1024;

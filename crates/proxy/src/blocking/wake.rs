//! What a write owes to the clients that wait for its keys.
//!
//! Every write outside the fast path passes [`Context::writing`]. A write stays on the fast path only if
//! [`Context::lets_pass`] finds that it has to wait for no client.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use weft_redis::command::{Access, Categories, CommandSpec, KeyRef};
use weft_redis::resp::Request;
use weft_scripts::CrossShardCommand;
use weft_shards::route::{Place, Routed};

use crate::blocking::waiters::{Underway, WakeToken};
use crate::session::Context;

/// What a write may do to a key that clients wait for.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// Delete a stream or its groups.
    Takes,
    /// Bring what a client waits for.
    Brings,
}

impl Effect {
    /// Whether a command of `spec` may have it on the keys that it writes.
    fn is_possible(self, spec: &CommandSpec) -> bool {
        match self {
            Self::Takes => !spec.own_categories.intersects(Categories::STREAM) || spec.name == "xgroup|destroy",
            Self::Brings => spec.own_categories.intersects(WAITED_FOR) && !OF_CONSUMERS.contains(&spec.name),
        }
    }
}

/// A request, and the places of its keys.
pub(crate) struct PlacedRequest<'a> {
    pub(crate) spec: &'static CommandSpec,
    pub(crate) request: &'a Request,
    pub(crate) keys: &'a [(KeyRef, Place)],
}

/// Commands that may write keys.
pub(crate) trait Writer {
    /// The keys on which they may have `effect`, with their databases.
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)>;
}

impl Context {
    /// Runs `write`, which carries out `writer`. A script may add keys to `writer` meanwhile.
    ///
    /// Before, clients that came earlier read the streams that it may delete. Afterwards, all clients try that it may serve.
    pub(crate) async fn writing<W: Writer, T>(&self, writer: &mut W, write: impl AsyncFnOnce(&mut W) -> T) -> T {
        if self.waiting.has_arrivals() && !self.are_delayed(writer.affected(Effect::Takes)) {
            wait_for(self.waiting.arrivals(writer.affected(Effect::Takes))).await;
        }
        let underway = (!self.waiting.is_empty()).then(|| self.waiting.begin_write(writer.affected(Effect::Brings)));
        let result = write(writer).await;
        if !self.waiting.is_empty() {
            let done = self.serve(underway, writer.affected(Effect::Brings).collect());
            wait_for((!self.are_delayed(writer.affected(Effect::Brings))).then_some(done)).await;
        }
        result
    }

    /// Whether a client that waits for one of `keys` needs an ill shard. Its try may hang, and each write would wait for it in vain.
    fn are_delayed(&self, mut keys: impl Iterator<Item = (u32, Bytes)>) -> bool {
        let (map, ill) = (self.upstreams.map(), self.metrics.ill_shards());
        let is_ill = |key: &Bytes| map.locate(key).and_then(|(_, shard)| map.shard(shard)).is_some_and(|shard| ill.contains(&shard.name));
        !ill.is_empty() && keys.any(|(db, key)| self.waiting.is_waited_for_with(db, &key, is_ill))
    }

    /// Whether `routed` has to wait for no client. If so, this wakes the clients that only read its keys. One that is woken before the
    /// write has run looks again after a moment.
    #[inline]
    pub(crate) fn lets_pass(&self, routed: &Routed) -> bool {
        if self.serves(routed) || self.waiting.has_arrivals() && self.waiting.arrivals(routed.affected(Effect::Takes)).is_some() {
            return false;
        }
        self.signal_key_ready(routed);
        true
    }

    /// Whether `routed` may bring what a client of this process waits to take.
    #[inline(always)]
    pub(crate) fn serves(&self, routed: &Routed) -> bool {
        !self.waiting.is_empty() && routed.affected(Effect::Brings).any(|(db, key)| self.waiting.awaits(db, &key))
    }

    /// Wakes the clients that wait for the keys that `routed` writes, and does not wait for them.
    pub(crate) fn signal_key_ready(&self, routed: &Routed) {
        if !self.waiting.is_empty() {
            routed.affected(Effect::Brings).for_each(|(db, key)| self.waiting.signal_key_ready(db, &key));
        }
    }

    /// Before a command that may delete all streams, waits until their earlier clients have read them.
    pub(crate) async fn let_all_look(&self) {
        wait_for(self.waiting.arrivals_anywhere()).await;
    }

    /// Wakes the clients that wait for `keys`, after the write `underway`.
    fn serve(&self, underway: Option<Underway>, keys: Vec<(u32, Bytes)>) -> oneshot::Receiver<()> {
        keys.iter().for_each(|(db, key)| self.waiting.signal_key_ready(*db, key));
        let (token, done) = oneshot::channel();
        underway.unwrap_or_else(|| self.waiting.begin_write([])).finish(keys, WakeToken::new(token));
        done
    }
}

/// Waits until the clients have tried that a write concerns. Nothing is ever sent on `done`: it closes when they have.
async fn wait_for(done: Option<oneshot::Receiver<()>>) {
    if let Some(done) = done {
        let _ = tokio::time::timeout(SERVING_MAX, done).await;
    }
}

impl Writer for Routed {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        let may = effect.is_possible(self.spec);
        let written = self.keys.iter().filter(move |key| may && key.access == Access::Write);
        written.map(|key| (self.place.db, self.request.arg_bytes(key.index as usize)))
    }
}

impl Writer for PlacedRequest<'_> {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        written(self.request, if effect.is_possible(self.spec) { self.keys } else { &[] })
    }
}

impl Writer for CrossShardCommand {
    fn affected(&self, _: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        written(&self.request, &self.keys)
    }
}

/// Those of the `keys` of `request` that it may write, with their databases.
fn written(request: &Request, keys: &[(KeyRef, Place)]) -> impl Iterator<Item = (u32, Bytes)> {
    keys.iter().filter(|(key, _)| key.access == Access::Write).map(|(key, place)| (place.db, request.arg_bytes(key.index as usize)))
}

impl<W: Writer> Writer for Vec<W> {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        self.iter().flat_map(move |writer| writer.affected(effect))
    }
}

/// How long a writer waits for the clients that its write may serve.
pub(crate) const SERVING_MAX: Duration = Duration::from_secs(1);

/// The categories of commands that can bring what a client waits for.
const WAITED_FOR: Categories =
    Categories::LIST.union(Categories::SORTEDSET).union(Categories::STREAM).union(Categories::KEYSPACE).union(Categories::SCRIPTING);

/// The commands among them that bring nothing, and that consumers of a stream send all the time.
const OF_CONSUMERS: [&str; 6] = ["xack", "xautoclaim", "xclaim", "xdel", "xreadgroup", "xtrim"];

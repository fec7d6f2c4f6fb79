//! Orders the writes of this process with the attempts of the clients that wait for their keys.
//!
//! Every write outside the direct route runs inside [`Blocking::writing`]. A write stays on the direct route only if [`Blocking::lets_pass`]
//! finds that it has to wait for no client.
//!
//! A write is answered after the clients that it wakes, but waits for them for a second at most.

use bytes::Bytes;
use tokio::sync::oneshot;
use weft_copies::CrossShardCommand;
use weft_redis::command::{Access, Categories, CommandSpec, KeyRef};
use weft_redis::resp::Request;
use weft_routing::plan::Plan;
use weft_routing::route::{Place, Routed};

use super::waiters::{Underway, WakeToken};
use super::{Blocking, SERVING_MAX};

/// What a write may do to a key that clients wait for.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// Delete a stream or its groups.
    Takes,
    /// Bring what a client waits for.
    Brings,
    /// Delete the key, whatever it holds.
    Deletes,
}

impl Effect {
    /// Whether a command of `spec` may have it on the keys that it writes.
    fn is_possible(self, spec: &CommandSpec) -> bool {
        match self {
            Self::Takes => !spec.own_categories.intersects(Categories::STREAM) || spec.name == "xgroup|destroy",
            Self::Brings => spec.own_categories.intersects(WAITED_FOR) && !OF_CONSUMERS.contains(&spec.name),
            Self::Deletes => matches!(spec.name, "del" | "unlink"),
        }
    }
}

/// Commands that may write keys.
pub(crate) trait Writer {
    /// The keys on which they may have `effect`, with their databases.
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)>;
}

impl Blocking {
    /// Runs `write`, which executes the commands of `writer`. A script may add keys to `writer` meanwhile.
    ///
    /// Before the write, clients that came earlier read the streams that it may delete. After it, each client that it may serve makes an
    /// attempt. So the writer's next command sees what it would see in Redis.
    pub(crate) async fn writing<W: Writer, T>(&self, writer: &mut W, write: impl AsyncFnOnce(&mut W) -> T) -> T {
        if self.waiting.has_arrivals()
            && !self.waiters_need_unhealthy_shard(writer.affected(Effect::Takes))
            && let Some(first_reads) = self.waiting.arrivals(writer.affected(Effect::Takes))
        {
            wait_for(first_reads).await;
        }
        let mut underway = None;
        if !self.waiting.is_empty() {
            self.note_deletions(writer);
            underway = Some(self.waiting.begin_write(writer.affected(Effect::Brings)));
        }
        let result = write(writer).await;
        if !self.waiting.is_empty() {
            let attempts = self.wake_after(underway, writer.affected(Effect::Brings).collect());
            if !self.waiters_need_unhealthy_shard(writer.affected(Effect::Brings)) {
                wait_for(attempts).await;
            }
        }
        result
    }

    /// Whether the write `routed` has to wait for no blocked client. If so, this wakes the clients in XREAD on its keys. A client that
    /// wakes before the write has run polls again after a moment.
    #[inline(always)]
    pub(crate) fn lets_pass(&self, routed: &Routed) -> bool {
        self.waiting.is_empty() || self.lets_pass_waiters(routed)
    }

    fn lets_pass_waiters(&self, routed: &Routed) -> bool {
        if self.serves(routed) || self.waiting.has_arrivals() && self.waiting.arrivals(routed.affected(Effect::Takes)).is_some() {
            return false;
        }
        self.signal_key_ready(routed);
        true
    }

    /// Keeps the pops that are under way from giving elements back to the keys that `writer` deletes.
    fn note_deletions(&self, writer: &impl Writer) {
        for (db, key) in writer.affected(Effect::Deletes) {
            self.waiting.note_deletion(db, &key);
        }
    }

    /// Whether `writer` may add an element that a client of this process waits to take.
    #[inline(always)]
    pub(crate) fn serves(&self, writer: &impl Writer) -> bool {
        !self.waiting.is_empty() && writer.affected(Effect::Brings).any(|(db, key)| self.waiting.awaits(db, &key))
    }

    /// Wakes the clients that wait for the keys that `routed` writes, and does not wait for their attempts.
    pub(crate) fn signal_key_ready(&self, routed: &Routed) {
        if !self.waiting.is_empty() {
            for (db, key) in routed.affected(Effect::Brings) {
                self.waiting.signal_key_ready(db, &key);
            }
        }
    }

    /// Waits until each client in XREAD or XREADGROUP has read its streams once. A command that deletes all streams calls this first.
    pub(crate) async fn wait_for_first_reads(&self) {
        if let Some(first_reads) = self.waiting.arrivals_anywhere() {
            wait_for(first_reads).await;
        }
    }

    /// Whether a client that waits for one of `keys` has a key on an unhealthy shard. Its attempt may hang, so writers do not wait for it.
    fn waiters_need_unhealthy_shard(&self, mut keys: impl Iterator<Item = (u32, Bytes)>) -> bool {
        let unhealthy = self.metrics.unhealthy_shards();
        if unhealthy.is_empty() {
            return false;
        }
        let map = self.upstreams.map();
        let is_unhealthy = |key: &Bytes| {
            let shard = map.locate(key).and_then(|(_, shard)| map.shard(shard));
            shard.is_some_and(|shard| unhealthy.contains(&shard.name))
        };
        keys.any(|(db, key)| self.waiting.is_waited_for_with(db, &key, is_unhealthy))
    }

    /// Wakes the clients that wait for `keys`, after the write `underway`. The channel closes when they have made their attempts.
    fn wake_after(&self, underway: Option<Underway>, keys: Vec<(u32, Bytes)>) -> oneshot::Receiver<()> {
        for (db, key) in &keys {
            self.waiting.signal_key_ready(*db, key);
        }
        let (token, attempts) = oneshot::channel();
        let underway = underway.unwrap_or_else(|| self.waiting.begin_write([]));
        underway.finish(keys, WakeToken::new(token));
        attempts
    }
}

/// Waits until the channel `attempts` closes, for [`SERVING_MAX`] at most. Nothing is ever sent on it.
async fn wait_for(attempts: oneshot::Receiver<()>) {
    let _ = tokio::time::timeout(SERVING_MAX, attempts).await;
}

impl Writer for &[&Plan] {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        let at_one = self.iter().filter_map(|plan| plan.routed()).flat_map(move |command| command.affected(effect));
        let at_several = self.iter().filter_map(|plan| plan.placed()).filter(move |command| effect.is_possible(command.spec));
        at_one.chain(at_several.flat_map(|command| written(&command.request, &command.keys)))
    }
}

impl Writer for Routed {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        let may = effect.is_possible(self.spec);
        let written = self.keys.iter().filter(move |key| may && key.access == Access::Write);
        written.map(|key| (self.place.db, self.request.arg_bytes(key.index as usize)))
    }
}

impl Writer for CrossShardCommand {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        let may = !matches!(effect, Effect::Deletes) || effect.is_possible(self.spec);
        written(&self.request, if may { &self.keys } else { &[] })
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

/// The categories of commands that can bring what a client waits for.
const WAITED_FOR: Categories =
    Categories::LIST.union(Categories::SORTEDSET).union(Categories::STREAM).union(Categories::KEYSPACE).union(Categories::SCRIPTING);

/// The commands among them that bring nothing, and that consumers of a stream send all the time.
const OF_CONSUMERS: [&str; 6] = ["xack", "xautoclaim", "xclaim", "xdel", "xreadgroup", "xtrim"];

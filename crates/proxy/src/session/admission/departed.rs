//! Refuses requests for a shard that does not answer, while [departed clients](crate::departed) have used up their budget.

use weft_redis::command::{self, Handling, Keys};
use weft_redis::resp::error_reply;
use weft_shards::metrics::Counter;
use weft_shards::plan::Pending;
use weft_shards::topology::ShardId;

use crate::errors;
use crate::pubsub::hub::home_slot;
use crate::pubsub::publish::topic_of;
use crate::session::Session;

impl Session {
    /// Answers `pending` with `UNAVAILABLE` if it would add to the backlog of departed clients. Returns whether it did.
    #[cold]
    pub(in crate::session) fn refuse_for_departed(&mut self, pending: &Pending) -> bool {
        let context = &self.context;
        if !context.departed.is_exhausted() {
            return false;
        }
        let shards = self.shards_of(pending);
        let refusing = shards.iter().filter(|shard| context.departed.refuses(&context.upstreams, **shard)).count();
        // A healthy key may serve a blocking command. A WATCH must guard its healthy keys, because the client may have sent EXEC already.
        let uses_healthy_keys = pending.spec.name == "watch" || command::may_wait(pending.spec, &pending.request);
        if refusing == 0 || (uses_healthy_keys && refusing < shards.len()) {
            return false;
        }
        context.counts.count(Counter::Shed);
        let text = errors::naming(error_reply::UPSTREAM_UNAVAILABLE, &context.upstreams.failing());
        self.refuse_in_transaction(pending.spec, &text);
        true
    }

    /// The shards that `pending` is known to need. One may be named several times.
    fn shards_of(&self, pending: &Pending) -> Vec<ShardId> {
        let Pending { spec, request } = pending;
        let map = self.context.upstreams.map();
        if matches!(spec.name, "publish" | "spublish") {
            return Vec::from_iter(map.owner(home_slot(&topic_of(request))));
        }
        if matches!(spec.handling, Handling::Keyspace(_)) {
            return map.ids().collect();
        }
        let mut keys = Keys::new();
        // The keys before a wrong argument count too. The usual path reports the error.
        let _ = command::keys(spec, request, &mut keys);
        keys.iter().filter_map(|key| map.locate(request.arg(key.index as usize))).map(|(_, shard)| shard).collect()
    }
}

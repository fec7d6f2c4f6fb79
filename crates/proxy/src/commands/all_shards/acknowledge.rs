//! WAIT and WAITAOF: how far the replicas have come at the shards that the client has written.
//!
//! A server counts the replicas that have acknowledged the last write of *this connection*. But a client's writes reach a shard on shared
//! connections. So weft leases a connection, sends a write there that changes no data, and then WAIT. Replication is in order, so a replica
//! that has this write has all earlier ones. The reply is the minimum over the shards that are asked:
//!
//! | the client | the shards |
//! |---|---|
//! | has written since a WAIT got the counts that this one wants | those of the later writes |
//! | has written otherwise | those of all its writes |
//! | has never written | all |
//!
//! A written shard that is not asked enters the minimum with the counts that it has confirmed.
//!
//! After a failover, the new primary may lack what the client wrote before. A client of Redis learns about that from its broken connection.
//! A client of weft keeps its connection, so such a shard counts no replicas until the client writes again.
//!
//! The wait ends after 80 % of `reply_timeout_ms`, even if the client would wait longer, because leased connections are limited. As with
//! Redis, the reply is a count for the caller to compare, not a promise.

use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::Handling;
use weft_redis::resp::{Proto, Request, Value, is_error};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::{self, Located};
use weft_routing::slot_map::{Mode, ShardId, SlotMap};
use weft_shards::upstream::{ShardSet, Upstreams};
use weft_txn::{ExecError, Participant, Shards};

use crate::queue::Queue;

/// What WAIT has to know about a client's writes.
pub(crate) struct Writes {
    /// The shards that it has written since the last WAIT that got its counts, and before that.
    recent: ShardSet,
    earlier: ShardSet,
    /// The counts that all those earlier writes have reached.
    confirmed: Counts,
    /// When both sets were last [followed](Self::follow).
    followed: Instant,
    /// The topology's version at the first write since the last WAIT. If there was no write since, at the first write before that WAIT.
    first: Option<u64>,
    /// Whether it has written since the last WAIT.
    is_writing: bool,
}

impl Default for Writes {
    fn default() -> Self {
        let none = ShardSet::default();
        Self { recent: none, earlier: none, confirmed: Counts::default(), followed: Instant::now(), first: None, is_writing: false }
    }
}

impl Writes {
    /// Hot: notes that a request is sent that may write `shards`.
    #[inline(always)]
    pub(crate) fn note(&mut self, shards: ShardSet, upstreams: &Upstreams) {
        self.recent.include(shards);
        if !self.is_writing {
            self.is_writing = true;
            self.first = Some(upstreams.version());
        }
    }

    /// Notes the shards that `pending` may write in database `db`. Inside MULTI, `queue` has the queued commands.
    ///
    /// The direct route calls [`note`](Self::note) instead, so that it need not locate the keys twice.
    #[inline(never)]
    pub(crate) fn note_request(&mut self, pending: &Pending, queue: Option<&Queue>, db: u32, upstreams: &Upstreams) {
        let Pending { spec, request } = pending;
        let mut shards = ShardSet::default();
        match queue {
            Some(queue) if spec.name == "exec" => {
                for plan in &queue.plans {
                    shards.include(written_by(plan));
                }
            }
            Some(_) => {}
            None if spec.is_write() || spec.handling == Handling::Script => match route::locate(&upstreams.map(), db, spec, request) {
                Ok(Located::One(place, keys)) if !keys.is_empty() => shards = ShardSet::of(place.shard),
                Ok(Located::Several(keys)) => keys.iter().for_each(|(_, place)| shards.include(ShardSet::of(place.shard))),
                _ => shards = ShardSet::ALL,
            },
            None => {}
        }
        if !shards.is_empty() {
            self.note(shards, upstreams);
        }
    }

    /// The shards' replies to `request`, whose last argument is the time-out in milliseconds.
    pub(super) async fn wait(&mut self, shards: &Shards, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let timeout = request.args_from(request.argc() - 1).next().unwrap_or_default();
        let Some(timeout) = std::str::from_utf8(timeout).ok().and_then(|text| text.parse::<u64>().ok()) else {
            // Let a shard word the error.
            return shards.any_shard(request, proto).await.map(|reply| vec![reply]);
        };
        let longest = shards.upstreams.config().reply_timeout.as_millis() as u64 * 4 / 5;
        let timeout = if timeout == 0 { longest } else { timeout.min(longest) }.max(1).to_string();
        let mut words: Vec<&[u8]> = request.args_from(0).collect();
        words.pop();
        words.push(timeout.as_bytes());
        let request = Request::new(&words);
        let map = shards.upstreams.map();
        let wanted = Counts::wanted_by(&request);
        self.follow(&shards.upstreams);
        let asked = self.to_ask(wanted);
        // A shard without slots has no writes.
        let traces = |asked: ShardSet| {
            let shards = map.ids().filter(|shard| asked.contains(*shard));
            Vec::from_iter(shards.filter_map(|shard| Some((shard, trace(shard, &map)?))))
        };
        let traces = Some(traces(asked)).filter(|found| !found.is_empty()).unwrap_or_else(|| traces(ShardSet::ALL));
        let ask = async |(shard, trace)| {
            let reply = acknowledged_by(shards, shard, trace, &request).await?;
            let kept = self.may_be_had_by(shards.upstreams.primary_since(shard));
            Ok(if kept || is_error(&reply) { reply } else { Counts::default().reply_to(&request) })
        };
        let replies = join_all(traces.into_iter().map(ask)).await;
        self.is_writing = false;
        let mut replies = replies.into_iter().collect::<Result<Vec<Bytes>, ExecError>>()?;
        if map.ids().any(|shard| self.earlier.contains(shard) && !asked.contains(shard)) {
            replies.push(self.confirmed.reply_to(&request));
        }
        if replies.iter().all(|reply| Counts::of_reply(reply).is_some_and(|counts| counts.cover(wanted))) {
            self.confirm(wanted);
        }
        Ok(replies)
    }

    /// Adds the shards to which the worker of `upstreams` may have rerouted the writes. None may be in flight.
    pub(crate) fn follow(&mut self, upstreams: &Upstreams) {
        self.recent = upstreams.rerouted.follow(self.recent, self.followed);
        self.earlier = upstreams.rerouted.follow(self.earlier, self.followed);
        self.followed = Instant::now();
    }

    /// The shards whose writes are not known to have the `wanted` counts. If there are none, all that were written.
    fn to_ask(&self, wanted: Counts) -> ShardSet {
        let mut shards = self.recent;
        if shards.is_empty() || !self.confirmed.cover(wanted) {
            shards.include(self.earlier);
        }
        shards
    }

    /// Notes that all writes so far have reached `counts`.
    fn confirm(&mut self, counts: Counts) {
        self.earlier.include(std::mem::take(&mut self.recent));
        self.confirmed = counts;
    }

    /// Whether a node that is primary since version `since` has been sent all of these writes that its shard got. True also if there were
    /// none.
    fn may_be_had_by(&self, since: u64) -> bool {
        self.first.is_none_or(|first| since <= first)
    }
}

/// How many servers of a shard have a write.
#[derive(Clone, Copy, Default)]
struct Counts {
    replicas: i64,
    /// Those that have it on disk.
    synced_primaries: i64,
    synced_replicas: i64,
}

impl Counts {
    /// WAIT has one number, and WAITAOF two.
    fn of(numbers: &[i64]) -> Option<Self> {
        match *numbers {
            [replicas] => Some(Self { replicas, ..Self::default() }),
            [synced_primaries, replicas] => Some(Self { replicas, synced_primaries, synced_replicas: replicas }),
            _ => None,
        }
    }

    /// The shards refuse a `request` whose arguments are no numbers.
    fn wanted_by(request: &Request) -> Self {
        let number = |index: usize| String::from_utf8_lossy(request.arg(index)).parse::<i64>().unwrap_or(0).max(0);
        Self::of(&Vec::from_iter((1..request.argc() - 1).map(number))).unwrap_or_default()
    }

    fn of_reply(reply: &Bytes) -> Option<Self> {
        let reply = Value::parse(reply).ok()?;
        let items = reply.items().unwrap_or(std::slice::from_ref(&reply));
        Self::of(&Vec::from_iter(items.iter().filter_map(Value::integer)))
    }

    /// What a shard with these counts answers.
    fn reply_to(self, request: &Request) -> Bytes {
        if request.arg(0).eq_ignore_ascii_case(b"waitaof") {
            Bytes::from(format!("*2\r\n:{}\r\n:{}\r\n", self.synced_primaries, self.synced_replicas))
        } else {
            Bytes::from(format!(":{}\r\n", self.replicas))
        }
    }

    fn cover(self, wanted: Self) -> bool {
        self.replicas >= wanted.replicas
            && self.synced_primaries >= wanted.synced_primaries
            && self.synced_replicas >= wanted.synced_replicas
    }
}

/// Sends the write `trace` and then `request` to `shard`, on one leased connection.
async fn acknowledged_by(shards: &Shards, shard: ShardId, trace: Request, request: &Request) -> Result<Bytes, ExecError> {
    let node = shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
    let requests = [trace, request.clone()];
    let wait = shards.config.lock_wait_timeout;
    let mut leased = node.lease(0, Proto::Resp2, wait).await.map_err(|_| ExecError::Unreachable)?;
    let replies = leased.call(&requests).await.map_err(|_| ExecError::Unreachable)?;
    match &replies[..] {
        [traced, reply] if traced.first() == Some(&b':') => Ok(reply.clone()),
        // An error: the slot is moving, or this node is no primary any more.
        [traced, _] => Ok(traced.clone()),
        _ => Err(ExecError::Unreachable),
    }
}

/// The shards that a queued command may write.
fn written_by(plan: &Plan) -> ShardSet {
    let mut shards = ShardSet::default();
    match plan {
        Plan::AllShards(pending) if pending.spec.is_write() => shards = ShardSet::ALL,
        Plan::Copies(command) | Plan::Sort(_, command) => {
            command.written().for_each(|(place, _)| shards.include(ShardSet::of(place.shard)))
        }
        _ => {
            for command in plan.commands() {
                if command.keys.is_empty() {
                    shards = ShardSet::ALL;
                } else if command.writes() {
                    shards.include(ShardSet::of(command.place.shard));
                }
            }
        }
    }
    shards
}

/// A write to `shard` that changes no data. In a cluster it goes to any of the shard's slots.
fn trace(shard: ShardId, map: &SlotMap) -> Option<Request> {
    let participant = match map.mode() {
        Mode::Static => Participant::Shard { name: map.shard(shard)?.name.as_str().into(), db: 0 },
        Mode::Cluster => Participant::Slot((0..SLOT_COUNT).filter_map(Slot::new).find(|slot| map.owner(*slot) == Some(shard))?, 0),
    };
    Some(weft_txn::trace(&participant))
}

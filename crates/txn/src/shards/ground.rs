//! Scripts over all participants of one shard. They declare no keys, because a node of a cluster has some thousand participants.
//! At an endpoint, `by_slot` gives the same answers.

mod by_slot;

use std::sync::Arc;

use bytes::Bytes;
use weft_redis::resp::{Proto, ServerError, Value, is_error};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::route::Place;
use weft_routing::slot_map::{Mode, ShardId};
use weft_shards::upstream::UpstreamError;

use super::Shards;
use super::target::Target;
use crate::outcome::ExecError;
use crate::protocol::{Participant, Script, TxnId, internal_keys, part};

/// A transaction that is prepared at a participant.
pub(crate) type Standing = (Participant, TxnId);

/// The participants of one shard, as the scripts' arguments name them.
pub(crate) struct Ground {
    /// The shard. Its participants may move to other shards, so none of them tells where the scripts go.
    shard: ShardId,
    /// One of the participants.
    first: Participant,
    /// The database; `None` for all.
    db: Option<u32>,
    /// The prefix of the internal keys at each participant.
    prefixes: Vec<u8>,
}

impl Shards {
    /// The first participant of `shard`, in database 0; `None` if it has none.
    pub(crate) fn first_participant(&self, shard: ShardId) -> Option<Participant> {
        let map = self.upstreams.map();
        let slot = if map.mode() == Mode::Cluster { Some(map.first_slot(shard)?) } else { None };
        part::participant(&map, Place { slot, shard, db: 0 })
    }

    /// The participants of `shard` in database `db`, or in all; `None` if it has none.
    pub(crate) fn ground(&self, shard: ShardId, db: Option<u32>) -> Option<Ground> {
        let map = self.upstreams.map();
        let name = map.shard(shard)?.name.as_str().into();
        if map.mode() == Mode::Static {
            let first = Participant::Shard { name, db: db.unwrap_or(0) };
            return Some(Ground { shard, first, db, prefixes: internal_keys::PREFIX.to_vec() });
        }
        let mut slots =
            map.ranges(shard).into_iter().flatten().filter_map(Slot::new).map(|slot| Participant::Slot(slot, db.unwrap_or(0))).peekable();
        let first = slots.peek()?.clone();
        Some(Ground { shard, first, db, prefixes: internal_keys::prefixes(slots) })
    }

    /// The memory that a script over the grounds of all shards takes while it runs.
    pub(crate) fn ground_bytes(&self) -> usize {
        if self.upstreams.map().mode() == Mode::Cluster { usize::from(SLOT_COUNT) * SLOT_BYTES } else { 0 }
    }

    /// Runs `script` over all of `ground`, with `args` after the participants.
    pub(crate) async fn call_ground(&self, ground: &Ground, script: Script, args: &[&[u8]]) -> Result<Bytes, ExecError> {
        let place = Place { slot: None, shard: ground.shard, db: ground.db.unwrap_or(0) };
        let mut target: Target = self.target_at(place).ok_or(ExecError::Unreachable)?;
        if self.abilities().keep_to_one_slot() && matches!(ground.first, Participant::Slot(..)) {
            return Box::pin(self.call_by_slot(ground, script, args)).await;
        }
        if script == Script::Close && !self.abilities().allow_undeclared_slots() {
            // The server has not run the probe, so the flush locks might reach the wrong one.
            self.topology.request_refresh();
            return self.refuse_unfit([&place].into_iter(), || false).and(Err(ExecError::Unreachable));
        }
        let db = ground.db.map(|db| db.to_string()).unwrap_or_default();
        let args = [&[db.as_bytes(), &ground.prefixes], args].concat();
        let request = script.call(&NO_KEYS, &args);
        let reply = loop {
            match target.eval(Proto::Resp2, script, &request).await {
                Ok(reply) => break reply,
                // The shard has another server, or may be used again.
                Err(UpstreamError::NotSent) if target.node().is_closed() => target = self.target_at(place).ok_or(ExecError::Unreachable)?,
                Err(_) => return Err(ExecError::Unreachable),
            }
        };
        if ServerError::ReadOnly.matches(&reply) {
            self.topology.request_refresh();
            return Err(ExecError::Unreachable);
        }
        if is_error(&reply) { Err(ExecError::Refused(reply)) } else { Ok(reply) }
    }
}

impl Ground {
    /// One of the participants.
    pub(crate) fn first(&self) -> &Participant {
        &self.first
    }

    /// Reads what `participants.look` has found: the transactions, and the participants that another node has or may have.
    pub(crate) fn found(&self, reply: &Bytes) -> Result<(Vec<Standing>, Vec<Participant>), ExecError> {
        let reply = Value::parse(reply).map_err(|_| ExecError::Unreachable)?;
        let (mut standing, mut elsewhere) = (Vec::new(), Vec::new());
        for found in reply.items().unwrap_or_default().iter().filter_map(Value::text) {
            let mut words = std::str::from_utf8(found).unwrap_or_default().split(' ');
            let db = words.next().and_then(|db| db.parse().ok()).ok_or(ExecError::Unreachable)?;
            let at = self.participant(db, words.next().unwrap_or_default());
            match words.next().map(str::parse) {
                Some(Ok(tid)) => standing.push((at, tid)),
                // A name in the format of a later weft version.
                Some(Err(_)) => {}
                None => elsewhere.push(at),
            }
        }
        Ok((standing, elsewhere))
    }

    /// The participant in database `db` whose internal keys begin with `prefix`.
    fn participant(&self, db: u32, prefix: &str) -> Participant {
        match &self.first {
            Participant::Slot(..) => Participant::Slot(Slot::of(prefix.as_bytes()), db),
            Participant::Shard { name, .. } => Participant::Shard { name: Arc::clone(name), db },
        }
    }
}

/// A slot's prefix has 13 bytes. It is in the ground, in the request, and in the buffer of the connection, and buffers grow by doubling.
const SLOT_BYTES: usize = 64;

const NO_KEYS: [&[u8]; 0] = [];

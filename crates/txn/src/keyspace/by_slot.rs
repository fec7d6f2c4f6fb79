//! Lists a cluster's keys slot by slot. A key keeps its slot wherever it moves, so this is exact while slots move.
//!
//! A node lists slots and tells its [claim] in one step. Of a slot that moves key by key, the source is asked first and the
//! target then, so a key that moves in between is seen twice and not missed. A server cannot list a part of a slot, so each comes whole.

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use weft_redis::glob;
use weft_redis::resp::{Proto, Request, Value, is_error};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::route::is_internal;
use weft_routing::slot_map::{ShardId, SlotMap};

use super::Keyspace;
use super::claim::{self, Told};
use super::owners::{WAIT_MAX, slots_move};
use crate::outcome::ExecError;
use crate::protocol::Participant;

/// Which keys a listing is to name.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'a> {
    /// Their database.
    pub db: u32,
    /// The pattern of their names.
    pub pattern: &'a [u8],
    /// The type of their values, or nothing for any.
    pub kind: &'a [u8],
}

/// The keys of some consecutive slots.
#[derive(Debug, Default)]
pub struct SlotPage {
    /// Those that pass the filter.
    pub names: Vec<Bytes>,
    /// How many there are in all.
    pub visited: usize,
    /// The slot after the last one.
    pub(super) next: u16,
}

/// One node's answer.
struct Listed {
    told: Told,
    next: u16,
    keys: Vec<Key>,
}

/// A name and the type of its value, which is empty if the node has not told it.
type Key = (Bytes, Bytes);

impl Keyspace {
    /// The names that pass `filter`, each once. `afford` learns how many there are so far, and may stop the listing.
    ///
    /// # Errors
    /// That of `afford`, or of a node that does not answer.
    pub async fn names_by_slot(
        &self,
        filter: Filter<'_>,
        afford: impl AsyncFn(usize) -> Result<(), ExecError>,
    ) -> Result<Vec<Bytes>, ExecError> {
        let mut names = Vec::new();
        let mut first = 0;
        while first < SLOT_COUNT {
            let page = self.slot_page(first, filter, KEYS_AT_ONCE_MAX).await?;
            first = page.next;
            names.extend(page.names);
            afford(names.len()).await?;
        }
        Ok(names)
    }

    /// The keys of at least one slot from `first` on, and of further ones until there are about `count`.
    pub(super) async fn slot_page(&self, first: u16, filter: Filter<'_>, count: usize) -> Result<SlotPage, ExecError> {
        let deadline = Instant::now() + WAIT_MAX;
        let mut tries = 0;
        let (keys, next) = loop {
            if let Some(found) = self.try_slots(first, filter.db, count.clamp(1, KEYS_AT_ONCE_MAX)).await? {
                break found;
            }
            if Instant::now() >= deadline {
                return Err(slots_move());
            }
            self.shards.topology.request_refresh();
            self.shards.pause(tries).await;
            tries += 1;
        };
        let mut page = SlotPage { names: Vec::new(), visited: keys.len(), next };
        let is_named = |name: &[u8]| !is_internal(name) && (filter.pattern == b"*" || glob::matches(filter.pattern, name));
        let named = Vec::from_iter(keys.into_iter().filter(|(name, _)| is_named(name)));
        for keys in named.chunks(READS_AT_ONCE) {
            let kinds = try_join_all(keys.iter().map(|key| self.kind_of(key, filter.db))).await?;
            for ((name, _), kind) in keys.iter().zip(kinds) {
                // A slot still lists a key that has expired.
                if kind != "none" && (filter.kind.is_empty() || filter.kind.eq_ignore_ascii_case(&kind)) {
                    page.names.push(name.clone());
                }
            }
        }
        Ok(page)
    }

    /// The keys of slots from `first` on, and the next slot. `None` if the map is out of date.
    async fn try_slots(&self, first: u16, db: u32, count: usize) -> Result<Option<(Vec<Key>, u16)>, ExecError> {
        let map = self.shards.upstreams.map();
        let end = (first..SLOT_COUNT).find(|slot| owner(&map, *slot) != owner(&map, first)).unwrap_or(SLOT_COUNT);
        let Some(shard) = owner(&map, first) else {
            self.refuse_missing_node(&self.claims().await?)?;
            return Ok(Some((Vec::new(), end)));
        };
        let Some(Listed { told, next, mut keys }) = self.list_slots(shard, db, [first, end - 1], count).await? else { return Ok(None) };
        let whole_end = (first..next).find(|slot| !told.has_all_of(*slot)).unwrap_or(next);
        let next = whole_end.max(first + 1);
        keys.retain(|(name, _)| Slot::of(name).index() < usize::from(next));
        if whole_end == first {
            let Some(target) = told.target_of(first).and_then(|id| map.shard_named(id)) else { return Ok(None) };
            let rest = self.list_slots(target, db, [first, first], count).await?;
            let Some(rest) = rest.filter(|rest| rest.told.has_rest_of(first)) else { return Ok(None) };
            keys.extend(rest.keys);
            keys.sort_unstable();
            keys.dedup_by(|one, other| one.0 == other.0);
        }
        Ok(Some((keys, next)))
    }

    /// What `shard` has of the slots from `first` to `last`. `None` if it is unfit.
    async fn list_slots(&self, shard: ShardId, db: u32, [first, last]: [u16; 2], count: usize) -> Result<Option<Listed>, ExecError> {
        let request = Request::new(&["EVAL", claim::SCRIPT, "0", &first.to_string(), &last.to_string(), &count.to_string()]);
        let reply = self.shards.one_shard(shard, &request, db, Proto::Resp2).await?;
        if is_error(&reply) {
            return Err(ExecError::Refused(reply));
        }
        Ok(Value::parse(&reply).ok().and_then(|reply| Listed::of(&reply)))
    }

    /// The type of `key`. It waits for no lock, because a script that lists keys holds some.
    async fn kind_of(&self, (name, kind): &Key, db: u32) -> Result<Bytes, ExecError> {
        if !kind.is_empty() {
            return Ok(kind.clone());
        }
        let reply = self.read_at(&Participant::Slot(Slot::of(name), db), &Request::new(&[&b"TYPE"[..], name])).await?;
        Ok(reply.slice_ref(reply.strip_prefix(b"+").ok_or(ExecError::Unreachable)?.trim_ascii_end()))
    }
}

impl Listed {
    fn of(reply: &Value) -> Option<Self> {
        let [_, Value::Integer(next), keys @ ..] = reply.items()? else { return None };
        let keys = keys.as_chunks::<2>().0.iter().map(|[name, kind]| Some((name.text()?.clone(), kind.text()?.clone())));
        Some(Self { told: Told::of(reply)?, next: u16::try_from(*next).ok()?, keys: keys.collect::<Option<_>>()? })
    }
}

fn owner(map: &SlotMap, slot: u16) -> Option<ShardId> {
    map.owner(Slot::new(slot)?)
}

/// Other clients of the node wait for one request.
const KEYS_AT_ONCE_MAX: usize = 5000;

const READS_AT_ONCE: usize = 64;

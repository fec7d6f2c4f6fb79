//! Reads from replicas, which never show a client something older than it has read or written.
//!
//! For each shard a client stays with one server. Whatever it does at the primary ends its stay with a replica. It goes to a replica only
//! with nothing in flight, and only if that has everything from before. If there is none, it reads at the primary and tries again later.

use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use weft_redis::command::{Handling, Scope, blocks_connection};
use weft_shards::route::{self, Located, Route, Routed};
use weft_shards::topology::{ShardId, SlotMap};
use weft_shards::upstream::Pin;
use weft_txn::path::Path;

use crate::queue::Pending;
use crate::session::dispatch::Step;
use crate::session::{Mode, Session};
use crate::window::RequestClass;

/// Where one client reads.
#[derive(Default)]
pub(crate) struct ReplicaReads {
    /// The shards that it has used.
    stays: HashMap<ShardId, Stay>,
    /// Whether it may have used others.
    has_past: bool,
    /// The version of the map in which the shards have these numbers.
    version: u64,
    /// Its next request waits for the choice of a replica.
    is_choosing: bool,
}

enum Stay {
    Replica(Pin),
    /// Until then, at least.
    Primary(Instant),
}

impl ReplicaReads {
    /// For a client that `has_past` at another worker.
    pub(crate) fn new(has_past: bool) -> Box<Self> {
        Box::new(Self { has_past, ..Self::default() })
    }

    /// Forgets the servers that were chosen under another `version` of the map.
    fn follow(&mut self, version: u64) {
        if self.version != version {
            *self = Self { has_past: self.has_past || !self.stays.is_empty(), version, ..Self::default() };
        }
    }

    fn leave(&mut self, now: Instant) {
        self.has_past = true;
        self.stays.values_mut().filter(|stay| matches!(stay, Stay::Replica(_))).for_each(|stay| *stay = Stay::Primary(now + STAY));
    }
}

impl Session {
    /// Notes that the client does something at any of the primaries.
    pub(crate) fn leave_replicas(&mut self) {
        if let Some(reads) = &mut self.replica_reads {
            reads.leave(Instant::now());
        }
    }

    /// READONLY and READWRITE. `None` for other commands, and if all reads go to primaries.
    pub(crate) fn set_read_mode(&mut self, name: &str) -> Option<Step> {
        self.replica_reads.as_ref().filter(|_| matches!(name, "readonly" | "readwrite"))?;
        self.client.reads_replicas = Some(name == "readonly");
        self.reply(|reply| reply.simple("OK"));
        Some(Step::Sent)
    }

    fn wants_replica(&self, routed: &Routed) -> bool {
        // WATCH and invalidations are those of the primary. A cursor belongs to one server.
        self.client.reads_replicas.unwrap_or(!self.context.is_strict())
            && !routed.writes()
            && !routed.keys.is_empty()
            && self.watch.is_none()
            && self.client.profile.tracking.is_none()
            && !routed.spec.name.ends_with("scan")
    }

    /// A replica's reply to `pending`, if that command blocks its connection. `None` if it is to go to the primary.
    async fn read_blocking_at_replica(&mut self, pending: &Pending) -> Option<Bytes> {
        let Pending { spec, request } = pending;
        if !matches!(self.mode, Mode::Plain) || spec.handling != Handling::Learnt(Scope::Keys) || !blocks_connection(spec, request) {
            return None;
        }
        let Ok(Route::One(routed)) = route::route(&self.context.upstreams.map(), self.client.profile.db, spec, request) else {
            return None;
        };
        if !self.wants_replica(&routed) {
            return None;
        }
        let shard = routed.place.shard;
        let key = (shard, routed.place.db, self.client.proto());
        let reads = self.replica_reads.as_mut()?;
        reads.follow(self.context.upstreams.version());
        let pin = match reads.stays.remove(&shard) {
            Some(Stay::Replica(pin)) if pin.conn(key).is_some() => pin,
            stay => self.context.replicas.pin(key, reads.has_past || stay.is_some()).await?,
        };
        let reply = pin.read_leased(request).await?;
        reads.stays.insert(shard, Stay::Replica(pin));
        Some(reply)
    }

    /// Sends `routed` to a replica, or makes it wait. `None` if it is to go to the primary now.
    #[cold]
    pub(crate) fn send_to_replica(&mut self, routed: &Routed, map: &SlotMap) -> Option<Step> {
        let (place, now, version) = (routed.place, Instant::now(), self.context.upstreams.version());
        let is_wanted = self.wants_replica(routed);
        let reads = self.replica_reads.as_mut()?;
        if reads.version != version {
            if !self.window.is_settled() {
                return Some(Step::Stalled(routed.clone().into()));
            }
            reads.follow(version);
        }
        reads.is_choosing = false;
        match reads.stays.get(&place.shard) {
            Some(Stay::Replica(pin)) if is_wanted && let Some(conn) = pin.conn((place.shard, place.db, self.client.proto())).cloned() => {
                self.transmit(&conn, Path::Replica, routed.clone(), RequestClass::Read, map);
                Some(Step::Sent)
            }
            // An earlier read could see what this command does.
            Some(Stay::Replica(_)) if !self.window.is_settled() => Some(Step::Stalled(routed.clone().into())),
            Some(Stay::Primary(until)) if is_wanted && now < *until => None,
            _ if is_wanted => {
                reads.is_choosing = true;
                Some(Step::Alone(routed.clone().into()))
            }
            _ => {
                reads.stays.insert(place.shard, Stay::Primary(now + STAY));
                None
            }
        }
    }

    /// Chooses a replica if `pending` waits for that, and puts it back to be dispatched. A command that blocks its connection
    /// is answered here instead. Returns `pending` if it is to run exclusively at the primary.
    pub(crate) async fn choose_replica(&mut self, pending: Pending) -> Option<Pending> {
        if let Some(reply) = self.read_blocking_at_replica(&pending).await {
            self.deliver(Ok(reply));
            self.advance_reply_mode();
            return None;
        }
        let Some(reads) = &mut self.replica_reads else { return Some(pending) };
        let located = std::mem::take(&mut reads.is_choosing)
            .then(|| route::locate(&self.context.upstreams.map(), self.client.profile.db, pending.spec, &pending.request));
        let Some(Ok(Located::One(place, _))) = located else {
            if pending.spec.handling != Handling::Local {
                self.leave_replicas();
            }
            return Some(pending);
        };
        let has_past = reads.has_past || reads.stays.contains_key(&place.shard);
        let pin = self.context.replicas.pin((place.shard, place.db, self.client.proto()), has_past).await;
        reads.stays.insert(place.shard, pin.map_or_else(|| Stay::Primary(Instant::now() + STAY), Stay::Replica));
        self.stalled = Some(Box::new(pending));
        None
    }
}

/// Going to a replica takes two round trips. So a client that keeps writing to a shard reads there too.
const STAY: Duration = Duration::from_millis(100);

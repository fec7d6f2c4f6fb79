//! Reads from replicas, which never show a client something older than it has read or written.
//!
//! For each shard a client stays with one server. Whatever it does at the primary ends its stay with a replica. It goes to a replica only
//! with nothing in flight, and only if that has everything from before. If there is none, it reads at the primary and tries again later.
//!
//! - The primary answers if no replica can, and for 0.1 s after the client has used the primary.
//! - It also answers transactions, scripts, cursors, commands across shards, and clients with WATCH or CLIENT TRACKING.
//! - With `nearest`, a connection checks every second whether another server answers a third sooner, and then moves there.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use weft_redis::command::{Handling, Scope, blocks_connection};
use weft_redis::resp::Proto;
use weft_routing::plan::Pending;
use weft_routing::route::{self, Located, Routed, Routing};
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_shards::upstream::{Pin, Replicas, SharedConn, Upstreams};

use crate::clients::ClientState;
use crate::window::Window;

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

/// Where a command goes.
pub(super) enum Target {
    Primary,
    Replica(Rc<SharedConn>),
    /// The requests in flight have to be answered first.
    Wait,
    /// A replica has to be [chosen](ReplicaReads::choose) first.
    Undecided,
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

    /// Records that the client does something at any of the primaries.
    pub(crate) fn leave(&mut self) {
        self.has_past = true;
        for stay in self.stays.values_mut() {
            if matches!(stay, Stay::Replica(_)) {
                *stay = Stay::Primary(Instant::now() + STAY);
            }
        }
    }

    /// Decides where `routed` goes, under the map of this `version`. `may_use_replica` says whether the client's state allows a replica.
    pub(super) fn target(&mut self, routed: &Routed, proto: Proto, may_use_replica: bool, version: u64, window: &Window) -> Target {
        let place = routed.place;
        let now = Instant::now();
        let is_wanted = may_use_replica && suits_replica(routed);
        if self.version != version {
            if !window.is_settled() {
                return Target::Wait;
            }
            self.follow(version);
        }
        self.is_choosing = false;
        match self.stays.get(&place.shard) {
            Some(Stay::Replica(pin)) if is_wanted && let Some(conn) = pin.conn((place.shard, place.db, proto)) => {
                Target::Replica(Rc::clone(conn))
            }
            // An earlier read could see what this command does.
            Some(Stay::Replica(_)) if !window.is_settled() => Target::Wait,
            Some(Stay::Primary(until)) if is_wanted && now < *until => Target::Primary,
            _ if is_wanted => {
                self.is_choosing = true;
                Target::Undecided
            }
            _ => {
                self.stays.insert(place.shard, Stay::Primary(now + STAY));
                Target::Primary
            }
        }
    }

    /// Chooses a replica if `pending` waits for that. Returns false if it does not, and runs exclusively for another reason.
    pub(super) async fn choose(&mut self, pending: &Pending, client: &ClientState, map: &SlotMap, replicas: &Replicas) -> bool {
        if std::mem::take(&mut self.is_choosing)
            && let Ok(Located::One(place, _)) = route::locate(map, client.profile.db, pending.spec, &pending.request)
        {
            let has_past = self.has_past || self.stays.contains_key(&place.shard);
            let pin = replicas.pin((place.shard, place.db, client.proto()), has_past).await;
            self.stays.insert(place.shard, pin.map_or_else(|| Stay::Primary(Instant::now() + STAY), Stay::Replica));
            return true;
        }
        if pending.spec.handling != Handling::Local {
            self.leave();
        }
        false
    }

    /// A replica's reply to `pending`, if that command blocks its connection. `None` if it is to go to the primary.
    pub(super) async fn read_blocking(
        &mut self,
        Pending { spec, request }: &Pending,
        client: &ClientState,
        upstreams: &Upstreams,
        replicas: &Replicas,
    ) -> Option<Bytes> {
        if spec.handling != Handling::Learnt(Scope::Keys) || !blocks_connection(spec, request) {
            return None;
        }
        let Ok(Routing::One(routed)) = route::route(&upstreams.map(), client.profile.db, spec, request) else {
            return None;
        };
        if !suits_replica(&routed) {
            return None;
        }
        let shard = routed.place.shard;
        let key = (shard, routed.place.db, client.proto());
        self.follow(upstreams.version());
        let pin = match self.stays.remove(&shard) {
            Some(Stay::Replica(pin)) if pin.conn(key).is_some() => pin,
            stay => replicas.pin(key, self.has_past || stay.is_some()).await?,
        };
        let reply = pin.read_leased(request).await?;
        self.stays.insert(shard, Stay::Replica(pin));
        Some(reply)
    }

    /// Forgets the servers that were chosen under another `version` of the map.
    fn follow(&mut self, version: u64) {
        if self.version != version {
            *self = Self { has_past: self.has_past || !self.stays.is_empty(), version, ..Self::default() };
        }
    }
}

/// Whether a replica can answer `routed`. A scan stays at the primary, because its cursor belongs to one server.
fn suits_replica(routed: &Routed) -> bool {
    !routed.writes() && !routed.keys.is_empty() && !routed.spec.name.ends_with("scan")
}

/// Going to a replica takes two round trips. So a client that keeps writing to a shard reads there too.
const STAY: Duration = Duration::from_millis(100);

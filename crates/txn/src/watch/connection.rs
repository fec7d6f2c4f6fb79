//! A connection that watches keys for one client, and the steps that run under its watch.
//!
//! A server forgets all watches of a connection at EXEC, whatever its result. So each step here consumes the watch, and `protection` renews it.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{EXEC, Frame, MULTI, Proto, Request};
use weft_routing::route::Place;
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{Leased, UpstreamError};

use crate::protocol::lock::named;
use crate::protocol::path::Redirect;
use crate::protocol::watch::{Conditional, Fate, Safeguard};

/// Keys by place.
pub(crate) type Keys = Vec<(Place, Vec<Bytes>)>;

/// A connection that watches keys in one database of one shard.
pub(crate) struct Watching {
    pub(crate) shard: ShardId,
    pub(crate) db: u32,
    pub(crate) proto: Proto,
    pub(crate) leased: Leased,
    pub(crate) keys: Keys,
    /// The least time that a key of the last WATCH had left.
    pub(crate) time_left: Option<Duration>,
    /// The keys of the last WATCH that had a time to live.
    pub(crate) expiring: Vec<(Place, Bytes)>,
    /// A key may be a hash with fields that expire.
    pub(crate) may_lose_fields: bool,
    /// The error with which the server has refused to tell when a key of the last WATCH expires.
    pub(crate) denial: Option<Bytes>,
}

impl Watching {
    /// A connection to database `db` of `shard` that watches nothing yet.
    #[inline]
    pub(crate) fn new(shard: ShardId, db: u32, proto: Proto, leased: Leased) -> Self {
        Self { shard, db, proto, leased, keys: Vec::new(), time_left: None, expiring: Vec::new(), may_lose_fields: false, denial: None }
    }

    /// Whether it watches keys of one participant only.
    pub(crate) fn is_apart(&self) -> bool {
        self.keys.windows(2).all(|pair| pair[0].0 == pair[1].0)
    }

    /// Lets `call` run if no watched key has changed. This consumes the watch.
    pub(crate) async fn run_if_unchanged(&mut self, call: &impl Frame, safeguard: Option<&Safeguard>) -> Conditional {
        let result = match self.leased.write(&Conditional::requests(call, safeguard)).await {
            Ok(replies) => Conditional::read(&replies),
            Err(UpstreamError::NotSent) => Conditional::Lost,
            Err(UpstreamError::MaybeApplied) => Conditional::Unknown,
        };
        self.leased.set_watching(safeguard.is_some() || matches!(result, Conditional::Unwatched | Conditional::Refused(_)));
        // Rare: boxed, so that not every step reserves room for it.
        if result == Conditional::Changed && Box::pin(self.broken()).await == Fate::Lost { Conditional::Lost } else { result }
    }

    pub(crate) async fn ask(mut self) -> Fate {
        self.ask_before(Vec::new(), Vec::new()).await.0
    }

    /// Asks whether a watched key has changed, which consumes the watch. Then sends `watches` and `looks`, and also returns their replies.
    pub(crate) async fn ask_before(&mut self, watches: Vec<Request>, looks: Vec<Request>) -> (Fate, Vec<Bytes>) {
        let requests: Vec<&Bytes> = [&MULTI, &EXEC].into_iter().chain(watches.iter().chain(&looks).map(Request::bytes)).collect();
        let mut replies = self.leased.call(&requests).await.unwrap_or_default();
        self.leased.set_watching(!watches.is_empty());
        let behind = replies.split_off(replies.len().min(2));
        let fate = match Fate::asked(&replies) {
            Fate::Changed => self.broken().await,
            fate => fate,
        };
        (fate, behind)
    }

    /// What has broken the watch, after EXEC answered nil. A node deletes each key that it hands over with a slot, and that breaks watches as
    /// a write does. EXEC is redirected only if its own commands have keys in the slot, and Valkey 9 drops these once a watch is broken.
    async fn broken(&mut self) -> Fate {
        let in_slots = self.keys.iter().filter(|(place, _)| place.slot.is_some()).flat_map(|(_, names)| names);
        let looks: Vec<Request> = in_slots.map(|key| named(b"EXISTS", std::iter::once(key))).collect();
        if looks.is_empty() {
            return Fate::Changed;
        }
        match self.leased.call(&looks).await {
            Ok(found) if found.iter().all(|reply| Redirect::parse(reply).is_none()) => Fate::Changed,
            _ => Fate::Lost,
        }
    }

    pub(crate) fn is_at(&self, place: Place) -> bool {
        (self.shard, self.db) == place.site()
    }
}

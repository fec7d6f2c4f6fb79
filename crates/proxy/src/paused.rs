//! Lets reads through while CLIENT PAUSE WRITE is in force at a shard.
//!
//! A paused shard holds back a write and everything behind it on that connection. Reads share connections with writes, and at a static
//! shard they follow a [check](weft_txn::lock_set::role_check) that counts as a write. The shard announces no pause. So a read that is late
//! makes a *detour*: it is sent once more, on a leased connection without any write. The first reply counts.
//!
//! A detour is a [snapshot](weft_txn::protocol::snapshot), so it respects locks. INFO goes before each round trip in place of the
//! check, and tells that the server is a primary. A detour begins only if a shard answers INFO and has blocked clients. So a shard that is
//! merely slow does no read twice. One that is slow to accept connections is not even asked: a pause delays no handshake.
//!
//! Reads, and read-only scripts of one participant, make detours. Reads of locked keys wait, and so does whatever runs on copies or follows
//! a write in a pipeline. WATCH, DUMP, XINFO, XPENDING, blocking reads, commands for all shards, and scripts inside MULTI or of restricted
//! users may wait too.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use weft_metrics::Health;
use weft_redis::command;
use weft_redis::resp::{Info, Proto, Request};
use weft_routing::plan::Plan;
use weft_routing::route::{Place, Routed, Site};
use weft_settings::threshold::Threshold;
use weft_shards::upstream::{Leased, Node, Upstreams};
use weft_txn::path::is_redirect;
use weft_txn::protocol::snapshot::{Found, Snapshot};
use weft_txn::{Engine, ExecError, single};

use crate::clients::pause;

/// Sends a worker's reads, and repeats them on another connection if a paused shard holds them back.
pub(crate) struct Detours {
    upstreams: Rc<Upstreams>,
    engine: Rc<Engine>,
    /// Limits the detours, and so their connections. Paused writes may have used up all other leases.
    permits: Semaphore,
}

impl Detours {
    pub(crate) fn new(upstreams: Rc<Upstreams>, engine: Rc<Engine>) -> Rc<Self> {
        Rc::new(Self { upstreams, engine, permits: Semaphore::new(DETOURS_MAX) })
    }

    /// Carries out one command, by a detour if it only reads and its shard is paused.
    pub(crate) async fn single_command(&self, command: &Routed, proto: Proto, strict: bool) -> Result<Bytes, ExecError> {
        let usual = pin!(single::command(&self.engine.waits, command.clone(), proto, strict));
        or_detour(usual, async || self.read(std::slice::from_ref(command), proto).await?.pop().map(Ok)).await
    }

    /// The replies to `reads`, of one moment. `None` if no shard of theirs is paused, if one of them may write, or if anything is in the way.
    pub(crate) async fn read(&self, reads: &[Routed], proto: Proto) -> Option<Vec<Bytes>> {
        let keys: usize = reads.iter().map(|read| read.keys.len()).sum();
        // A watch does not notice what consumers do to a stream.
        let is_blind = |read: &Routed| matches!(read.spec.name, "xpending" | "dump") || read.spec.name.starts_with("xinfo|");
        if keys > KEYS_MAX || reads.iter().any(|read| read.writes() || pause::may_replicate(read.spec) || is_blind(read)) {
            return None;
        }
        // A slow search is a blocked client itself, so INFO would report a pause. The breaker tells whether there is one.
        let is_merely_slow = |read: &Routed| {
            command::blocks_connection(read.spec, &read.request)
                && self.upstreams.with_primary(read.place.shard, Node::is_stalled) != Some(true)
        };
        if reads.iter().any(is_merely_slow) {
            return None;
        }
        let mut sites: BTreeMap<Site, Vec<usize>> = BTreeMap::new();
        reads.iter().enumerate().for_each(|(position, read)| sites.entry(read.place.site()).or_default().push(position));
        let _turn = self.permits.acquire().await.ok()?;
        let mut conns = self.lease_if_paused(sites.values().map(|positions| reads[positions[0]].place), proto).await?;
        if let ([only], 0) = (reads, keys) {
            let (_, replies) = ask_primary(conns.first_mut()?, [only.request.bytes()]).await?;
            return Some(replies).filter(|replies| !replies.iter().any(|reply| is_redirect(reply)));
        }
        let (map, mut replies, mut snapshots) = (self.upstreams.map(), vec![Bytes::new(); reads.len()], Vec::new());
        for (conn, positions) in conns.iter_mut().zip(sites.values()) {
            let (mut snapshot, mut requests) = (Snapshot::default(), Vec::new());
            for read in positions.iter().map(|position| &reads[*position]) {
                snapshot.add_commands(read.place, map.affinity(), [read].into_iter(), &mut requests);
            }
            conn.set_watching(true);
            let values = snapshot.values(ask_primary(conn, &requests).await?.1).ok()?;
            positions.iter().zip(values).for_each(|(position, value)| replies[*position] = value);
            snapshots.push(snapshot);
        }
        for (conn, snapshot) in conns.iter_mut().zip(snapshots) {
            (Found::of(&ask_primary(conn, snapshot.last_look()).await?.1) == Found::Unchanged).then_some(())?;
            conn.set_watching(false);
        }
        Some(replies)
    }

    /// Whether a server of `plans` is known to hold its shared connections back, while it answers on others. A read then begins with the
    /// detour.
    pub(crate) fn is_pause_known(&self, plans: &[&Plan]) -> bool {
        let is_paused = |node: &Node| node.is_stalled() && node.health() == Health::Unable;
        let is_needed = |shard| plans.iter().flat_map(|plan| plan.places()).any(|place| place.shard == shard);
        self.upstreams.map().ids().any(|shard| self.upstreams.with_primary(shard, is_paused) == Some(true) && is_needed(shard))
    }

    /// Whether the server of `place` holds clients back.
    pub(crate) async fn is_paused(&self, place: Place, proto: Proto) -> bool {
        self.is_any_paused([place].into_iter(), proto).await
    }

    /// Whether the server of one of `places` does.
    pub(crate) async fn is_any_paused(&self, places: impl Iterator<Item = Place>, proto: Proto) -> bool {
        let _turn = self.permits.acquire().await;
        self.lease_if_paused(BTreeMap::from_iter(places.map(|place| (place.shard, place))).into_values(), proto).await.is_some()
    }

    /// A connection to each of `places`, if one of their servers holds clients back.
    async fn lease_if_paused(&self, places: impl Iterator<Item = Place>, proto: Proto) -> Option<Vec<Leased>> {
        let lease = async |place: Place| {
            let node = self.upstreams.primary(place.shard).filter(|node| !node.is_hard_to_reach())?;
            let mut conn = node.lease_to_watch(place.db, proto, LATE.duration()).await.ok()?;
            let (info, _) = ask_primary(&mut conn, []).await?;
            Some((conn, !Info::new(&info).has("blocked_clients", "0")))
        };
        let (conns, paused): (_, Vec<bool>) = join_all(places.map(lease)).await.into_iter().collect::<Option<_>>()?;
        paused.contains(&true).then_some(conns)
    }
}

/// The result of `usual`. While that is late, `detour` is tried again and again, and its first result counts instead.
pub(crate) async fn or_detour<T>(mut usual: impl Future<Output = T> + Unpin, detour: impl AsyncFn() -> Option<T>) -> T {
    if let Ok(result) = timeout(LATE.duration(), &mut usual).await {
        return result;
    }
    // Rare: boxed, so that not every request reserves room for it.
    let tries = Box::pin(async {
        let mut rest = LATE.duration();
        loop {
            if let Some(result) = detour().await {
                return result;
            }
            rest = REST_MAX.min(2 * rest);
            sleep(rest).await;
        }
    });
    tokio::select! {
        biased;
        result = usual => result,
        result = tries => result,
    }
}

/// `command`, called with EVAL_RO or the like if it is a script. A paused server holds EVALSHA back if it lacks the script.
pub(crate) fn as_read_only(command: &Routed) -> Option<Routed> {
    if !command.is_script() || !command.writes() {
        return Some(command.clone());
    }
    let verb = [command.request.arg(0), b"_RO"].concat();
    let request = Request::new(&Vec::from_iter([&verb[..]].into_iter().chain(command.request.args_from(1))));
    let keys = command.keys.iter().map(|key| command::KeyRef { access: command::Access::Read, ..*key }).collect();
    Some(Routed { spec: command::lookup(&request).ok()?, request, keys, ..command.clone() })
}

/// The server's INFO and its replies to `requests`. `None` unless it is a primary.
async fn ask_primary<'a>(conn: &mut Leased, requests: impl IntoIterator<Item = &'a Bytes>) -> Option<(Bytes, Vec<Bytes>)> {
    let info = Request::new(&["INFO", "clients", "replication"]).into_bytes();
    // Unlike `call`, this sends no check of the role.
    let mut replies = conn.write(&Vec::from_iter([info].into_iter().chain(requests.into_iter().cloned()))).await.ok()?;
    let info = replies.remove(0);
    Info::new(&info).has("role", "master").then_some((info, replies))
}

/// Hardly any read takes so long at a shard that works.
const LATE: Threshold = Threshold::from_millis(100);

/// The longest time between two tries. A read may also be late because it waits for a lock.
const REST_MAX: Duration = Duration::from_secs(1);

/// Each takes three or four round trips, so a few serve thousands of reads in a second.
const DETOURS_MAX: usize = 4;

/// The time that a server takes for WATCH grows with the square of the keys.
pub(crate) const KEYS_MAX: usize = 1024;

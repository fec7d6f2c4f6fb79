//! The progress of a SCAN over all shards, for clients and for scripts.
//!
//! **Guarantee:** a scan finds every key that exists from its start to its end, through any weft, whatever moves or fails over meanwhile.
//! The exceptions are a collision of the cursor's checksum, and a cursor of version 0.7.0, which does not tell of a failover. If a
//! script has it, it does not tell of a static shard that joins either.
//!
//! A scan visits one shard after the other, with their own cursors. That is right only while each key stays at its shard. And a server's
//! cursor is a position in a hash table whose seed changes with each start. So weft's cursor has a checksum of the placement and of the
//! server's run ID. After each page weft checks that both still hold, in a cluster by the node's own word. If not, it drops the
//! page and begins again.
//!
//! A rebalance would make a scan begin again for as long as it lasts. So the third try takes a route that moves do not
//! disturb:
//!
//! - In a cluster it goes slot by slot (`by_slot.rs`). A scan also takes that route if it begins while a slot moves key by key.
//! - During a reshard it visits all static shards twice. A reshard moves a key at most once, so each key stays in place for one of the laps.

mod cursor;

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;
use weft_redis::resp::{Request, Value, error_reply, is_option};
use weft_redis::slot::SLOT_COUNT;
use weft_routing::digest::digest;
use weft_routing::route::{INTERNAL_PREFIX, Place};
use weft_routing::slot_map::{Mode, ShardId, SlotMap};

pub use self::cursor::{FIRST_SCRIPT_CURSOR, Holder};
use self::cursor::{Format, Route, Spot};
use super::Keyspace;
use super::by_slot::{Filter, SlotPage};
use super::owners::slots_move;
use crate::outcome::ExecError;
use crate::protocol::Participant;

/// A scan during one request.
pub struct Scan<'a> {
    keyspace: &'a Keyspace,
    holder: Holder,
    format: Format,
    map: Rc<SlotMap>,
    /// Whether the shards are nodes that tell of their slots.
    has_claims: bool,
    spot: Spot,
    /// The cursor that has led to `spot`, until it is checked.
    given: Option<u64>,
    /// The run ID of the server that has given the position.
    run: String,
    restarts: usize,
}

/// What a scan has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Get pages of this shard from this position on, [confirm](Scan::confirm) them, and [advance](Scan::advance).
    Shard(ShardId, u64),
    /// Take a [page of slots](Scan::slot_page).
    Slots,
    /// Nothing.
    End,
}

impl Keyspace {
    /// The scan that the `cursor` of `holder` continues, or a new one.
    ///
    /// # Errors
    /// That of a shard that does not answer, or that the map lacks.
    pub async fn scan(&self, holder: Holder, cursor: Option<u64>) -> Result<Scan<'_>, ExecError> {
        let map = self.shards.upstreams.map();
        let has_claims = self.has_claims()?;
        let format = Format::of(holder, &map, cursor);
        let mut scan =
            Scan { keyspace: self, holder, format, map, has_claims, spot: Spot::default(), given: None, run: String::new(), restarts: 0 };
        let Some(cursor) = cursor else {
            scan.begin(Route::First).await?;
            return Ok(scan);
        };
        let Some(spot) = scan.format.decode(cursor, |route| scan.stops(route)) else {
            scan.begin(Route::Second).await?;
            return Ok(scan);
        };
        scan.spot = spot;
        // The checksum of any other spot needs the run ID of its server.
        if spot.position != 0 && !scan.is_by_slot() {
            scan.given = Some(cursor);
        } else if !scan.fits(cursor) {
            scan.begin(spot.route.next()).await?;
        }
        Ok(scan)
    }

    /// The run ID of the server that has `key`, which is at `place`. Empty if it is not told, as behind an endpoint.
    ///
    /// # Errors
    /// That server does not answer.
    pub async fn run_with(&self, place: Place, key: &[u8]) -> Result<String, ExecError> {
        let Some(slot) = place.slot.filter(|_| !self.shards.abilities().keep_to_one_slot()) else {
            return Ok(static_run(&self.shards.upstreams.map(), place.shard).to_owned());
        };
        // The script declares the key, so it is redirected like any read of it. The last word hides it from MONITOR.
        let request = Request::new(&[&b"EVAL"[..], RUN_ID.as_bytes(), b"1", key, INTERNAL_PREFIX]);
        let reply = match self.read_at(&Participant::Slot(slot, place.db), &request).await {
            Err(ExecError::Refused(_)) => return Ok(String::new()),
            reply => reply?,
        };
        let run = Value::parse(&reply).ok().and_then(|run| run.text().cloned()).unwrap_or_default();
        Ok(String::from_utf8_lossy(&run).into_owned())
    }
}

impl Scan<'_> {
    /// What to do next.
    pub fn step(&self) -> Step {
        if self.spot.stop >= self.stops(self.spot.route) {
            return Step::End;
        }
        if self.is_by_slot() {
            return Step::Slots;
        }
        let index = self.spot.stop % self.map.ids().len();
        let shard = self.map.scan_order().shards.get(index).copied().or_else(|| self.map.ids().nth(index));
        shard.map_or(Step::End, |shard| Step::Shard(shard, self.spot.position))
    }

    /// Whether the pages that `shard` has just given continue the scan. If not, the scan has begun again.
    ///
    /// # Errors
    /// That of a shard that does not answer, or the scan keeps beginning again.
    pub async fn confirm(&mut self, shard: ShardId) -> Result<bool, ExecError> {
        if let Some(run) = self.unchanged_run(shard).await? {
            let before = std::mem::replace(&mut self.run, run);
            let continues = match self.given.take() {
                Some(cursor) => self.fits(cursor),
                None => self.spot.position == 0 || before == self.run,
            };
            if continues {
                return Ok(true);
            }
        }
        self.restarts += 1;
        if self.restarts > RESTARTS_MAX {
            return Err(slots_move());
        }
        self.begin(self.spot.route.next()).await?;
        Ok(false)
    }

    /// Goes on behind a confirmed page, for which the server has answered the cursor `next`.
    pub fn advance(&mut self, next: u64) {
        self.spot.stop += usize::from(next == 0);
        self.spot.position = next;
    }

    /// The keys of the next slots, about `count` before they pass `filter`.
    ///
    /// # Errors
    /// That of a node that does not answer.
    pub async fn slot_page(&mut self, filter: Filter<'_>, count: usize) -> Result<SlotPage, ExecError> {
        let page = self.keyspace.slot_page(self.spot.stop as u16, filter, count).await?;
        self.spot.stop = page.next.into();
        Ok(page)
    }

    /// The cursor that continues the scan; 0 at its end.
    ///
    /// # Errors
    /// The server's cursor is too large.
    pub fn cursor(&self) -> Result<u64, ExecError> {
        if self.step() == Step::End {
            return Ok(0);
        }
        let cursor = self.format.encode(self.spot, self.stops(self.spot.route), self.checksum());
        cursor.ok_or_else(|| ExecError::Rejected(error_reply::CURSOR_TOO_WIDE.to_owned()))
    }

    /// Goes to the start of `route`, or of another one if that is of no use now.
    async fn begin(&mut self, mut route: Route) -> Result<(), ExecError> {
        if self.has_claims && route != Route::Steady && self.keyspace.still_claims(Instant::now() + AGREEMENT_WAIT_MAX).await?.is_none() {
            route = Route::Steady;
        }
        self.map = self.keyspace.shards.upstreams.map();
        self.format = Format::of(self.holder, &self.map, None);
        if self.format == Format::Unmoved {
            route = Route::First;
        }
        self.spot = Spot { route, stop: 0, position: 0 };
        self.given = None;
        Ok(())
    }

    /// The run ID of the server of `shard`. `None` if that is another one now, or lacks keys that the scan's map gives it.
    async fn unchanged_run(&self, shard: ShardId) -> Result<Option<String>, ExecError> {
        if !self.has_claims {
            let run = static_run(&self.map, shard);
            return Ok((run == static_run(&self.keyspace.shards.upstreams.map(), shard)).then(|| run.to_owned()));
        }
        let claim = self.keyspace.claim(shard).await?;
        let is_unchanged = claim.agrees_with(&self.map, shard) && !claim.exceeds(&self.map) && !claim.is_moving_keys();
        Ok(is_unchanged.then(|| claim.told().map(|told| told.run.clone()).unwrap_or_default()))
    }

    fn fits(&self, cursor: u64) -> bool {
        self.format.fits(cursor, self.spot, self.stops(self.spot.route), self.checksum())
    }

    /// A digest of all that must stay the same for the scan to go on. Every build has to compute the same one.
    fn checksum(&self) -> u64 {
        let moves = self.map.moves();
        let order = self.map.scan_order();
        // A cursor is read by the number of shards. A static shard joins without a switch, and has no part in the order's digests.
        let count = self.map.ids().len();
        let run = if self.spot.position == 0 { "" } else { &self.run };
        match self.spot.route {
            _ if self.is_by_slot() => digest("slots"),
            Route::Steady if self.laps(Route::Steady) > 1 => digest(&format!("laps {} {run}", moves.reshard)),
            // The slots behind an endpoint cannot be listed.
            Route::Steady => digest(&format!("{count} shards {} {} {run}", order.digest, moves.switches)),
            Route::First | Route::Second => digest(&format!("{count} shards {} {} {run}", order.slots_digest, moves.switches)),
        }
    }

    fn is_by_slot(&self) -> bool {
        self.has_claims && self.spot.route == Route::Steady
    }

    /// How many slots, or visits of shards, `route` has.
    fn stops(&self, route: Route) -> usize {
        if self.has_claims && route == Route::Steady { SLOT_COUNT.into() } else { self.laps(route) * self.map.ids().len() }
    }

    fn laps(&self, route: Route) -> usize {
        if route == Route::Steady && self.map.mode() == Mode::Static && self.map.moves().has_copies { 2 } else { 1 }
    }
}

/// The value of the option `name` in the SCAN `request`. As at a server, the last one counts.
pub fn option<'a>(request: &'a Request, name: &[u8]) -> Option<&'a [u8]> {
    let at = (3..request.argc()).step_by(2).rfind(|at| is_option(request.arg(at - 1), name))?;
    Some(request.arg(at))
}

/// The run ID of the server of `shard`, to which all connections lead. Empty unless it is a static shard.
fn static_run(map: &SlotMap, shard: ShardId) -> &str {
    map.primary_term(shard).and_then(|term| term.run()).unwrap_or_default()
}

/// The spelling hides the call from MONITOR.
const RUN_ID: &str = "#!lua flags=no-writes\nreturn string.match(redis.call('iNFO', 'server'), 'run_id:(%x+)')";

/// A map that is merely out of date is renewed within this time. During a rebalance it may never agree with the nodes.
const AGREEMENT_WAIT_MAX: Duration = Duration::from_millis(500);

/// How often a scan begins again within one request.
const RESTARTS_MAX: usize = 4;

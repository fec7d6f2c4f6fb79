//! An EXEC after WATCH, in the way that [`Situation::way`] chooses. Without WATCH, a [late](ExecError::Late) EXEC takes [`lock_first`] too.
//!
//! After a hold, one prepare goes as `MULTI, prepare, EXEC` on a connection that watches its participant alone. Before that, weft asks
//! every other watching connection, which must find the locks of its keys. Otherwise their slot has moved, and the watch is lost.
//!
//! A participant with commands but no watched key may still refuse its prepare, because its slot moves. So with such a participant weft
//! asks all connections, and they watch their keys again under the locks. After a refusal the transaction starts again.

mod one_phase;
mod two_phase;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_metrics::{Counter, Health};
use weft_redis::resp::{Proto, error_reply};
use weft_routing::route::{Place, Routed};

use crate::hold::Hold;
use crate::outcome::{ExecError, Executed};
use crate::protocol::condition::{self, Condition};
use crate::protocol::internal_keys::WILDCARD;
use crate::protocol::part::{self, Parts, divide_if};
use crate::protocol::path::{Batcher, Duty, InFlight, Path};
use crate::protocol::watch::Fate;
use crate::shards::health::Need;
use crate::single;
use crate::wait::Waits;
use crate::watch::connection::Watching;
use crate::watch::exec_start::ExecStart;
use crate::watch::queue::ContentionHint;
use crate::watch::way::{Situation, WatchWay};
use crate::watch::{Watch, Watches, expiry};

impl Watches {
    /// Gets `watch` ready for an EXEC that writes the keys `written`, and leaves the `hint` for the client's next WATCH. Returns the result
    /// of that EXEC if the watch is known to be broken.
    pub async fn begin_exec<'a>(
        &self,
        watch: &mut Watch,
        written: impl Iterator<Item = (&'a Place, &'a [u8])>,
        hint: &mut ContentionHint,
    ) -> Option<Result<Executed, ExecError>> {
        watch.recall().await;
        watch.follow(&self.shards.upstreams);
        *hint = self.contention_hint(watch, written);
        if self.shards.upstreams.map().is_one_server() {
            // EXEC locks the wildcard like a watched key. It never changes.
            for (_, names) in watch.connections.iter_mut().filter_map(|watching| watching.keys.first_mut()) {
                names.push(Bytes::from_static(WILDCARD));
            }
        }
        match watch.fate {
            Fate::Unchanged => watch.denial.take().map(|denial| Err(ExecError::Refused(denial))),
            Fate::Changed => Some(Ok(Executed::WatchBroken)),
            // A nil would report a write for no other reason than load.
            Fate::Lost if watch.is_in_doubt => Some(Err(ExecError::Rejected(error_reply::WATCH_IN_DOUBT.to_owned()))),
            Fate::Lost => Some(Ok(self.shards.watch_lost())),
        }
    }

    /// Runs `commands` at all their participants or at none, if no key of `watch` has changed and the `conditions` hold.
    pub(crate) async fn exec(
        &self,
        mut commands: Vec<Routed>,
        mut conditions: Vec<Condition>,
        watch: Watch,
        proto: Proto,
    ) -> Result<Executed, ExecError> {
        if !self.expires_soon(&watch) {
            return if_unchanged(&self.waits, commands, conditions, watch, proto).await;
        }
        // Rare: boxed, so that not every EXEC reserves room for it.
        let Some(mut revivals) = Box::pin(self.revivals(&commands, &watch)).await? else {
            return single::counted(&self.waits, Ok(self.shards.watch_lost()));
        };
        let places = commands.iter().map(|command| &command.place).chain(watch.places().map(|(place, _)| place));
        // A revival is a write, for which a cache would refuse a transaction that only reads.
        if !self.shards.may_lock(places) && !commands.iter().any(Routed::writes) {
            commands.extend(revivals.iter().map(expiry::life_check));
            let executed = if_unchanged(&self.waits, commands, conditions, watch, proto).await?;
            return Ok(expiry::if_alive(executed, revivals.len()));
        }
        for stale in revivals.extract_if(.., |revival| !expiry::is_guarded_by_watch(revival)) {
            conditions.push(expiry::life_condition(&stale, conditions.len() as u32));
        }
        let revived = revivals.len();
        commands.splice(..0, revivals);
        let executed = if_unchanged(&self.waits, commands, conditions, watch, proto).await?;
        Ok(expiry::without_revivals(executed, revived).await)
    }
}

async fn if_unchanged(
    waits: &Rc<Waits>,
    commands: Vec<Routed>,
    conditions: Vec<Condition>,
    mut watch: Watch,
    proto: Proto,
) -> Result<Executed, ExecError> {
    let shards = &waits.shards;
    let path = Path::choose(commands.iter(), Duty::Watched, proto, InFlight::default(), &mut Batcher(|| false));
    let mut parts = divide_if(commands, conditions);
    for (place, keys) in watch.places() {
        parts.entry(*place).or_default().watched.extend(keys.iter().cloned());
    }
    if parts.len() > 1 && !watch.is_lost(&shards.upstreams) {
        let need = if parts.values().any(|part| part.writes()) { Need::Votes } else { Need::Replies };
        let admitted = shards.admit(parts.keys(), need, &mut Instant::now()).await;
        // A server that refuses connections has lost its watches.
        if admitted.is_err() && watch.places().any(|(place, _)| shards.health(place.shard) == Health::Refused) {
            return single::counted(waits, Ok(shards.watch_lost()));
        }
        admitted?;
    }
    // Keep the ticket until the end: the next client in the WATCH queue is admitted then.
    let ticket = watch.ticket.take();
    ticket.iter().for_each(|ticket| ticket.prolong(shards.config.lease));
    if watch.is_lost(&shards.upstreams) {
        return single::counted(waits, Ok(shards.watch_lost()));
    }
    let mut situation = Situation {
        participants: parts.len(),
        fits_script: path == Some(Path::Scripted) && !watch.is_empty(),
        shares_connection: !watch.connections.iter().all(Watching::is_apart),
        ..Situation::default()
    };
    let mut latches = None;
    loop {
        situation.has_suspect_shard = shards.doubted(parts.keys()).is_some();
        let is_short = |left| left < Duration::from_millis(shards.deadline().life_ms);
        situation.may_expire = watch.may_lose_fields || watch.time_left().is_some_and(is_short);
        let mut deadline = Instant::now() + shards.config.lock_wait_timeout;
        match situation.way() {
            WatchWay::OnePhase => return Box::pin(one_phase::exec(waits, &parts, watch, proto)).await,
            // The wait for the latches can change the situation, so the table is asked again after it.
            WatchWay::TwoPhase if latches.is_none() => {
                shards.refuse_unfit(parts.keys(), || parts.values().any(|part| part.writes()))?;
                latches = Some(waits.turn(parts.keys(), Need::Votes, &waits.latches.wanted(&parts), &parts, &mut deadline).await?.into());
            }
            WatchWay::TwoPhase => match two_phase::exec(waits, &parts, &mut watch, proto, latches.take()).await? {
                Some(executed) => return Ok(executed),
                None => situation.was_aborted = true,
            },
            WatchWay::LockFirst => {
                // The hold takes the same latches.
                drop(latches);
                return Box::pin(lock_first(waits, parts, watch, proto, deadline)).await;
            }
        }
    }
}

/// Carries out EXEC by taking all locks first, for which it waits until `deadline`. The `watch` may be empty.
pub(crate) async fn lock_first(
    waits: &Rc<Waits>,
    mut parts: Parts,
    mut watch: Watch,
    proto: Proto,
    deadline: Instant,
) -> Result<Executed, ExecError> {
    waits.shards.counts.count(Counter::ExecHolding);
    let keys = waits.shards.locks_of(&parts)?;
    parts.retain(|_, part| !part.commands.is_empty() || !part.conditions.is_empty());
    let (exec_start, is_watching) = (ExecStart::of(&watch), !watch.is_empty());
    // A condition that an expiry can meet must hold before any key is found alive for the last time.
    let conditions = Vec::from_iter(part::conditions(&parts).cloned());
    let may_expire = watch.time_left().is_some() || watch.may_lose_fields || conditions.iter().any(Condition::needs_key);
    let probed = if may_expire && !conditions.iter().all(Condition::needs_key) { conditions } else { Vec::new() };
    loop {
        let mut hold = Hold::of_locks(waits, keys.clone(), deadline).await?;
        let replies = hold.probe(&probed).await?;
        let unmet = replies.map(|replies| condition::first_unmet(&probed, &mut replies.into_iter())).transpose();
        let executed = match unmet.map_err(ExecError::Refused)? {
            Some(None) => hold.exec_parts(&parts, Some(&mut watch), proto).await?,
            // A broken watch counts before the conditions.
            Some(Some(unmet)) => match hold.exec_parts(&Parts::new(), Some(&mut watch), proto).await? {
                Some(Executed::Replies(_)) => return Err(ExecError::Unmet(unmet)),
                executed => executed,
            },
            None => {
                hold.release().await;
                None
            }
        };
        match executed {
            Some(executed) => return Ok(executed),
            None if is_watching && watch.is_empty() => return exec_start.lost(&waits.shards),
            None if Instant::now() >= deadline => return Err(ExecError::Unreachable),
            None => {}
        }
    }
}

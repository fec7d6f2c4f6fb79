//! An EXEC after WATCH, in the way that [`AfterWatch`] names. An EXEC that was [late](ExecError::Late) takes the last of these ways too.

mod one_phase;
mod two_phase;

use std::rc::Rc;

use tokio::time::Instant;
use weft_metrics::{Counter, Health};
use weft_redis::resp::Proto;
use weft_routing::route::Routed;

use crate::hold::Hold;
use crate::outcome::{ExecError, Executed};
use crate::protocol::condition::{self, Condition};
use crate::protocol::part::{self, Parts, divide_if};
use crate::protocol::path::{Batcher, Duty, InFlight, Path};
use crate::shards::health::Need;
use crate::single;
use crate::wait::Waits;
use crate::watch::Watch;
use crate::watch::exec_start::ExecStart;
use crate::watch::way::AfterWatch;

/// Carries out `commands` on all their participants or on none, if no key of `watch` has changed and the `conditions` hold.
pub(crate) async fn if_unchanged(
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
    let ticket = watch.take_ticket();
    ticket.iter().for_each(|ticket| ticket.prolong(shards.config.lease));
    if watch.is_lost(&shards.upstreams) {
        return single::counted(waits, Ok(shards.watch_lost()));
    }
    match AfterWatch::choose(parts.len(), path == Some(Path::Scripted), watch.watchers()) {
        AfterWatch::AtOne => return Box::pin(exec_at_one(waits, &parts, watch, proto)).await,
        AfterWatch::AtOnce => {
            shards.counts.count(Counter::ExecAtOnce);
            if let Some(executed) = two_phase::exec(waits, &parts, &mut watch, proto).await? {
                return Ok(executed);
            }
        }
        AfterWatch::Holding => {}
    }
    // Rare: boxed, so that not every EXEC reserves room for it.
    Box::pin(exec_holding(waits, parts, watch, proto, Instant::now() + shards.config.lock_wait_timeout)).await
}

/// Carries out EXEC as one step at the only participant of `parts`.
async fn exec_at_one(waits: &Waits, parts: &Parts, mut watch: Watch, proto: Proto) -> Result<Executed, ExecError> {
    let shards = &waits.shards;
    shards.counts.count(Counter::ExecAtOne);
    let exec_start = ExecStart::of(&watch);
    let only = parts.first_key_value().and_then(|(place, part)| Some((place, part, watch.take_apart(*place)?)));
    let Some((place, part, watching)) = only else { unreachable!("the only participant has the watched keys") };
    let batch = shards.batch_of_part(*place, part, proto)?;
    let node = part.commands.iter().any(|(_, command)| command.writes()).then(|| shards.upstreams.primary(place.shard)).flatten();
    if node.is_some() {
        shards.refuse_unconfirmable(std::iter::once(place)).await?;
    }
    let executed = watching.exec(waits, &batch, proto, &exec_start, &watch.expiring).await;
    single::counted(waits, single::confirmed(waits, executed, node, &batch.participant).await)
}

/// Carries out EXEC by taking all locks first, for which it waits until `deadline`. The `watch` may be empty.
pub(crate) async fn exec_holding(
    waits: &Rc<Waits>,
    mut parts: Parts,
    mut watch: Watch,
    proto: Proto,
    deadline: Instant,
) -> Result<Executed, ExecError> {
    waits.shards.counts.count(Counter::ExecHolding);
    let keys = parts.iter().map(|(place, part)| Ok((*place, waits.shards.batch_of_part(*place, part, proto)?.keys)));
    let keys = keys.collect::<Result<Vec<_>, ExecError>>()?;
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

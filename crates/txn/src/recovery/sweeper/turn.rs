//! Proxies take turns at the chores whose cost grows with a shard's keys, so that the shard pays for one proxy and not for all.
//!
//! A turn lasts for a certain time after its holder was last heard. Then the next proxy that asks gets it, with the holder's note. Turns
//! only save work: any number of proxies may do a chore at once. So they do at a shard that has few keys, or that refuses to store the
//! turns.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::ShardId;

use super::Sweeper;
use crate::protocol::{Participant, Script, TxnId, internal_keys};

/// Work that one proxy does for all.
#[derive(Clone, Copy)]
pub(crate) enum Chore {
    /// A round of the [sweeper](crate::recovery::sweeper).
    Sweep,
    /// The same among the proxies that have seen a shard get another replication ID. Only they can tell which transactions it has torn.
    SweepAfterBreak,
    /// A look for transactions [in doubt](super::doubt).
    Look,
}

/// Which proxy does a chore now.
pub(crate) enum Turn {
    /// This one, after the holder that has left this note.
    Own(Claim, Bytes),
    /// Another one, which has left this note.
    Other(Bytes),
    /// Every proxy.
    Common,
}

/// A request for one turn.
#[derive(Clone)]
pub(crate) struct Claim {
    at: Participant,
    chore: Chore,
    /// New for each turn, so that a proxy which fails at its chore does not keep it.
    holder: TxnId,
    lasts: Duration,
}

impl Claim {
    fn request(&self, script: Script, note: Option<&str>) -> Request {
        let chore = match self.chore {
            Chore::Sweep => "sweep",
            Chore::SweepAfterBreak => "break",
            Chore::Look => "look",
        };
        let (holder, lasts) = (self.holder.to_string(), self.lasts.as_millis().to_string());
        request(script, &self.at, &Vec::from_iter([chore, &holder, &lasts].into_iter().chain(note)))
    }

    fn turn(&self, reply: &Bytes) -> Turn {
        match Value::parse(reply).ok().as_ref().and_then(Value::items) {
            Some([Value::Integer(1), Value::Bulk(note)]) => Turn::Own(self.clone(), note.clone()),
            Some([Value::Integer(0), Value::Bulk(note)]) => Turn::Other(note.clone()),
            _ => Turn::Common,
        }
    }
}

impl Sweeper {
    /// Asks for the turn at `chore`, which `lasts` so long. `None` if `shard` does not answer.
    pub(crate) async fn turn(&self, shard: ShardId, chore: Chore, lasts: Duration) -> Option<Turn> {
        let Some(at) = self.shards.first_participant(shard) else { return Some(Turn::Common) };
        let claim = Claim { at, chore, holder: self.shards.terms(Proto::Resp2).tid, lasts };
        let asked = async {
            let peeked = self.shards.target(&claim.at, None)?.eval(Proto::Resp2, Script::Peek, &claim.request(Script::Peek, None)).await;
            match claim.turn(&peeked.ok()?) {
                // Most proxies find the turn taken, and need not count the keys.
                Turn::Own(..) if self.home_of_turns(shard).await?.is_none() => Some(Turn::Common),
                // A server that has no connection left still needs its chores done.
                Turn::Own(..) => self.claim(&claim, None).await.or(Some(Turn::Common)),
                turn => Some(turn),
            }
        };
        self.inspector.unless_silent(shard, asked).await
    }

    /// Prolongs the turn of `claim`, and leaves a `note`. False if another proxy has taken over.
    pub(crate) async fn keep_turn(&self, claim: &Claim, note: &str) -> bool {
        !matches!(self.claim(claim, Some(note)).await, Some(Turn::Other(_)))
    }

    /// Deletes the turns that were found `at` a participant of `shard`, unless proxies use them. They may have moved with their slot.
    pub(crate) async fn tend_turns(&self, shard: ShardId, at: &Participant) -> Option<()> {
        if self.home_of_turns(shard).await?.as_ref() != Some(at) {
            self.write_turns(at, request(Script::Turn, at, &[]), false).await?;
        }
        Some(())
    }

    /// The participant with the turns of `shard`, if it has enough keys for them.
    async fn home_of_turns(&self, shard: ShardId) -> Option<Option<Participant>> {
        let keys = self.inspector.databases(shard).await?.into_iter().fold(0, |sum: i64, (_, keys)| sum.saturating_add(keys));
        Some(self.shards.first_participant(shard).filter(|_| keys > FEW_KEYS))
    }

    async fn claim(&self, claim: &Claim, note: Option<&str>) -> Option<Turn> {
        let reply = self.write_turns(&claim.at, claim.request(Script::Turn, note), claim.lasts < SHORT_TURN).await?;
        Some(claim.turn(&reply))
    }

    /// Sends `request` on a connection of its own, so that a server which pauses writes holds no client's read back behind it. That is
    /// closed afterwards, unless it `is_needed_soon`.
    ///
    /// It follows no redirect: a record index that it made at an importing node would make the slot's move fail.
    async fn write_turns(&self, at: &Participant, request: Request, is_needed_soon: bool) -> Option<Bytes> {
        let mut leased = self.shards.target(at, None)?.lease(Proto::Resp2, self.shards.config.lock_wait_timeout).await.ok()?;
        if !is_needed_soon {
            leased.poison();
        }
        leased.write(&[Script::Turn.load(), request]).await.ok()?.pop()
    }
}

fn request(script: Script, at: &Participant, args: &[&str]) -> Request {
    script.call(&[internal_keys::turns(at), internal_keys::record_index(at)], args)
}

const SHORT_TURN: Duration = Duration::from_secs(5);

/// With no more keys a chore costs as little as asking for its turn, and a server that was emptied stays empty.
const FEW_KEYS: i64 = 100;

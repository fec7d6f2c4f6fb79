//! Takes something from the first of several keys that has something, as one server would (protocol §7).
//!
//! A server looks at all keys at one moment. Here the keys may be on several shards. A transaction may fill two of them between a look at
//! the first and a pop from the second. The client must be served from the first key all the same. So:
//!
//! - If the keys are at one participant, weft leaves the choice to the one command that makes it atomically (LMPOP, ZMPOP). It tries the
//!   leading keys that way before it looks at any other.
//! - If the keys are at several participants, a look tells which key is the first that has something. The pop is then a transaction, on
//!   condition that the keys before it still do not exist. If it finds otherwise, the look is repeated, as a snapshot.
//!
//! A client leaves what it finds to the clients that came to the key before it, and then tries no later key. When its time-out is over, it
//! lets them try first, and then looks once more itself.

use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_redis::resp::{Proto, Request, error_reply};
use weft_shards::route::{Place, Routed};
use weft_shards::topology::Version;
use weft_txn::ExecError;

use super::form::{Operation, Pop, is_nothing};
use super::{Blocked, SERVING_MAX, look_at_each};
use crate::blocking::waiters::{Family, Tokens};
use crate::execute::Executor;
use crate::session::Context;

/// The result of a try.
enum Taken {
    /// The reply of the blocking command.
    Reply(Bytes),
    /// There was nothing.
    Nothing,
    /// The key of this number has something, for a client that came to it before.
    Others(usize),
}

/// What a client's keys hold at one moment.
enum Contents {
    /// The keys of these numbers do not exist. After them, the key of that number has something to take.
    Something(Vec<usize>, usize),
    /// A key that decides holds a value of another type.
    OtherType,
    /// There is nothing to take.
    Nothing,
}

impl Executor {
    /// Tries to take something for a client that holds `tokens`. A client whose time-out is over gets its last try.
    pub(super) async fn take(&self, blocked: &mut Blocked, tokens: &mut Tokens) -> Result<Option<Bytes>, ExecError> {
        let (context, db, proto) = (Rc::clone(&self.context), self.db, self.proto);
        let last = blocked.is_over().then(|| Instant::now() + SERVING_MAX);
        loop {
            let others = match context.take(blocked, last, db, proto).await? {
                Taken::Reply(reply) => return Ok(Some(reply)),
                Taken::Nothing => return Ok(None),
                Taken::Others(key) => key,
            };
            let Some(last) = last.filter(|last| Instant::now() < *last) else {
                blocked.place.give_way(&[others], tokens.clone());
                // A later key may have something too, and no write need follow that would wake the client.
                blocked.is_unsure = true;
                return Ok(None);
            };
            blocked.let_others_try(&[others], tokens, last).await;
        }
    }
}

impl Context {
    /// Tries once. If the client's time-out is over, the try ends at `last`.
    async fn take(&self, blocked: &Blocked, last: Option<Instant>, db: u32, proto: Proto) -> Result<Taken, ExecError> {
        let (start, keys) = (Instant::now(), &blocked.form.keys[..]);
        let (mut count, mut guess) = (keys.len(), None);
        // A last try begins with a look, so that a shard that hangs costs the client nothing.
        if last.is_none() {
            if blocked.tries > 0 {
                (count, guess) = self.promising(blocked, db).await;
            }
            if let Some(taken) = self.take_leading(blocked, count, db, proto).await? {
                return Ok(taken);
            }
            if blocked.tries == 0 {
                (count, guess) = self.promising(blocked, db).await;
            }
            if count == 0 {
                return Ok(Taken::Nothing);
            }
        }
        loop {
            let look = self.look(blocked, count, db);
            let contents = match (guess.take().filter(|at| blocked.place.is_next_at(*at)), last) {
                // The pop checks this itself.
                (Some(at), _) => Ok(Contents::Something(blocked.reachable(at).collect(), at)),
                (None, Some(last)) => timeout_at(last, look).await.unwrap_or(Err(ExecError::LockWait)),
                (None, None) => look.await,
            };
            let (absent, at) = match contents? {
                Contents::Something(absent, at) => (absent, at),
                Contents::OtherType => return Err(ExecError::Rejected(error_reply::WRONGTYPE.to_owned())),
                Contents::Nothing => return Ok(Taken::Nothing),
            };
            if !blocked.place.is_next_at(at) {
                return Ok(Taken::Others(at));
            }
            let numbers = || absent.iter().copied().chain([at]);
            let named: Vec<Bytes> = numbers().map(|number| keys[number].clone()).collect();
            let taken = match &blocked.form.operation {
                Operation::Pop(pop) if self.left_to_server(blocked, numbers(), db) < named.len() => {
                    self.take_last(pop, &named, db, proto).await?
                }
                _ => self.take_from(blocked, &named, db, proto).await?,
            };
            match taken {
                // An element that the destination does not take ends the waiting too.
                Some(reply) if !is_of_other_type(&reply) || matches!(blocked.form.operation, Operation::Move(_)) => {
                    return Ok(Taken::Reply(reply));
                }
                _ if start.elapsed() >= self.config.transactions.lock_wait_timeout => return Err(ExecError::LockWait),
                // Another client was faster, or a key before this one has been filled.
                _ => {}
            }
        }
    }

    /// Takes something from those of the client's first `count` keys that the server can choose among by itself. `None` if that decides
    /// nothing.
    async fn take_leading(&self, blocked: &Blocked, count: usize, db: u32, proto: Proto) -> Result<Option<Taken>, ExecError> {
        let leading = self.left_to_server(blocked, blocked.reachable(count), db);
        if leading == 0 {
            return Ok(None);
        }
        let keys = Vec::from_iter(blocked.reachable(count).take(leading).map(|number| blocked.form.keys[number].clone()));
        Ok(match self.take_from(blocked, &keys, db, proto).await? {
            // A key of another type does not end the waiting by itself.
            Some(reply) if blocked.tries > 0 && is_of_other_type(&reply) => None,
            Some(reply) => Some(Taken::Reply(reply)),
            None => (leading == blocked.reachable(count).count()).then_some(Taken::Nothing),
        })
    }

    /// How many of the client's keys, counted from the first, are worth a try. Also the key that has something behind keys that do not
    /// exist, if there is one. There is no lock check, so both are only hints.
    async fn promising(&self, blocked: &Blocked, db: u32) -> (usize, Option<usize>) {
        let wanted = kind_of(blocked.form.family);
        let numbers = Vec::from_iter(blocked.reachable(blocked.form.keys.len()));
        let keys = Vec::from_iter(numbers.iter().map(|number| blocked.form.keys[*number].clone()));
        // If a key's type is unknown, no key after it can be served.
        let kinds = look_at_each(&keys, async |key| self.kind(key, db).await).await;
        let existing = kinds.iter().position(|kind| kind != ABSENT);
        let count = match existing {
            _ if blocked.tries > 0 => kinds.iter().position(|kind| kind == wanted).map_or(0, |at| numbers[at] + 1),
            None if kinds.len() == keys.len() => 0,
            Some(at) if kinds[at] == wanted && !blocked.place.is_next_at(numbers[at]) => 0,
            _ => blocked.form.keys.len(),
        };
        (count, existing.filter(|at| *at > 0 && kinds[*at] == wanted).map(|at| numbers[at]))
    }

    /// How many of the keys of these `numbers`, counted from the first, a server can choose among by itself. It must have them all, and no
    /// other client may be ahead at one of them.
    fn left_to_server(&self, blocked: &Blocked, numbers: impl Iterator<Item = usize>, db: u32) -> usize {
        let (map, mut first) = (self.upstreams.map(), None);
        let is_there = |number: &usize| {
            let place = Place::of(&map, db, &blocked.form.keys[*number]);
            *first.get_or_insert(place) == place && blocked.place.is_next_at(*number)
        };
        numbers.take_while(is_there).count()
    }

    /// What the client's first `count` keys hold at one moment.
    async fn look(&self, blocked: &Blocked, count: usize, db: u32) -> Result<Contents, ExecError> {
        let numbers = Vec::from_iter(blocked.reachable(count));
        let keys = Vec::from_iter(numbers.iter().map(|number| &blocked.form.keys[*number][..]));
        let looks = keys.iter().map(|key| self.at_one(&Request::new(&[&b"TYPE"[..], *key]), db));
        let looks: Vec<Routed> = looks.collect::<Result<_, _>>()?;
        let read = pin!(self.read_at_once(looks));
        let kinds = self.unless_stalled(&keys, read).await?;
        if let Some(error) = kinds.iter().find(|kind| kind.starts_with(b"-")) {
            return Err(ExecError::Refused(error.clone()));
        }
        let (wanted, has_waited) = (kind_of(blocked.form.family), blocked.tries > 0);
        let something = kinds.iter().position(|kind| kind == wanted);
        let existing = kinds.iter().position(|kind| kind != ABSENT);
        Ok(match something {
            None if has_waited || existing.is_none() => Contents::Nothing,
            Some(at) if something == existing || (has_waited && !self.begins_anew()) => {
                Contents::Something((0..at).filter(|before| kinds[*before] == ABSENT).map(|before| numbers[before]).collect(), numbers[at])
            }
            _ => Contents::OtherType,
        })
    }

    /// The replies to `looks` at one moment.
    async fn read_at_once(&self, looks: Vec<Routed>) -> Result<Vec<Bytes>, ExecError> {
        if looks.windows(2).all(|pair| pair[0].place == pair[1].place) {
            self.engine.batch(&looks, Proto::Resp2).await
        } else if self.engine.shards.may_lock(looks.iter().map(|look| &look.place)) {
            self.engine.snapshots.read(looks, Proto::Resp2).await
        } else {
            // Without transactions over these shards, nothing can fill two keys at once.
            self.engine.scatter(looks, Proto::Resp2).await
        }
    }

    /// Whether servers restart a blocked command from its first key when a key gets something, as they do since 7.2. Then they also meet
    /// earlier keys that hold another type by now. Older servers serve from the key itself.
    pub(super) fn begins_anew(&self) -> bool {
        self.is_since_7_2()
    }

    /// Whether all servers have version 7.2 or a later one.
    pub(crate) fn is_since_7_2(&self) -> bool {
        let version = self.topology.facts().values().map(|facts| facts.version).min();
        version.is_some_and(|version| version >= Version { major: 7, minor: 2, patch: 0 })
    }

    /// Lets the server take something from the first of `keys` that has something.
    async fn take_from(&self, blocked: &Blocked, keys: &[Bytes], db: u32, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        match &blocked.form.operation {
            Operation::Pop(pop) => {
                let each = pop.from(keys);
                Ok(each.reply(self.try_once(&each.request, db, proto).await?, proto))
            }
            Operation::Move(request) | Operation::Read(request) => {
                Ok(Some(self.try_once(request, db, proto).await?).filter(|reply| !is_nothing(reply)))
            }
        }
    }

    /// Takes something from the last of `keys` if the others do not exist.
    async fn take_last(&self, pop: &Pop, keys: &[Bytes], db: u32, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let Some((key, absent)) = keys.split_last() else { return Ok(None) };
        let each = pop.from(std::slice::from_ref(key));
        let routed = self.at_one(&each.request, db)?;
        let map = self.upstreams.map();
        let absent = absent.iter().map(|key| Some((Place::of(&map, db, key)?, key.clone()))).collect::<Option<Vec<_>>>();
        let absent = absent.ok_or(ExecError::Unreachable)?;
        let replies = match self.engine.shards.may_lock(absent.iter().map(|(place, _)| place).chain([&routed.place])) {
            true => self.engine.exec_if_absent(vec![routed.clone()], absent, proto).await?,
            false => Some(self.engine.batch(std::slice::from_ref(&routed), proto).await?),
        };
        let reply = replies.and_then(|mut replies| each.reply(replies.pop()?, proto));
        self.counts.count_try(routed.spec.name);
        if reply.is_some() {
            self.signal_key_ready(&routed);
        }
        Ok(reply)
    }
}

/// What TYPE answers for a key that has something for clients of `family`.
fn kind_of(family: Family) -> &'static [u8] {
    match family {
        Family::List => b"+list\r\n",
        Family::SortedSet => b"+zset\r\n",
        Family::Stream => b"+stream\r\n",
    }
}

/// What TYPE answers for a key that does not exist.
const ABSENT: &[u8] = b"+none\r\n";

fn is_of_other_type(reply: &[u8]) -> bool {
    reply.starts_with(b"-WRONGTYPE")
}

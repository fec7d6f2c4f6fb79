//! Takes an element from the first of a client's lists or sorted sets that has one, as a single server would.
//!
//! A server checks all keys at one instant. Here they may be on several shards, and a transaction may fill two of them between the check
//! of the first and a pop from the second. The first key must serve the client all the same:
//!
//! - The leading keys that share a participant go into one LMPOP or ZMPOP, so their server chooses atomically.
//! - For the other keys, TYPE shows which is the first with an element. The pop then runs on condition that the keys before it still
//!   do not exist. If the condition fails, weft reads the types again, as a snapshot.
//!
//! A client leaves an element to the clients that have blocked before it at that key, and then tries no later key. At its timeout it waits
//! for their attempts, for a second at most, and then checks once more.

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::{ServerError, error_reply, is_error};
use weft_txn::ExecError;

use super::SERVING_MAX;
use super::attempt::Attempt;
use super::form::{Operation, is_nothing};
use super::store::read_each;

/// The result of one pass over a client's keys.
enum Taken {
    /// The reply of the blocking command.
    Reply(Bytes),
    /// All keys are empty.
    Nothing,
    /// The key with this index has an element, but another client is ahead there.
    ReservedAt(usize),
    /// Another client was faster at the key that had an element. The keys after it were not tried.
    Missed,
    /// A shard has not told the type of a key.
    Unknown,
}

/// What the types of a client's keys suggest.
enum Hint {
    /// No key is worth a pop, for this reason.
    Skip(Taken),
    /// The remaining keys are worth a try. The pop will probably be from this source.
    Try(Option<Source>),
}

/// The key to pop from, by its index in the command.
struct Source {
    index: usize,
    /// The keys before it, which must still be missing at the pop.
    absent: Vec<usize>,
}

impl Attempt<'_> {
    /// Pops or moves an element. `None` if there is none for this client.
    pub(super) async fn take(&mut self) -> Result<Option<Bytes>, ExecError> {
        let deadline = self.client.is_timed_out().then(|| Instant::now() + SERVING_MAX);
        loop {
            let taken = match deadline {
                // The last attempt decides on a nil reply, so it relies on no hint.
                Some(_) => self.take_first_ready(&self.usable(), None).await?,
                None => self.take_with_hints().await?,
            };
            let index = match taken {
                Taken::Reply(reply) => return Ok(Some(reply)),
                Taken::Nothing => {
                    self.note_all_empty();
                    return Ok(None);
                }
                // In these two cases a key may have an element, and no further write would wake the client for it.
                Taken::Missed => {
                    self.client.ticket.try_again(self.tokens.clone());
                    return Ok(None);
                }
                Taken::Unknown => {
                    self.client.is_inconclusive = true;
                    return Ok(None);
                }
                Taken::ReservedAt(index) => index,
            };
            let Some(deadline) = deadline else {
                self.client.ticket.give_way(&[index], self.tokens.clone());
                // A later key may have an element too, and no further write would wake the client for it.
                self.client.is_inconclusive = true;
                return Ok(None);
            };
            self.wait_for_clients_ahead(&[index], deadline).await;
            // The key has an element, so nil would be wrong.
            self.client.skips_queues = Instant::now() >= deadline;
        }
    }

    /// A first attempt often finds an element, so it starts with the pop. Later ones mostly find none, so they start with the hints.
    async fn take_with_hints(&self) -> Result<Taken, ExecError> {
        let mut candidates = self.usable();
        let usable_count = candidates.len();
        if !self.client.has_waited()
            && !self.expects_later_key(&candidates)
            && let Some(taken) = self.take_leading(&candidates).await?
        {
            return Ok(taken);
        }
        let source = match self.narrow_by_hints(&mut candidates).await {
            Hint::Skip(taken) => return Ok(taken),
            Hint::Try(source) => source,
        };
        let leading = if self.client.has_waited() { self.take_leading(&candidates).await? } else { None };
        let taken = match leading {
            Some(taken) => taken,
            None => self.take_first_ready(&candidates, source).await?,
        };
        Ok(match taken {
            Taken::Nothing if candidates.len() < usable_count => Taken::Missed,
            taken => taken,
        })
    }

    /// Whether a first attempt is likely to find its element behind the leading `candidates`, so that a pop from those is not worthwhile.
    fn expects_later_key(&self, candidates: &[usize]) -> bool {
        let delivering = candidates.iter().position(|index| self.client.expects_backlog[*index]);
        delivering.is_some_and(|at| at >= self.count_leading(candidates))
    }

    /// Pops from the leading `candidates` among which one server can choose. `None` if that does not decide the attempt.
    async fn take_leading(&self, candidates: &[usize]) -> Result<Option<Taken>, ExecError> {
        let leading = &candidates[..self.count_leading(candidates)];
        if leading.is_empty() {
            return Ok(None);
        }
        let keys = self.client.keys_at(leading);
        if !self.client.has_waited() && !keys.iter().any(|key| self.store.has_just_delivered(key)) {
            self.store.probe(&keys).await?;
        }
        Ok(match self.pop_at_server(&keys).await? {
            // A key that changes its type does not by itself unblock a client.
            Some(reply) if self.client.has_waited() && ServerError::WrongType.matches(&reply) => None,
            Some(reply) => Some(Taken::Reply(reply)),
            None if leading.len() == candidates.len() => Some(Taken::Nothing),
            None => None,
        })
    }

    /// Pops from the first of `candidates` that has an element. A `hint` saves the first snapshot.
    async fn take_first_ready(&self, candidates: &[usize], mut hint: Option<Source>) -> Result<Taken, ExecError> {
        let start = Instant::now();
        let is_move = matches!(self.client.form.operation, Operation::Move(_));
        loop {
            let source = match hint.take() {
                Some(hint) if self.client.has_turn_at(hint.index) => Some(hint),
                _ => self.find_source(candidates).await?,
            };
            let Some(source) = source else { return Ok(Taken::Nothing) };
            if !self.client.has_turn_at(source.index) {
                return Ok(Taken::ReservedAt(source.index));
            }
            // A destination of the wrong type ends the command too.
            if let Some(reply) = self.pop_from(source).await?
                && (is_move || !ServerError::WrongType.matches(&reply))
            {
                return Ok(Taken::Reply(reply));
            }
            // Another client was faster, or an earlier key has been filled.
            if start.elapsed() >= self.blocking.config.transactions.lock_wait_timeout {
                return Err(ExecError::LockWait);
            }
        }
    }

    /// Reads the types of `candidates` without a lock check, and removes those that are not worth a pop.
    async fn narrow_by_hints(&self, candidates: &mut Vec<usize>) -> Hint {
        let wanted = self.client.form.family.type_reply();
        // The types end at the first key whose shard does not answer, because no later key may serve the client.
        let types = read_each(&self.client.keys_at(candidates), async |key| self.store.type_hint(key).await).await;
        let first_ready = types.iter().position(|reply| reply == wanted);
        let first_existing = types.iter().position(|reply| reply != ABSENT);
        let likely = first_ready.filter(|_| first_ready == first_existing);
        let source = likely.map(|at| Source { index: candidates[at], absent: candidates[..at].to_vec() });
        let are_all_known = types.len() == candidates.len() && !types.iter().any(|reply| is_error(reply));
        if self.client.has_waited() {
            let Some(at) = first_ready else { return Hint::Skip(if are_all_known { Taken::Nothing } else { Taken::Unknown }) };
            candidates.truncate(at + 1);
            return Hint::Try(source);
        }
        match source {
            None if are_all_known && first_existing.is_none() => Hint::Skip(Taken::Nothing),
            Some(source) if !self.client.has_turn_at(source.index) => Hint::Skip(Taken::ReservedAt(source.index)),
            source => Hint::Try(source),
        }
    }

    /// Finds the first of `candidates` with an element, in a snapshot. Fails with WRONGTYPE where a server would.
    async fn find_source(&self, candidates: &[usize]) -> Result<Option<Source>, ExecError> {
        let types = self.store.type_snapshot(&self.client.keys_at(candidates)).await?;
        let first_ready = types.iter().position(|reply| reply == self.client.form.family.type_reply());
        let first_existing = types.iter().position(|reply| reply != ABSENT);
        match first_ready {
            None if self.client.has_waited() || first_existing.is_none() => Ok(None),
            Some(at) if first_ready == first_existing || self.client.has_waited() && !self.blocking.is_since_7_2() => {
                let absent = (0..at).filter(|before| types[*before] == ABSENT).map(|before| candidates[before]).collect();
                Ok(Some(Source { index: candidates[at], absent }))
            }
            _ => Err(ExecError::Rejected(error_reply::WRONGTYPE.to_owned())),
        }
    }

    /// Counts the leading keys of `indexes` that share a participant, and at which no other client is ahead.
    fn count_leading(&self, indexes: &[usize]) -> usize {
        let place = |index: usize| self.store.place(&self.client.form.keys[index]);
        let first = indexes.first().and_then(|index| place(*index));
        indexes.iter().take_while(|index| place(**index) == first && self.client.has_turn_at(**index)).count()
    }

    /// Pops from `source`, unless a key before it has been filled.
    async fn pop_from(&self, source: Source) -> Result<Option<Bytes>, ExecError> {
        let mut indexes = source.absent;
        indexes.push(source.index);
        let keys = self.client.keys_at(&indexes);
        match &self.client.form.operation {
            Operation::Pop(pop) if self.count_leading(&indexes) < indexes.len() => {
                let (absent, last) = keys.split_at(keys.len() - 1);
                let command = pop.from(last);
                let reply = self.send_pop(&command.request, absent).await?;
                let reply = reply.and_then(|reply| command.reply(reply, self.client.proto));
                self.store.note_pop(last, reply.as_ref());
                Ok(reply)
            }
            _ => self.pop_at_server(&keys).await,
        }
    }

    /// Sends the one command that takes an element from the first of `keys` that has one. They share a participant.
    async fn pop_at_server(&self, keys: &[Bytes]) -> Result<Option<Bytes>, ExecError> {
        match &self.client.form.operation {
            Operation::Pop(pop) => {
                let command = pop.from(keys);
                let reply = self.send_pop(&command.request, &[]).await?;
                let reply = reply.and_then(|reply| command.reply(reply, self.client.proto));
                self.store.note_pop(keys, reply.as_ref());
                Ok(reply)
            }
            Operation::Move(request) | Operation::Read(request) => {
                // Only the shard of the source has answered so far.
                let shard = |key: &Bytes| self.store.place(key).map(|place| place.shard);
                let destination = self.client.form.destination();
                if let Some(key) = &destination
                    && shard(key) != keys.first().and_then(shard)
                    && !self.store.has_just_delivered(key)
                {
                    self.store.probe(destination.as_slice()).await?;
                }
                let reply = self.send_pop(request, &[]).await?.filter(|reply| !is_nothing(reply));
                self.store.note_pop(keys.iter().chain(&destination), reply.as_ref());
                Ok(reply)
            }
        }
    }
}

/// The reply to TYPE for a key that does not exist.
pub(super) const ABSENT: &[u8] = b"+none\r\n";
